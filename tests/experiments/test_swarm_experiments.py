"""Claims of the experiments on swarms follow the numbers, and their smallest sizes run from end to end."""

import csv
import dataclasses
import json

import contract
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from claim_rules import is_met

from elastic_jax import base, figures
from experiments import quantised_swarm, swarm_against_others
from experiments.parts import record, swarm_training
from experiments.parts.experiment import Results
from experiments.quantised_swarm import EXACT, KINDS
from experiments.swarm_against_others import LARGE_BATCH, SWARM, WAYS, Setting

pytestmark = pytest.mark.slow


NOISE = np.array([-0.05, 0.0, 0.05, 0.02, -0.02])
SEEDS = len(NOISE)
NETWORK = swarm_training.Network(
    dataset="digits", reduce=1, channels=(), num_examples=96, num_test=40, batch_size=2, step_size=0.02
)
OTHERS = swarm_against_others.Config(
    network=NETWORK,
    num_workers=(4,),
    multipliers=(1.0, 2.0),
    epochs=0.5,
    num_points=3,
    num_seeds=2,
)
QUANTISED = quantised_swarm.Config(
    network=NETWORK,
    kinds=(EXACT, "8 bits", "4 bits, rotated", "QSGD, 4 bits"),
    num_workers=4,
    epochs=0.75,
    num_points=4,
    num_seeds=2,
)


def lines_of(path):
    with path.open(encoding="utf-8") as file:
        return list(csv.DictReader(file))


def failing(claims):
    """Return the claims that fail."""
    return [claim.claim for claim in claims if not is_met(claim)]


@pytest.fixture(scope="module")
def runs(tmp_path_factory):
    """Return {name: (module, configuration, folder, answer)} for both experiments."""
    found = {}
    for module, config in ((swarm_against_others, OTHERS), (quantised_swarm, QUANTISED)):
        folder = tmp_path_factory.mktemp("swarm")
        found[module.__name__] = module, config, folder, contract.checked(module, config, folder)
    return list(found.values())


def test_a_folder_from_before_a_field_was_added_goes_on(tmp_path):
    """The field may be in a nested dataclass; a value other than its default makes a different run."""
    record.open_folder(tmp_path, OTHERS, size="tiny")
    path = tmp_path / "config.json"
    older = json.loads(path.read_text())
    del older["network"]["is_augmented"], older["is_searched"]  # False when they were added
    path.write_text(json.dumps(older))
    record.open_folder(tmp_path, OTHERS, size="tiny")
    path.write_text(json.dumps(older))
    augmented = dataclasses.replace(OTHERS, network=dataclasses.replace(NETWORK, is_augmented=True))
    with pytest.raises(ValueError, match="another configuration: network"):
        record.open_folder(tmp_path, augmented, size="tiny")


class TestRuns:
    """Both experiments with a few steps of a tiny network."""

    def test_all_is_written(self, runs):
        for _, config, folder, _ in runs:
            table = (folder / "table.md").read_text(encoding="utf-8").splitlines()
            points = lines_of(folder / "points.csv")
            assert len(points) == (len(table) - 4) * config.num_seeds * config.num_points

    def test_six_steps_teach_nothing(self, runs):
        for _, _, _, answer in runs:
            assert any("accuracy of x (%)" in claim for claim in failing(answer.claims))

    def test_what_was_trained_is_kept(self, runs, monkeypatch):
        monkeypatch.setattr(swarm_training, "train", pytest.fail)
        for module, config, folder, answer in runs:
            again = module.main(config, size="tiny", run_dir=folder).claims
            assert list(map(str, again)) == list(map(str, answer.claims))  # a NaN is not equal to itself

    def test_a_worker_sends_what_its_way_sends(self, runs):
        """Copies per step: one to all, a third with three local steps, two to both neighbours or in an exchange."""
        expected = {LARGE_BATCH: 1, "local SGD": 1 / 3, "D-PSGD": 2, "AD-PSGD": 2, SWARM: 1 / 3, "swarm, ring": 1 / 3}
        copies = {line["way"]: float(line["copies"]) for line in lines_of(runs[0][2] / "points.csv") if line["copies"]}
        for way, share in expected.items():
            assert copies[way] == pytest.approx(share, rel=1e-5)
        assert copies["SGP"] == pytest.approx(1, rel=0.01)

    def test_nodes_of_large_batch_are_at_x(self, runs):
        for line in lines_of(runs[0][2] / "points.csv"):
            if line["way"] == LARGE_BATCH and line["accuracy"]:
                assert line["half_way"] == line["half_way_of_node"]

    def test_quantised_messages_are_as_short_as_they_say(self, runs):
        found = {line["kind"]: line for line in lines_of(runs[1][2] / "points.csv") if line["messages"]}
        turns = swarm_training.num_turns(NETWORK, epochs=0.75, num_workers=4, local_steps=3)
        exact = float(found[EXACT]["bits_of_worker"])
        for kind, line in found.items():
            assert float(line["messages"]) == turns * 4
            assert float(line["failures"]) == 0
            share = KINDS[kind].num_bits / 32
            assert share <= float(line["bits_of_worker"]) / exact < share + 0.05


class TestTraining:
    """Steps, step sizes and places."""

    def test_step_sizes_that_are_alike_have_worse_ones_on_either_side(self, tmp_path):
        """They are found with α among the data, where a constant gives the same run."""
        config = dataclasses.replace(OTHERS, is_searched=True, num_search_seeds=1)
        problem, setting = swarm_training.build_problem(NETWORK, num_workers=4, seed=0), Setting("local SGD", 4)
        record.open_folder(tmp_path, config, size="tiny")
        alike = swarm_against_others.step_sizes(config, problem, setting, tmp_path)
        with np.load(tmp_path / "pieces" / "local_SGD_4_1_search.npz") as found:
            losses = dict(zip(found["step_sizes"].tolist(), found["losses"].tolist(), strict=True))
        least = min(losses.values())
        assert min(losses[min(losses)], losses[max(losses)]) > least
        assert losses[alike[0]] == least
        assert sorted(alike) == [size for size, loss in losses.items() if loss <= swarm_against_others.ALIKE * least]
        program = swarm_against_others.build(config, problem, setting, alike[0])
        alone = swarm_against_others.train(config, problem, program, config.num_seeds)
        assert alone["losses"][-1] == pytest.approx(losses[alike[0]], rel=1e-4)

    def test_a_way_has_the_step_size_that_reaches_most(self, tmp_path, monkeypatch):
        """Among equally good step sizes the most accurate one is used, unless a measured seed fails with it."""
        config = dataclasses.replace(OTHERS, is_searched=True, ways=(LARGE_BATCH, "AD-PSGD", SWARM))
        accuracies = {0.1: [80.0, 81.0], 0.2: [82.0, 83.0], 0.4: [84.0, 10.0]}
        measured = []

        def run_all(config, problem, setting, sizes, place, run_dir):
            step_size = sizes()[place]
            measured.append((*setting, step_size))
            ends = np.tile(np.array(accuracies[step_size])[:, None, None], (1, 2, 2))
            kept = {"losses": np.ones((2, config.num_points)), "accuracies": ends, "copies": np.ones(2)}
            return swarm_against_others.result(config, setting, step_size, kept)

        monkeypatch.setattr(swarm_against_others, "step_sizes", lambda *_: list(accuracies))
        monkeypatch.setattr(swarm_against_others, "run_all", run_all)
        swarm_against_others.main(config, size="tiny", run_dir=tmp_path)
        assert measured[-1] == (SWARM, 4, 2.0, 0.2)
        assert len(set(measured)) == 3 * 3 + 1
        assert {line["n"] for line in lines_of(tmp_path / "points.csv")} == {"4"}

    def test_every_way_takes_as_many_gradients(self):
        problem = swarm_training.build_problem(NETWORK, num_workers=4, seed=0)
        for way in WAYS:
            program = swarm_against_others.build(OTHERS, problem, Setting(way, 4))
            active = base.num_active(program.algorithm, problem.init(jax.random.key(0)), problem.data)
            assert program.num_steps * active == program.num_rounds * 4
            assert program.num_rounds == 6
            assert program.half_way * active == 4 * 4  # one step after the first meeting

    def test_more_epochs_stretch_the_schedule(self):
        kept = {"highest": 0.4, "warm_up": 0.1}
        short, long = (
            [float(swarm_training.step_size(jnp.asarray(t), num_steps=num_steps, **kept)) for t in range(num_steps)]
            for num_steps in (100, 200)
        )
        np.testing.assert_allclose(long[1::2][5:], short[5:], atol=0.03)
        np.testing.assert_allclose(short[0], 0.04, rtol=1e-5)
        assert max(short) == pytest.approx(0.39, abs=0.01)
        assert 0 < short[-1] < 1e-3

    def test_who_is_ahead_of_the_others_stops_at_the_end(self):
        late = swarm_training.step_size(jnp.asarray(130), highest=1.0, num_steps=100, warm_up=0.1)
        assert abs(float(late)) < 1e-6

    def test_step_sizes_grow_with_the_examples_of_a_round(self):
        network = swarm_training.Network(batch_size=8, reference_batch=64, step_size=0.05, scaling=0.5)
        assert swarm_training.highest_step_size(network, 8) == pytest.approx(0.05)
        assert swarm_training.highest_step_size(network, 32) == pytest.approx(0.1)

    def test_blocks_are_as_equal_as_can_be(self):
        assert swarm_training.over_blocks(np.arange(7.0), 3).tolist() == [1.0, 3.5, 5.5]
        assert np.isnan(swarm_training.finite(np.array([1.0, np.inf]))).tolist() == [False, True]


class TestSwarmAgainstOthers:
    """Claims about results with known numbers."""

    CONFIG = swarm_against_others.Config(num_workers=(8,), multipliers=(1.0, 1.5, 2.0))

    def results(self, ends, half_ways=-2.0):
        """Return results with these final accuracies of x, by method or (SWARM, multiplier); nodes are worse half-way.

        Others have 60 %, the swarm a little less, and more with more epochs.
        """
        rows, ends = [], {SWARM: 59.7, (SWARM, 1.5): 60.5, (SWARM, 2.0): 61.5, **ends}
        for setting in swarm_against_others.settings(self.CONFIG, 8):
            key = setting.way if setting.multiplier == 1 else (setting.way, setting.multiplier)
            end = ends.get(key, 60.0) + NOISE * (1 + len(rows))
            node = end + ends.get("node", 0.0)
            half_way = 50.0 + NOISE
            accuracies = np.stack([np.stack([half_way, half_way + half_ways + NOISE]), np.stack([end, node])])
            kept = {"losses": np.ones((SEEDS, 25)) + NOISE[:, None], "copies": np.ones(SEEDS)}
            kept["accuracies"] = np.moveaxis(accuracies, -1, 0)
            rows.append(swarm_against_others.result(self.CONFIG, setting, 0.1, kept))
        return Results(rows)

    def judge(self, ends, **others):
        return list(swarm_against_others.claims(self.results(ends, **others), self.CONFIG))

    def test_claims_hold_where_the_numbers_say_so(self):
        claims = self.judge({SWARM: 59.5})
        assert failing(claims) == []
        assert len(claims) == 7

    def test_a_swarm_that_never_catches_up_does_not_confirm_the_paper(self):
        claims = self.judge({SWARM: 55.0, (SWARM, 1.5): 55.5, (SWARM, 2.0): 56.0})
        assert [claim.verdict for claim in claims if "minus large batch" in claim.claim] == ["fails"]

    @pytest.mark.parametrize(
        ("ends", "expected"),
        [
            ({LARGE_BATCH: 62.0}, ["equal epochs: accuracy of x, swarm minus large batch"]),
            ({SWARM: 63.0}, []),
            ({"SGP": 62.0}, ["minus SGP"]),
            ({"node": -3.0}, ["one node minus that of x"]),
            (dict.fromkeys(WAYS, 11.0), ["accuracy of x (%)"]),
        ],
    )
    def test_planted_results_are_noticed(self, ends, expected):
        """Plant a swarm that is behind or ahead, better other methods, a worse node, and runs that learn nothing."""
        found = failing(self.judge(ends))
        assert len(found) == len(expected)
        for part, claim in zip(expected, found, strict=True):
            assert part in claim

    def test_figure_and_points_show_what_was_measured(self, tmp_path):
        results = self.results({SWARM: 59.0})
        with figures.paper():
            figures.save(swarm_against_others.plot(results, self.CONFIG), tmp_path / "figure.png")
        assert (tmp_path / "figure.png").stat().st_size > 30_000
        results.save(tmp_path / "points.csv")
        assert len(lines_of(tmp_path / "points.csv")) == len(results) * SEEDS * 25


class TestQuantisedSwarm:
    """Claims about results with known numbers, and the time model."""

    CONFIG = quantised_swarm.Config(num_points=20, resend=False)

    def results(self, **changed):
        """Kinds that cost nothing but QSGD, whose losses fall alike; `changed` are those of some kinds."""
        rows = []
        for number, (name, kind) in enumerate(KINDS.items()):
            accuracy = 60.0 if kind.is_near else 40.0
            steps = np.arange(20) + 0.5
            kept = {
                "losses": np.exp(-steps / 10) * (1 + NOISE[:, None] / 10),
                "times": np.tile(steps * (1 + kind.num_bits / 32), (SEEDS, 1)),
                "seconds": np.full(SEEDS, 20 * (1 + kind.num_bits / 32)),
                "accuracies": accuracy + NOISE[:, None, None] * (1 + number) * np.ones((2, 2)),
                "test_losses": np.ones((SEEDS, 2, 2)) + NOISE[:, None, None],
                "num_failures": np.zeros(SEEDS),
                "num_messages": np.full(SEEDS, 1000.0),
                "num_bits": np.full(SEEDS, kind.num_bits * 1.001),
                "sent": np.full(SEEDS, 1e6 * kind.num_bits),
            }
            rows.append(quantised_swarm.result(self.CONFIG, name, kept | changed.get(name, {})))
        return Results(rows)

    def judge(self, **changed):
        return list(quantised_swarm.claims(self.results(**changed), self.CONFIG))

    def test_claims_hold_where_the_numbers_say_so(self):
        claims = self.judge()
        assert failing(claims) == []
        assert len(claims) == 1 + 3 * 4 + 5 + 2
        times = [claim.measured for claim in claims if "seconds" in claim.claim]
        np.testing.assert_allclose(times, [1.25 / 2, 1.125 / 2, 1.125 / 2], rtol=1e-6)

    @pytest.mark.parametrize(
        ("changed", "expected"),
        [
            ({"accuracies": 58.0 + NOISE[:, None, None] * np.ones((2, 2))}, ["of x minus", "of one node minus"]),
            ({"num_failures": np.array([0.0, 0.0, 1.0, 0.0, 0.0])}, ["decoded wrongly"]),
            ({"losses": np.ones((SEEDS, 20)) + NOISE[:, None]}, ["seconds"]),
            ({"num_bits": np.full(SEEDS, 9.0)}, ["bits of a message"]),
            ({"num_bits": np.full(SEEDS, 7.0)}, ["bits of a message"]),
        ],
    )
    def test_planted_results_are_noticed(self, changed, expected):
        found = failing(self.judge(**{"8 bits": changed}))
        assert len(found) == len(expected)
        for part, claim in zip(expected, found, strict=True):
            assert claim.startswith("8 bits")
            assert part in claim

    def test_a_norm_based_quantiser_that_costs_nothing_is_noticed(self):
        accuracies = 60.0 + NOISE[:, None, None] * np.ones((2, 2))
        assert failing(self.judge(**{"QSGD, 8 bits": {"accuracies": accuracies}})) == [
            "QSGD, 8 bits: accuracy of x minus that of x with exact messages"
        ]

    def test_what_diverges_is_shown_and_loses(self, tmp_path):
        """Its losses are NaN, and its accuracy is that of guessing."""
        diverged = {
            "losses": np.full((SEEDS, 20), np.nan),
            "test_losses": np.full((SEEDS, 2, 2), np.nan),
            "accuracies": np.full((SEEDS, 2, 2), 10.0),
        }
        results = self.results(**{"QSGD, 4 bits": diverged})
        assert failing(list(quantised_swarm.claims(results, self.CONFIG))) == []
        with figures.paper():
            figures.save(quantised_swarm.plot(results, self.CONFIG), tmp_path / "figure.png")
        assert (tmp_path / "figure.png").stat().st_size > 30_000
        (table,) = quantised_swarm.table(results, self.CONFIG)
        assert table.lines[-1][-1] == "not finite"

    def test_seconds_are_those_of_steps_meetings_and_bits(self):
        """Steps of 1 s, meetings after two of them with 0.5 s of latency and 6 bits at 3 bits a second."""
        config = dataclasses.replace(self.CONFIG, compute=1.0, latency=0.5, bandwidth=3.0)
        bits = np.array([0.0, 6.0, 6.0, 12.0])
        assert quantised_swarm.meetings(bits).tolist() == [0, 1, 1, 2]
        assert quantised_swarm.clocked(config, bits).tolist() == [1.0, 4.5, 5.5, 9.0]

    def test_wrongly_decoded_messages_are_counted_and_no_warning(self, tmp_path, monkeypatch):
        """The running distance is set far too small."""
        narrow = quantised_swarm.compressors.lattice(16, distance=1e-6)
        monkeypatch.setattr(quantised_swarm, "KINDS", {"narrow": quantised_swarm.Kind(narrow, 4)})
        config = dataclasses.replace(QUANTISED, num_seeds=1)
        record.open_folder(tmp_path, config, size="tiny")
        problem = swarm_training.build_problem(NETWORK, num_workers=4, seed=0)
        found = quantised_swarm.train(config, problem, quantised_swarm.build(config, problem, "narrow"), 0)
        assert 0 < found["num_failures"] <= found["num_messages"]


def test_without_the_swarm_it_gets_no_more_epochs():
    config = dataclasses.replace(OTHERS, ways=(LARGE_BATCH,))
    assert swarm_against_others.settings(config, 4) == [Setting(LARGE_BATCH, 4)]
