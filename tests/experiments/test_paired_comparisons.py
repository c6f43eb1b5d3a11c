"""Tests of equivalence, validation splits, the anchor, and figures that are drawn again without training."""

import json
from dataclasses import replace

import matplotlib.image
import numpy as np
import pytest
from commands import exit_status

import experiments
from elastic_jax import data, figures, topologies
from elastic_jax.bands import Band
from experiments import (
    adasync_against_fixed,
    elastic_scheduler,
    error_feedback_in_shared_memory as error_feedback,
    gossip_with_an_anchor,
    how_many_to_wait_for,
    swarm_all_at_once,
)
from experiments.parts import drawing, record, settings, sweeps
from experiments.parts.experiment import Results
from experiments.parts.judging import between, claim

pytestmark = pytest.mark.slow


NOISE = np.array([-0.01, 0.0, 0.01])


@pytest.mark.parametrize(
    ("ends", "verdict"),
    [
        ([(-0.9, 0.9)], "holds"),
        ([(-1.01, 0.0)], "undecided"),
        ([(0.9, 3.0)], "undecided"),
        ([(1.1, 3.0)], "fails"),
        ([(0.7, 0.9), (-2.0, 2.0)], "undecided"),
        ([(1.1, 1.2), (0.0, 9.0)], "fails"),
        ([(np.nan, np.nan)], "fails"),
    ],
)
def test_equivalence_needs_every_interval_within_the_margin(ends, verdict):
    low, high = np.array(ends).T
    assert claim("gain", Band((low + high) / 2, low, high), between(-1, 1)).verdict == verdict


def test_a_search_sees_no_test_example_and_does_not_train_on_what_judges_it():
    whole = data.Dataset("some", np.arange(10), -np.arange(10), np.array([99]), np.array([-99]), 2)
    split = sweeps.for_validation(whole, 3)
    assert sorted([*split.train_inputs, *split.test_inputs]) == [*range(10)]
    assert (len(split.test_inputs), [*split.test_targets]) == (2, [*-split.test_inputs])
    with pytest.raises(ValueError, match="num_validation = -1"):
        sweeps.for_validation(whole, -1)


def test_the_anchor_has_the_best_elasticity_and_doubles_the_messages():
    ring = topologies.ring(8)
    tied, zeta = gossip_with_an_anchor.with_anchor(ring), topologies.zeta(ring)
    assert topologies.zeta(tied) == pytest.approx(8 * zeta / (9 + zeta))
    assert topologies.degrees(tied).sum() == 2 * topologies.degrees(ring).sum()
    results = Results([{"accuracy": mean + NOISE * mean / 10} for mean in (80, 79, 81)])
    assert [each.verdict for each in gossip_with_an_anchor.claims(results, None)] == ["holds", "fails", "holds"]


@pytest.mark.parametrize(("bias", "verdict"), [(0.0, "holds"), (0.02, "fails")])
def test_a_floor_that_does_not_vanish_with_the_step_size_is_noticed(bias, verdict):
    config = swarm_all_at_once.SIZES["smoke"]
    sizes = np.array([config.step_sizes])
    row = {"graph": "ring", "accuracy": 80 + NOISE, "alpha": sizes, "floor": bias + sizes * (1 + NOISE[:, None])}
    results = Results([{**row, "method": each} for each in (*swarm_all_at_once.METHODS, swarm_all_at_once.LARGE_BATCH)])
    assert swarm_all_at_once.claims(results, config)[0].verdict == verdict


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("script", "changes"),
    [
        (adasync_against_fixed, {"starts": (1, 2), "num_measured": 128, "waiting": ("k_sync",)}),
        (elastic_scheduler, {"is_decayed": True}),
        (error_feedback, {"num_convex_seeds": 4, "convex_fractions": (0.02,), "convex_delays": (4,)}),
    ],
)
@pytest.mark.usefixtures("as_users_run")
def test_the_searches_of_size_small_run(script, changes, tmp_path):
    answer = script.main(replace(script.SIZES["smoke"], num_validation=100, **changes), size="tiny", run_dir=tmp_path)
    assert np.isfinite([each.measured for each in answer.claims]).all()


@pytest.mark.parametrize("name", experiments.names())
def test_a_configuration_is_restored_from_its_folder(name, tmp_path):
    for size, config in experiments.experiment(name).SIZES.items():
        record.open_folder(tmp_path / size, config, size=size)
        assert record.restored(config, json.loads((tmp_path / size / record.CONFIG).read_bytes())) == config


def test_a_finished_folder_is_drawn_as_a_slide_without_training(tmp_path, capsys):
    command, figure = ("reproduce", "how_many_to_wait_for", "--smoke", "--run-dir", tmp_path), tmp_path / "figure.png"
    assert exit_status(*command) == 0
    for words in ((*command, "--style", "talk"), ("plot", tmp_path, "--style", "talk")):
        figure.unlink()
        with record.only_reading():
            assert exit_status(*words) == 0
        assert matplotlib.image.imread(figure).shape[:2] == (1500, 2666)
    for path, text in ((min(tmp_path.glob("pieces/*")), "needs training"), (tmp_path / "answer.json", "unfinished")):
        path.unlink()
        assert exit_status("plot", tmp_path) == 2
        assert text in " ".join(capsys.readouterr().err.split())


@pytest.mark.parametrize(("given", "title"), [((), "figure 11, exp(1)"), (("seed=5",), "exp(1)")])
def test_a_changed_run_is_not_titled_as_a_figure_of_the_paper(given, title, tmp_path):
    figure, [[axis]] = figures.panels(1, 1, height=1)
    axis.set_title("figure 11, exp(1)")
    config = settings.changed(how_many_to_wait_for.SIZES["small"], given)
    drawing.save(lambda: figure, tmp_path / "a", question=how_many_to_wait_for.QUESTION, size="small", config=config)
    assert axis.get_title() == title
    assert (figure.get_suptitle(), figure.artists) == ("", [])
    question, caption = (tmp_path / "a.txt").read_text(encoding="utf-8").splitlines()
    assert question == how_many_to_wait_for.QUESTION
    assert caption.startswith("Data: MNIST. 8 workers. 10 seeds")
    assert caption.endswith(("Changed seed to 5. " if given else "") + how_many_to_wait_for.CAPTION)


@pytest.mark.parametrize("pattern", ["-", ":"])
def test_curves_and_their_legend_differ_by_more_than_colour(pattern, tmp_path):
    figure, [[axis]] = figures.panels(1, 1, height=2)
    for number, color in enumerate(figures.COLORS[:3]):
        axis.plot(np.arange(9) + number, color=color, label=color, linestyle=pattern if number == 2 else "-")
    figures.legend(figure, axis, columns=3)
    drawing.save(lambda: figure, tmp_path / "a", question="Why?", size="small", config=how_many_to_wait_for.Config())
    looks = [
        [(line.get_linestyle(), line.get_marker()) for line in each.get_lines()] for each in (axis, *figure.legends)
    ]
    assert looks[0] == looks[1]
    assert looks[0][0] != looks[0][1]
