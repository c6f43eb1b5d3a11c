"""Claims on error feedback and on the elastic scheduler follow the numbers; figures and points are written."""

import csv

import numpy as np
import pytest
from claim_rules import is_met

from elastic_jax import data, figures
from experiments import elastic_scheduler, error_feedback_in_shared_memory as error_feedback
from experiments.parts import curves, layers, sweeps
from experiments.parts.experiment import Results
from experiments.parts.images import reduced

pytestmark = pytest.mark.slow


SHARED = error_feedback.Config(fractions=(1.0, 0.1), delays=(4,))
SCHEDULER = elastic_scheduler.Config(shares=(0.0, 0.5, 1.0), ratios=(1.0, 2.0), num_steps=8, num_points=4)
COSTS = layers.Costs((1, 0), np.array([10, 30]), np.array([300, 100]))
NOISE = np.array([-0.01, 0.0, 0.01])
SYNC = "synchronous"


def compressed(gains: dict[int | str, float]) -> Results:
    """Return results of all settings in which error feedback raises the accuracy by the given amount."""
    rows = []
    for setting in error_feedback.settings(SHARED):
        delay = setting.delay or "synchronous"
        gain = gains[delay] if setting.has_memory else 0.0
        rows.append(
            {
                "fraction": setting.fraction,
                "problem": error_feedback.CNN,
                "delay": delay,
                "memory": setting.has_memory,
                "step_size": 0.2,
                "bits": 1e6,
                "loss": 1.0 - gain + NOISE * (1 + setting.has_memory),
                "test_accuracy": 0.5 + gain + NOISE * setting.has_memory / 10,
                "B": np.ones(3),
                "losses": np.linspace(2, 1, 10) + NOISE[:, None],
                "accuracies": np.linspace(0, 1, 10) + NOISE[:, None],
            }
        )
    return Results(rows)


def scheduled(losses: dict[float, float], times: dict[float, float]) -> Results:
    """Both kinds at every β, with these losses and, at ρ = 1, times."""
    rows = []
    for kind, share in elastic_scheduler.settings(SCHEDULER):
        kept = {
            "losses": np.full((3, 4), losses[share]) + NOISE[:, None] * (1 + (share < 1)),
            "test_losses": 1.0 + NOISE,
            "accuracies": 1 - losses[share] / 2 + NOISE,
            "awaited": np.full((3, 8, 2), int(2 * share)),
            "constant_sq": np.ones(3),
        }
        own = {f"time_{ratio:g}": np.full(3, ratio * times[share]) for ratio in SCHEDULER.ratios}
        rows.append(elastic_scheduler.result(SCHEDULER, COSTS, kind, share, kept) | own)
    return Results(rows + elastic_scheduler.others(SCHEDULER, COSTS))


@pytest.mark.parametrize(
    ("gains", "verdicts"),
    [
        ({SYNC: 0.05, 4: 0.0}, "holds holds fails"),
        ({SYNC: 0.0, 4: 0.05}, "fails fails holds"),
        ({SYNC: 0.05, 4: 0.01}, "undecided holds undecided"),
    ],
)
def test_whether_error_feedback_helps_is_read_off_the_accuracies(gains, verdicts):
    claims = list(error_feedback.claims(compressed(gains), SHARED))
    assert [claim.verdict for claim in claims] == [*verdicts.split(), "holds"]  # the baseline has learnt
    assert claims[0].measured == pytest.approx(100 * gains[4], abs=1e-9)


def test_the_step_size_is_that_of_the_least_cost():
    assert sweeps.best({0.1: 2.0, 0.2: 1.0, 0.4: 3.0}) == 0.2


def test_both_halves_of_a_pair_send_as_much_and_differ_in_memory_alone():
    settings = error_feedback.settings(SHARED)
    assert len(settings) == len(set(settings)) == 2 + 4
    assert not any(setting.has_memory for setting in settings if setting.fraction == 1)


def test_the_last_quarter_is_a_quarter():
    assert curves.last_quarter(np.arange(16.0).reshape(2, 8)).tolist() == [6.5, 14.5]


FAST, LOW = {0.0: 0.5, 0.5: 0.8, 1.0: 1.5}, {0.0: 1.0, 0.5: 1.0, 1.0: 1.0}


@pytest.mark.parametrize(
    ("losses", "times", "failing"),
    [
        (LOW, FAST, set()),
        (LOW | {0.0: 1.5}, FAST, {"β = 0: test accuracy"}),
        (LOW, FAST | {0.5: 2.5}, {"β = 0.5: time"}),
    ],
)
def test_what_the_scheduler_buys_is_read_off_losses_and_times(losses, times, failing):
    claims = list(elastic_scheduler.claims(scheduled(losses, times), SCHEDULER))
    assert len(claims) == 2 * 2 * 3 + 1
    for claim in claims:
        assert is_met(claim) != any(part in claim.claim for part in failing), claim


def test_the_model_of_layers_has_one_unit_of_computing():
    model = elastic_scheduler.seconds(COSTS, 2.0)
    assert model.forward.sum() + model.backward.sum() == pytest.approx(1)
    np.testing.assert_allclose(model.backward, 2 * model.forward)
    np.testing.assert_allclose(model.link, [0.5, 1.5])


def test_reduced_images_are_means_over_squares():
    """Rounded, and of the same type."""
    corner = np.arange(16, dtype=np.uint8).reshape(1, 4, 4, 1)
    dataset = data.Dataset("some", corner, np.zeros(1, np.int32), corner, np.zeros(1, np.int32), 2)
    found = reduced(dataset, 2)
    assert found.train_inputs.dtype == np.uint8
    assert found.train_inputs[0, :, :, 0].tolist() == [[2, 4], [10, 12]]
    assert reduced(dataset, 1).test_inputs is corner


def test_times_of_iterations_are_means_over_steps_and_workers():
    """Awaiting both layers equals plain; awaiting none takes only the compute time if the link is fast."""
    model = elastic_scheduler.seconds(COSTS, 0.5)
    awaited = np.array([[[2, 2]] * 6, [[0, 0]] * 6, [[2, 0]] * 6])
    plain, none, half = elastic_scheduler.iteration_times(awaited, model)
    assert none == pytest.approx(1.0)
    assert plain == pytest.approx(elastic_scheduler.layered_time.plain(model))
    assert half == pytest.approx((plain + none) / 2)


def test_figures_tables_and_points_are_written(tmp_path):
    for name, module, results, config in (
        ("first", error_feedback, compressed({SYNC: 0.5, 4: 0.1}), SHARED),
        ("second", elastic_scheduler, scheduled(LOW, FAST), SCHEDULER),
    ):
        with figures.paper():
            figures.save(module.plot(results, config), tmp_path / f"{name}.png")
        assert (tmp_path / f"{name}.png").stat().st_size > 10_000
        results.save(tmp_path / "points.csv")
        with (tmp_path / "points.csv").open(encoding="utf-8") as file:
            assert {line["seed"] for line in csv.DictReader(file)} == {"0", "1", "2"}
        (table,) = module.table(results, config)
        assert {len(line) for line in table.lines} == {len(table.headings)}
