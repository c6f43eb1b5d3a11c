"""Skewed noise: its expectations, the counterexamples that need it, and the claims that it must not refute."""

import itertools
import json
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import documented
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from commands import exit_status
from wording import says

from elastic_jax import algorithms, compressors
from elastic_jax.base import Constants
from proofs_check import claims
from proofs_check.own import evaluation, functions, noise, statements
from proofs_check.own.functions import Member
from proofs_check.own.statements import Method, Statement
from proofs_check.worst_cases import attack, judging, properties, saved

pytestmark = pytest.mark.slow

NOISY = Constants(smoothness=1.0, strong_convexity=0.0, grad_variance=1.0, heterogeneity=0.0)
SIGN_STEP = '''"""A step of signSGD raises E f by at most its curvature term."""
import optax
from elastic_jax.base import Constants

CONSTANTS = Constants(smoothness=1.0, strong_convexity=0.0, grad_variance=1.0)
NUM_STEPS, DIMENSION = 1, 1
METHODS = {"signSGD": ("data_parallel_sgd", {"optimizer": optax.sign_sgd(0.02)})}

def left(run):
    return run.values[1]

def right(run):
    return run.values[0] + run.L * 0.02**2 / 2
'''


def claim(left, right, variant="data_parallel_sgd", given=None, constants=NOISY, **fields):
    """Return a statement with the one method "m", by default signSGD, for T = d = 1."""
    method = Method("m", algorithms.variant(variant), given or {"optimizer": optax.sign_sgd(0.02)})
    fields = {"num_steps": 1, "dimension": 1} | fields
    return Statement("claim", "", "", "", constants, {"m": method}, left, right, **fields)


def sign_claim(**fields):
    return claim(lambda run: run.values[-1], lambda run: run.values[0] + run.num_steps * 0.02**2 / 2, **fields)


def parabola(statement, p, start=0.1, size=1.0):
    """Return f = x²/2 with the noise b = `size`; for p = 0.1 that is +3, or else -1/3."""
    zero = np.zeros(())
    tilts = np.zeros((statement.num_workers, 1))
    function = functions.SkewedRidges(zero, np.ones((1, 1)), np.ones((1, 4)), np.ones(1), tilts, zero, np.float64(p))
    member = Member(function, np.full(1, size), np.full(1, start), np.zeros(1))
    return saved.Instance(statement.name, "m", functions.SKEWED, member, 0)


def judged(statement, instance):
    return judging.judged(statement, instance, "", properties.of_class(statement, instance))


def signed_steps_in_numpy(p, num_steps, num_workers):
    """Return E f(x_T) of signSGD on `parabola`."""
    values = {((1 - p) / p) ** 0.5: p, -((p / (1 - p)) ** 0.5): 1 - p}
    mean = 0.0
    for path in itertools.product(values, repeat=num_steps * num_workers):
        x = 0.1
        for step in np.reshape(path, (num_steps, num_workers)):
            x -= 0.02 * np.sign(x + step.mean())
        mean += np.prod([values[value] for value in path]) * x**2 / 2
    return mean


@pytest.mark.ci
def test_the_known_counterexample_to_sign_sgd_counts_unless_the_claim_assumes_symmetry():
    statement = sign_claim()
    check = judged(statement, parabola(statement, 0.1))
    assert check.verdict == "violated"
    assert (check.measured, check.claimed) == pytest.approx((0.9 * 0.12**2 / 2 + 0.1 * 0.08**2 / 2, 0.0052))
    assert check.covers.endswith("+3 with probability 0.1 and -0.333333 with probability 0.9")
    assert judged(statement, parabola(statement, 0.5)).verdict == "holds"
    assert judged(statement, parabola(statement, 0.1, size=1.001)).verdict == "skipped"

    tests = properties.of_class(replace(statement, has_symmetric_noise=True), parabola(statement, 0.1))
    assert [test.name for test in tests if not test.holds] == ["symmetric noise"]


@pytest.mark.parametrize(("num_steps", "num_workers", "p"), [(3, 1, 0.1), (2, 3, 0.05), (2, 2, 0.8)])
def test_all_paths_have_their_probabilities(num_steps, num_workers, p):
    statement = sign_claim(num_steps=num_steps, num_workers=num_workers)
    sides = saved.run(statement, parabola(statement, p))
    assert sides.left.mean() == pytest.approx(signed_steps_in_numpy(p, num_steps, num_workers), rel=1e-12)


@pytest.mark.parametrize(
    ("variant", "given", "fields"),
    [
        ("parameter_server_sgd", {"step_size": 0.1}, {"num_workers": 3, "num_steps": 3}),  # one coin for all workers
        ("synchronous_sgd", {"step_size": 0.1, "compressor": compressors.random_k(0.5)}, {"dimension": 2}),
    ],
)
def test_the_noise_of_a_run_has_mean_zero_and_the_stated_variance(variant, given, fields):
    def moments(run):
        errors = (run.grads - run.view_slopes)[-1, 0, 0]
        return errors ** jnp.arange(4)

    statement = claim(moments, lambda _: 1.0, variant, given, **fields)
    instance = parabola(statement, 0.1)
    first = np.eye(statement.dim)[0]
    tilts = np.zeros((statement.num_workers, statement.dim))
    function = instance.member.function._replace(directions=first[None], tilts=tilts)
    sides = saved.run(statement, instance._replace(member=Member(function, first, first, 0 * first)))
    assert len(sides.left) > 2
    assert sides.left.mean(axis=0) == pytest.approx([1, 0, 1, 0.1 * 27 - 0.9 / 27], abs=1e-12)


def test_a_sample_draws_skewed_noise_without_weights():
    """The test of a sample needs a right side that is the same in every run."""
    statement = claim(lambda run: (run.grads - run.view_slopes)[:, 0, 0], lambda _: 1.0, num_steps=20)
    sides = saved.run(statement, parabola(statement, 0.1))
    assert (sides.right == 1).all()
    assert np.unique(sides.left.round(9)) == pytest.approx([-1 / 3, 3])
    assert (sides.left > 0).mean() == pytest.approx(0.1, abs=4 * 0.3 / sides.left.size**0.5)

    statement = sign_claim(num_steps=20)
    check = judged(statement, parabola(statement, 0.05, start=0.05))
    assert (check.verdict, check.is_exact) == ("violated", False)


@pytest.mark.parametrize(
    ("bug", "failed"),
    [(lambda multiples: multiples - 0.01, "noise with mean 0"), (lambda multiples: 1.01 * multiples, "σ²")],
)
def test_noise_outside_the_class_refutes_nothing(monkeypatch, bug, failed):
    correct = noise.multiples
    monkeypatch.setattr(noise, "multiples", lambda member, signs: bug(correct(member, signs)))
    statement = sign_claim()
    check = judged(statement, parabola(statement, 0.1))
    assert check.verdict == "skipped"
    assert failed in check.reason


def test_a_rare_value_may_not_lead_beyond_the_second_moment():
    """After the rare value, ‖∇f‖² is 25; the mean of E‖g‖² over both runs is only 1.25."""
    constants = NOISY._replace(grad_second_moment=2.0)
    statement = claim(lambda run: run.slopes[1, 0] ** 4, lambda _: 4.0, given={"step_size": 0.5}, constants=constants)
    instance = parabola(statement, 0.01, start=0.0)
    assert saved.run(statement, instance).left.mean() > 4
    check = judged(statement, instance)
    assert check.verdict == "skipped"
    assert "M²" in check.reason


def test_an_ascent_on_samples_follows_the_probability():
    statement = claim(lambda run: 1.0 * (run.grads[0, 0, 0] > 1), lambda _: 1.0, num_steps=20)
    instance = parabola(statement, 0.1)
    paths = saved.paths_of(statement, instance)

    def mean(p):
        member = instance.member._replace(function=instance.member.function._replace(probability=p))
        problem = statement, statement.methods["m"], functions.SKEWED, member
        sides = evaluation.sides(*problem, paths.keys(0), paths.signs(0))
        return sides.left.mean() / sides.right.mean()

    with claims.as_numpy():
        assert float(jax.grad(mean)(0.1)) == pytest.approx(1, abs=0.25)  # of E left = p; the standard error is 0.08


def written(*command):
    """Return the exit status of a command, and its JSON."""
    return exit_status(*command, "--json", "out.json"), json.loads(Path("out.json").read_text(encoding="utf-8"))


def test_tighten_refutes_sign_sgd_and_keeps_the_search_with_symmetric_noise(tmp_path, monkeypatch, capsys):
    for name, text in {"symmetric": f"{SIGN_STEP}SYMMETRIC_NOISE = True\n", "any": SIGN_STEP}.items():
        (tmp_path / name).mkdir()
        (tmp_path / name / "sign_step.py").write_text(text, encoding="utf-8")
    monkeypatch.chdir(tmp_path)

    def printed():
        return " ".join(capsys.readouterr().out.split())

    def with_symmetry(command, *more):
        """Return the output from another process, since one cannot load two files of the same name."""
        start = "import sys; from elastic_jax.cli import main; sys.exit(main())"
        words = [sys.executable, "-c", start, command, "./symmetric/sign_step.py", *more]
        ran = subprocess.run(words, capture_output=True, encoding="utf-8", check=False)
        return " ".join(ran.stdout.split())

    assert says(with_symmetry("tighten", "--json", "first.json"), "only schedule, … symmetric noise ± b.")
    [symmetric] = json.loads(Path("first.json").read_text(encoding="utf-8"))["methods"]
    assert (symmetric["verdict"], symmetric["noise"]["probabilities"]) == ("not refuted", [0.5, 0.5])
    stored = Path(symmetric["file"]).read_bytes()

    status, data = written("tighten", "./any/sign_step.py")
    [skewed] = data["methods"]
    assert (status, skewed["verdict"]) == (1, "exceeded")
    assert documented.lacking("tighten ./my_theorem.py", data) == []
    assert Path(symmetric["file"]).read_bytes() == stored
    with np.load(skewed["file"]) as file:
        values, probabilities, start = file["noise.values"], file["noise.probabilities"], file["start"]
    assert skewed["noise"] == {"values": values.tolist(), "probabilities": list(probabilities), "depends_on_x": False}
    assert (probabilities.sum(), *probabilities @ values, *probabilities @ values**2) == pytest.approx((1, 0, 1))
    sentence = f"{values[0, 0]:+.6g} with probability {probabilities[0]:g} and {values[1, 0]:+.6g} with probability"
    output = printed()
    assert sentence in output
    assert f"x_0 = {start[0]:.6g}," in output

    status, data = written("prove", "./any/sign_step.py", skewed["file"], "--html", "page.html")
    assert (status, data["statements"][0]["ratio"]) == (1, pytest.approx(skewed["ratio"], rel=1e-12))
    assert sentence in printed()
    assert sentence in Path("page.html").read_text(encoding="utf-8")
    assert exit_status("prove", "./any/sign_step.py", symmetric["file"]) == 0
    assert "Tried for T = 1, n = 1, d = 1, symmetric noise ± b." in printed()
    assert "is skipped for signSGD: not symmetric noise" in with_symmetry("prove", skewed["file"])


def clipping_bias(run):
    """Return the error of a gradient that is clipped at 10, where ‖∇f‖ < 0.1. Its mean is below σ²/(4 · 9.9)."""
    slope = run.slopes[0, 0]
    return jnp.where(abs(slope) < 0.1, slope - jnp.clip(run.grads[0, 0, 0], -10, 10), 0.0)


def descent(run):
    return run.values[1:] + 0.375 * jnp.sum(run.slopes[:-1] ** 2, axis=1)


SGD = {"step_size": 0.5}
CLAIMS = {
    "clipping has less bias": (claim(clipping_bias, lambda _: 0.024, given=SGD), "exceeded"),
    "the bias of clipping": (claim(clipping_bias, lambda _: 1 / 39.6, given=SGD), "not refuted"),
    "signs within a second moment": (sign_claim(constants=NOISY._replace(grad_second_moment=1.0)), "exceeded"),
    "the descent of SGD": (claim(descent, lambda run: run.values[:-1] + 0.125, given=SGD, num_steps=2), "not refuted"),
}


@pytest.mark.parametrize("name", CLAIMS)
def test_the_search_tells_true_claims_from_false_ones(name):
    statement, verdict = CLAIMS[name]
    worst = attack.worst(statement, statement.methods["m"])
    assert worst.verdict == verdict
    assert worst.check.ratio > 0.99
    assert says(worst.covers.as_text(), "skewed … 1e-06")


def test_the_assumption_of_symmetry_is_true_or_false(tmp_path):
    file = tmp_path / "symmetry_in_words.py"
    file.write_text(f'{SIGN_STEP}SYMMETRIC_NOISE = "yes"\n', encoding="utf-8")
    with pytest.raises(TypeError, match="SYMMETRIC_NOISE = 'yes'"):
        statements.load(str(file))
