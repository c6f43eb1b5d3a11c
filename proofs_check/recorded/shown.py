"""Report the constants of a recorded run and the bounds that follow from them, as text, data and a plot."""

from collections.abc import Sequence
from html import escape
from typing import Any

from elastic_jax import bands
from proofs_check.page import plots
from proofs_check.record import Judgement
from proofs_check.recorded.bounds import Bound
from proofs_check.recorded.constant import MeasuredConstant
from proofs_check.recorded.files import RecordedArrays
from proofs_check.recorded.noise import NUM_BLOCKS, Noise, num_equal_steps
from proofs_check.recorded.steps import Steps, shifts_of

STEADY = 1.3
"""B counts as steady up to this growth. If B grows like √t, its growth is 1.5; if it grows like t, 2.3."""


def lines(run: RecordedArrays, measured: MeasuredConstant | None) -> list[str]:
    """Return sentences about B, and about arrays in the file that were ignored."""
    if measured is None:
        sentences = ["B is unknown: the file does not have views, staleness or memories."]
    else:
        what = "B = max ‖x - v‖ / α" if measured.has_step_size else "max ‖x - v‖ (B needs step_size)"
        sentences = [f"{what} = {measured.largest:.4g}, at step {measured.where}; {_describe_growth(measured.growth)}."]
    if ignored := [name for name in run.ignored if name != "shift" or shifts_of(run) is None]:
        sentences.append(f"Ignored arrays with unknown names: {', '.join(ignored)}.")
    return sentences


def coverage(steps: Steps, checks: Sequence[Judgement], own: Sequence[Judgement] = ()) -> list[str]:
    """Return sentences on what the verdicts cover. Each check in `own`, of a user-defined statement, adds one."""
    sentences = [f"These verdicts are about this run alone: {steps.sizes}, in {steps.limits('params').dtype.name}."]
    sentences += [f"{check.id} is undecided: {check.reason}." for check in checks if check.verdict == "undecided"]
    return sentences + [f"{check.id} covers {check.covers}." for check in own if check.verdict != "skipped"]


def warnings(steps: Steps, checks: Sequence[Judgement]) -> list[str]:
    """Return likely causes of a misleading result, in the recorded program or in its arrays, each with its remedy."""
    run = steps.run
    messages = []
    violated = {check.id for check in checks if check.verdict == "violated"}
    if (num_equal := num_equal_steps(steps)) >= min(NUM_BLOCKS, run.num_steps):
        warning = describe_equal_grads(num_equal, run.num_steps, "σ² and ζ²")
        messages.append(f"{warning} For a run without noise, save grad_variance=0.")
    if steps.first_overflow < run.num_steps:
        messages.append(
            f"numbers overflow or are not finite at t = {steps.first_overflow}. From there on, steps with infinite or "
            "undefined sides are left out; the others are checked."
        )
    if "EC:P7" in violated:
        messages.append(
            "contraction_factor is a claim about every message. A random compressor, such as random-k, has its factor "
            "only on average; leave it out then."
        )
    if run.overlapped_writes is None:
        if steps.num_active == 1 and run.memories is None and violated & {"EC:I1", "EC:I2"}:
            messages.append(
                "if workers share memory without locks (Hogwild), reads overlap writes, and a view need not be any "
                "x_t. To check such a run against the bound for shared memory, save overlapped_writes, and as params "
                "the running sum of x_0 and the updates; see docs/recorded_runs.md."
            )
        return messages
    if "EC:I1" in violated:
        messages.append(
            "params must be the running sum of x_0 and the writes, in the order in which they began. Copies of the "
            "shared memory have parts of other writes."
        )
    if "EC:I6" in violated and run.write_collided is None:
        messages.append(
            "if additions to the shared memory are not atomic, as in PyTorch, two writes at the same time can lose "
            "entries. Save write_collided to allow for that."
        )
    if steps.num_lost and "EC:I6" not in violated:
        messages.append(
            f"at least {steps.num_lost} entries of writes that collided were lost. x is taken without them, so B and "
            "the bounds do not include this loss. The convergence theorems assume atomic additions, which a lock for "
            "writes provides."
        )
    return messages


def describe_equal_grads(num_equal: int, num_steps: int, hidden: str) -> str:
    """Return the warning that the gradients seem to be averaged already, so they do not reveal `hidden`."""
    return (
        f"all workers have the same gradient in {num_equal} of {num_steps} steps. If `grads` were recorded after they "
        f"were averaged, as p.grad is after backward() in DistributedDataParallel, they do not show {hidden}. Record "
        "each worker's own gradient, e.g. with p.register_hook."
    )


def warning_lines(found: Sequence[str]) -> list[str]:
    """Return a sentence for each result of `warnings`."""
    return [f"Warning: {warning}" for warning in found]


def _describe_growth(growth: float | None) -> str:
    if growth is None:
        return "its growth is unknown"
    change = f"its maximum in the last quarter of the run is {growth:.2f} times that in the second quarter"
    return f"{change}: {'it seems to grow' if growth > STEADY else 'no sign of growth'}"


def noise_lines(noise: Noise | str, bounds: Sequence[Bound]) -> list[str]:
    """Return sentences about σ² and ζ², and one for each theorem."""
    if isinstance(noise, str):
        sentences = [f"σ² and ζ² are unknown: {noise}."]
    else:
        variance, heterogeneity = map(bands.as_text, (noise.grad_variance, noise.heterogeneity))
        sentences = [f"σ² = {variance} and ζ² = {heterogeneity}, from {noise.num_pairs} pairs of steps."]
    return sentences + [bound.as_text() for bound in bounds]


def noise_as_data(noise: Noise | str, bounds: Sequence[Bound]) -> dict[str, Any]:
    """Return the estimates and bounds as plain data for `--json`."""
    estimates: dict[str, Any]
    if isinstance(noise, str):
        estimates = {"grad_variance": None, "heterogeneity": None, "num_pairs": 0, "reason": noise}
    else:
        ends = ("value", "low", "high")
        variance, heterogeneity = (dict(zip(ends, map(float, band), strict=True)) for band in noise[:2])
        estimates = {
            "grad_variance": variance,
            "heterogeneity": heterogeneity,
            "num_pairs": noise.num_pairs,
            "reason": "",
        }
    return {"noise": estimates, "bounds": [bound._asdict() for bound in bounds]}


def lead(
    run: RecordedArrays,
    measured: MeasuredConstant | None,
    setting: str,
    noise: Noise | str = "",
    bounds: Sequence[Bound] = (),
    found: Sequence[str] = (),
    covered: Sequence[str] = (),
) -> str:
    """Return all sentences as HTML, with a plot of B against the step.

    `found` is the result of `warnings`, and `covered` is the result of `coverage`.
    """
    sentences = [*covered, *lines(run, measured), *(noise_lines(noise, bounds) if noise else ()), *warning_lines(found)]
    paragraphs = "".join(f"<p>{escape(sentence)}</p>" for sentence in sentences)
    label = " ".join(["Distance of views against the step.", *sentences])
    plot = "" if measured is None else plots.steps(measured.by_step, label)
    figure = f'<div class="figures"><figure><figcaption><b>B</b> at every step</figcaption>{plot}</figure></div>'
    return f"<section><h2>{escape(setting)}</h2>{paragraphs}{figure if plot else ''}</section>"
