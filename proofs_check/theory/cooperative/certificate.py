"""CO:I3. Each mixing shrinks the distance of the rows from their mean at least by the factor ‖W - J‖₂.

Setting
    The statement covers variants of plain SGD whose arguments determine the matrices W_t that mix their n + v parameter
    rows (`mixed`). Each W_t is doubly stochastic. Let z_t = ‖W_t - J‖₂ in steps with mixing, and 1 in all other steps.
    Let y_t = z_t, or 1 if mixing comes before the update.

Statement (CO:I3, tight)
    ‖(I - J) X_{t+1}‖_F <= z_t ‖(I - J) X_t‖_F + α y_t ‖(I - J) [G_t; 0]‖_F                 for all t, in every run.
    It is an equality if equal rows with equal gradients step and mix.

Why
    Use (I - J) W_t = (W_t - J)(I - J), and bound the norm of a product by the product of the norms.

    With equal gradients, (I - J) [G_t; 0] belongs to a single mode: the difference between workers and auxiliary rows.
    An anchor with a >= 2/(n + 2) shrinks this mode the least. Without auxiliary rows, equal gradients make both sides
    zero. With two workers there is only one mode.

Source
    Wang, Joshi, Cooperative SGD, JMLR 2021, arXiv 1808.07576 (read), where ζ = ‖W - J‖₂ enters; proved above.
"""

from collections.abc import Iterator
from functools import partial

import jax.numpy as jnp

from proofs_check import cases, claims, mixed, planted as proofs_planted
from proofs_check.cases import Case
from proofs_check.claims import Array, Bug, Bugs, Claim, Run
from proofs_check.theory.cooperative import planted, runs

ID = "CO:I3"
NAME = "contraction by the spectral norm"


def tried() -> Iterator[Case]:
    """Yield a case for every variant that mixes rows. Variants with auxiliary rows also run on equal gradients."""
    yield from runs.pathwise()
    yield from on_equal_gradients()


def on_equal_gradients() -> Iterator[Case]:
    """Yield the variants with auxiliary rows on a linear objective, over all paths."""
    for setting, algorithm in cases.subset(runs.every(runs.has_auxiliary, num_workers=2)):
        yield runs.on_paths(setting.name, algorithm, "linear")


def zeta(mixings: Array) -> Array:
    """Return ‖W_t - J‖₂, [T], which is 1 for W_t = I."""
    return jnp.linalg.norm(mixings - 1 / mixings.shape[1], ord=2, axis=(1, 2))


def norm(rows: Array) -> Array:
    """Return ‖(I - J) X_t‖_F, [T]."""
    return jnp.linalg.norm(mixed.apart(rows), axis=(1, 2))


def certified(run: Run) -> Array:
    """Return z_t ‖(I - J) X_t‖_F + α y_t ‖(I - J) [G_t; 0]‖_F."""
    added = run.step_size * zeta(run.mixings_of_updates) * norm(mixed.grads(run))
    return (zeta(run.mixings) * norm(run.rows) + added)[:-1]


def _claim(name: str, *, is_mixed: bool, applies_to: runs.AppliesTo) -> Claim:
    """Return the claim for the steps with mixing if `is_mixed`, and for the steps without mixing otherwise."""

    def mask_other_steps(run: Run, values: Array) -> Array:
        is_due = (run.t[:-1] + 1) % run.period == 0
        return jnp.where(is_due == is_mixed, values, 0.0)

    return Claim(
        name,
        "tight",
        lambda run: mask_other_steps(run, norm(run.rows)[1:]),
        lambda run: mask_other_steps(run, certified(run)),
        ("plain", mixed.is_doubly_stochastic),
        in_every_run=True,
        scale=lambda run: run.scale,
        applies_to=applies_to,
        axes=("t",),
    )


CLAIMS = (
    _claim("where rows are mixed", is_mixed=True, applies_to=runs.is_mixed),
    _claim("between mixings", is_mixed=False, applies_to=runs.waits),
)


def bugs() -> Bugs:
    """Plant late and missing mixings, growing rows, and a ζ that is too small by a tenth where it is attained."""
    growing = partial(proofs_planted.scaled_local_params, factor=1.1)
    waits_with_anchor = mixed.where(lambda declared: declared.period > 1 and declared.num_auxiliary > 0)
    for bug, plant, applies_to, claim in (
        ("rows are multiplied by n where they are mixed", planted.summing, runs.is_gossip, CLAIMS[0]),
        ("mixing one step late", planted.late_mixing, runs.is_average, CLAIMS[0]),
        ("what is due is left out", planted.never_mixing, runs.has_mixing, CLAIMS[0]),
        ("rows grow by a tenth in each step", growing, waits_with_anchor, CLAIMS[1]),
    ):
        yield Bug(bug, next(runs.pathwise(applies_to, plant=plant)), [claim])
    yield Bug("ζ understated by a tenth", claims.closest(CLAIMS[0], on_equal_gradients()), [CLAIMS[0].times(0.9)])
