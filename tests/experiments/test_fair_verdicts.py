"""A claim fails only if it is refuted, a paper's only under its protocol, and none counts without a baseline."""

import json
from dataclasses import dataclass, field, replace

import numpy as np
import pytest

import experiments
from elastic_jax.bands import Band
from experiments import elastic_scheduler, swarm_against_others
from experiments.parts import baselines, judging, papers, recipe, record, settings, swarm_training
from experiments.parts.experiment import Results
from experiments.parts.judging import FAILS, HOLDS, OURS, PAPER, UNDECIDED

NOISE = np.array([-0.01, 0.0, 0.01, 0.0])


@pytest.mark.parametrize(
    ("rule", "band", "verdict"),
    [
        (judging.at_most(1.02), (0.994, 0.958, 1.031), UNDECIDED),
        (judging.at_most(1.05), (1.056, 1.032, 1.08), UNDECIDED),
        (judging.at_most(1.05, "middle"), (1.056, 1.032, 1.08), UNDECIDED),
        (judging.at_most(1.05), (1.06, 1.051, 1.07), FAILS),
        (judging.at_most(1.05), (1.04, 1.03, 1.05), HOLDS),
        (judging.above(0), (1, 0, 2), UNDECIDED),
        (judging.above(0), (0, 0, 0), FAILS),
        (judging.above(0), (1, np.nan, 2), FAILS),
        (judging.at_most(1, "low"), (1, 0.99, 1.01), HOLDS),
    ],
)
def test_a_band_that_contains_its_limit_is_undecided(rule, band, verdict):
    assert judging.claim("x", Band(*band), rule).verdict == verdict


@pytest.mark.parametrize(
    ("bands", "verdict"), [([(1, 0.5, 1.5), (2, -1, 5)], UNDECIDED), ([(-2, -5, 1), (-1, -1.5, -0.5)], FAILS)]
)
def test_the_deciding_band_is_reported_even_if_its_mean_is_not_the_worst(bands, verdict):
    claim = judging.claim("{}", Band(*np.transpose(bands)), judging.above(0), "ab")
    assert (claim.claim, claim.verdict) == ("b", verdict)


@pytest.mark.parametrize("holds", [True, False])
@pytest.mark.parametrize(
    ("name", "text", "source"),
    [
        ("swarm_all_at_once", "exponent of α", OURS),
        ("slow_and_stale_time", "seconds of K-sync", PAPER),
        ("error_floors", "largest network / theorem's network error", OURS),
        ("error_floors", "figure 3b: loss (published: 0.1)", PAPER),
    ],
)
def test_the_set_up_decides_whose_claim_it_is(name, text, holds, source):
    claim = papers.attribute(name, judging.Claim.exact(text, "1", 0.0, holds=holds, source=PAPER))
    assert (claim.source, claim.holds) == (source, holds)


@pytest.mark.parametrize(
    ("size", "accuracy", "has_learnt"),
    [("small", 0.1, False), ("small", 0.8, True), ("paper", 0.8, False), ("paper", 0.91, True)],
)
def test_equally_poor_networks_confirm_nothing(size, accuracy, has_learnt):
    config = elastic_scheduler.SIZES[size]
    measured = {"test_accuracy": accuracy + NOISE, "time_1": 1.1 + NOISE}
    rows = [{"kind": kind, "share": share, **measured} for kind, share in elastic_scheduler.settings(config)]
    rows += [{"kind": kind, "share": 1.0, "time_1": 1.3} for kind in elastic_scheduler.OTHERS]
    assert all(claim.holds for claim in elastic_scheduler.claims(Results(rows), config)) == has_learnt


def test_the_baseline_runs_first_and_results_keep_their_order():
    calls = []
    assert baselines.each(lambda name: calls.append(name) or name.upper(), "abc", first="c") == ["A", "B", "C"]
    assert calls == ["c", "a", "b"]


@pytest.mark.slow
def test_a_poor_baseline_warns_before_any_other_method_trains(tmp_path, monkeypatch):
    config = replace(elastic_scheduler.SIZES["smoke"], published_accuracy=91.7)
    monkeypatch.setattr(elastic_scheduler, "train", lambda *_: {"accuracies": 0.5 + NOISE})
    with pytest.raises(UserWarning, match=r" 50\.0 % .* 91\.7 %"):
        elastic_scheduler.main(config, size="smoke", run_dir=tmp_path)
    assert [path.stem for path in tmp_path.glob("pieces/*.npz")] == ["norm_1"]


def test_the_epochs_that_a_swarm_needs_are_measured_and_not_judged():
    def result(way, multiplier, accuracy):
        labels = {"way": way, "n": 8, "multiplier": multiplier, "step_size": 0.1}
        accuracies = dict.fromkeys(swarm_against_others.ACCURACIES, accuracy + NOISE)
        return labels | accuracies | {"copies": np.ones(1), "loss": np.ones((len(NOISE), 2))}

    swarms = [result(swarm_against_others.SWARM, multiplier, 77 + multiplier) for multiplier in (1.0, 2.0)]
    results = Results([result(swarm_against_others.LARGE_BATCH, 1.0, 80), *swarms])
    (table,) = swarm_against_others.table(results, swarm_against_others.Config())
    assert [float(line[-1].split()[0]) for line in table.lines] == [0, -2, -1]
    assert not any("×" in claim.claim for claim in swarm_against_others.claims(results, swarm_against_others.Config()))


@pytest.mark.slow
@pytest.mark.ci
def test_every_residual_network_of_size_paper_has_the_recipe():
    configs = (settings.of(experiments.experiment(name).SIZES["paper"]) for name in experiments.names())
    values = [{name.rpartition(".")[2]: each.value for name, each in config.items()} for config in configs]
    assert [recipe.CIFAR.items() <= each.items() for each in values if each.get("depth") == 20] == [True] * 7


@pytest.mark.slow
def test_the_normalisation_reaches_the_network():
    problem = swarm_training.build_problem(replace(swarm_training.RESIDUAL, dataset="digits", depth=8), num_workers=2)
    assert problem.init.keywords["module"].norm == "batch"


@dataclass(frozen=True)
class Inner:
    rule: str = field(default="new", metadata={record.FORMERLY: "old"})


@dataclass(frozen=True)
class Outer:
    inner: Inner = Inner()


def test_a_folder_keeps_the_former_value_of_a_nested_field(tmp_path):
    (tmp_path / record.PIECES).mkdir()
    (tmp_path / record.CONFIG).write_text(json.dumps({"size": "small", "inner": {}}))
    for _ in range(2):
        with pytest.warns(UserWarning, match="inner.rule = 'old'"):
            assert record.open_folder(tmp_path, Outer(), size="small") == Outer(Inner("old"))
