"""Equal bits, exact moments of changing mixings, many splits of one network, and claims that follow the numbers."""

import csv
import dataclasses
import itertools

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from claim_rules import is_met

from elastic_jax import metrics, mixings, run, topologies
from elastic_jax.algorithms import federated_averaging_sgd, local_sgd
from elastic_jax.problems import quadratic
from elastic_jax.run import _program
from experiments import heterogeneous_shards, local_against_gossip
from experiments.parts import (
    mixing_floors,
    network_at_equal_bits,
    one_network,
    record,
    ways_at_equal_bits,
)
from experiments.parts.experiment import Results
from experiments.parts.images import Images
from experiments.parts.mixing_floors import Mixed
from experiments.parts.splits import IID

pytestmark = pytest.mark.slow


N = 4
CURVATURES = np.array([0.3, 1.0]) * np.array([[0.5], [0.8], [1.2], [1.5]])
CENTRES = np.array([[1.0, -1.0], [0.5, 2.0], [-1.0, 0.0], [0.2, 0.3]])
SEEDS = 6

CHANGING = {
    "one-peer": mixings.one_peer_exponential(N),
    "matchings": mixings.matchings(topologies.complete(N)),
    "MATCHA": mixings.matcha(topologies.ring(N), 0.5, optimal=False),
}


def noisy(means, spread=0.02):
    """Return values [S, ...] whose mean over seeds is exact."""
    means = np.asarray(means, float)
    values = np.random.default_rng(0).normal(size=(SEEDS, *means.shape))
    return means * (1 + spread * (values - values.mean(axis=0)))


def failing(claims):
    """Return the claims that fail."""
    return [claim.claim for claim in claims if not is_met(claim)]


def lines_of(path):
    """Return the lines of a table of points."""
    return list(csv.DictReader(path.read_text(encoding="utf-8").splitlines()))


ERRORS = {"upload": (3.0, 0.9), "all-reduce": (5.0, 1.0), "ring": (30.0, 3.0), "matchings": (9.0, 2.0)}
"""{method: (N, distance)}."""


class TestChangingFloors:
    """Moments under mixings that alternate or are drawn again each time, for workers with different minima."""

    @pytest.mark.parametrize("period", [1, 3])
    def test_noise_is_that_of_each_step(self, period):
        """With one matrix, the moments are those of the start plus those of the noise of every step before."""
        matrix = topologies.ring(N).mixing_matrix
        variances, start = np.array([0.5, 2.0]), np.array([1.0, -2.0])
        known = Mixed(CURVATURES, variances, mixing_floors.constant(matrix), period, 0.1)
        found = mixing_floors.path(known, start, 40)
        for coordinate in range(2):
            rows = np.full((N, 1), start[coordinate])
            for step in range(40):
                assert found.mean[step, coordinate] == pytest.approx((rows.mean(axis=0) ** 2).sum(), rel=1e-12)
                assert found.workers[step, coordinate] == pytest.approx((rows**2).sum() / N, rel=1e-12)
                noise = 0.1 * variances[coordinate] ** 0.5 * np.eye(N)
                rows = np.hstack([(1 - 0.1 * CURVATURES[:, [coordinate]]) * rows, noise])
                rows = matrix @ rows if (step + 1) % period == 0 else rows

    @pytest.mark.parametrize("name", CHANGING)
    def test_without_noise_moments_are_those_over_all_draws(self, name):
        """Every sequence of three mixings, followed row by row."""
        cycle, start = mixing_floors.draws(CHANGING[name]), np.array([1.0, -2.0])
        known = Mixed(CURVATURES, np.zeros(2), cycle, 2, 0.1, CENTRES)
        found = mixing_floors.path(known, start, 8)
        means, workers = np.zeros((8, 2)), np.zeros((8, 2))
        for some in itertools.product(*[cycle[number % len(cycle)] for number in range(3)]):
            share, rows = np.prod([share for share, _ in some]), np.tile(start, (N, 1))
            for step in range(8):
                means[step] += share * rows.mean(axis=0) ** 2
                workers[step] += share * (rows**2).mean(axis=0)
                rows = rows - 0.1 * CURVATURES * (rows - CENTRES)
                if step % 2 == 1 and step < 6:
                    rows = some[step // 2][1] @ rows
        np.testing.assert_allclose(found.mean, means, rtol=1e-10)
        np.testing.assert_allclose(found.workers, workers, rtol=1e-10)

    @pytest.mark.parametrize("name", CHANGING)
    def test_draws_are_those_of_the_mixing(self, name):
        """The mean and the mean square agree; p is computed from the latter."""
        mixing = CHANGING[name]
        for number, some in enumerate(mixing_floors.draws(mixing)):
            assert sum(share for share, _ in some) == pytest.approx(1)
            keys = jax.random.split(jax.random.key(0), 4000)
            matrices = np.asarray(jax.vmap(mixing.matrix, (0, None))(keys, jnp.int32(number)))
            matrices = np.broadcast_to(matrices, (4000, N, N))
            expected = sum(share * matrix for share, matrix in some)
            np.testing.assert_allclose(matrices.mean(axis=0), expected, atol=0.05)
        if mixing.block == 1:
            square = sum(share * matrix.T @ matrix for share, matrix in some) - 1 / N
            assert np.linalg.eigvalsh(square)[-1] == pytest.approx(1 - mixing.contraction)

    def test_network_errors(self):
        """A fixed matrix has the theory's error; one-peer graphs average four workers in two mixings."""
        ring = mixings.constant(topologies.ring(8))
        expected = mixing_floors.worst_network_error(ring.constant_matrix, 3)
        assert mixing_floors.promised_network_error(ring, 3) == pytest.approx(expected)
        assert mixing_floors.promised_network_error(CHANGING["one-peer"], 3) == pytest.approx(5)
        assert mixing_floors.promised_network_error(mixings.average(N), 3) == pytest.approx(2)
        alone = mixings.cycle([np.eye(N)])
        assert mixing_floors.promised_network_error(alone, 3) == np.inf


class TestWaysAtEqualBits:
    """Periods and bits."""

    def test_periods_make_up_for_messages(self):
        """16 workers, H = 8: two neighbours, four, 30/16 of a star and of an all-reduce, four powers of two."""
        found = {kind: ways_at_equal_bits.period(kind, 8, 16) for kind in ways_at_equal_bits.KINDS}
        assert found == {
            "upload": 8,
            "all-reduce": 15,
            "ring": 16,
            "torus": 32,
            "star": 15,
            "exponential": 32,
            "one-peer": 8,
            "matchings": 8,
            "MATCHA": 8,
        }

    @pytest.mark.parametrize("kind", ["upload", "all-reduce", "ring", "star", "exponential", "one-peer", "matchings"])
    def test_runs_report_the_bits_of_the_budget(self, kind):
        """The mean over workers matches the budget; the centre of a star sends n - 1 times as much as the others."""
        problem = quadratic.build(num_workers=N, dim=2)
        algorithm = ways_at_equal_bits.build(kind, problem.oracle, budget=4, num_workers=N, step_size=0.1)
        result = run.run(
            algorithm,
            jnp.zeros(2),
            problem.data,
            num_steps=24,
            key=jax.random.key(0),
            metrics={"sent": one_network.sent_by_each(24, num_workers=N), "all": one_network.copies_sent(24)},
            progress=False,
        )
        sent = result.history["sent"][1][-1]
        assert sent.sum() == pytest.approx(result.history["all"][1][-1])
        share = ways_at_equal_bits.share(kind, sent[None], budget=4, num_steps=24)
        assert share.mean() == pytest.approx(1)
        assert share.max() / share.min() == pytest.approx(3 if kind == "star" else 1)

    def test_sizes_have_whole_periods(self):
        for config in local_against_gossip.SIZES.values():
            for kinds, n, budgets, num_steps in (
                (config.kinds, config.num_workers, config.budgets, config.num_steps),
                (config.network.kinds, config.network.num_workers, (config.network.budget,), config.network.num_steps),
            ):
                assert all(budget % (n / 2) == 0 for budget in budgets)
                periods = [ways_at_equal_bits.period(kind, budget, n) for kind in kinds for budget in budgets]
                assert [num_steps % period for period in periods] == [0] * len(periods)
        for config in heterogeneous_shards.SIZES.values():
            assert all(config.num_steps % method.period == 0 for method in heterogeneous_shards.methods(config))


@pytest.fixture(scope="module")
def network():
    """Build a network with few parameters."""
    return one_network.build(Images("digits", 1, (2,), num_examples=61, num_test=20), num_workers=2, batch_size=2)


@pytest.fixture(scope="module")
def splits(network):
    """Build splits with alike and with different shards."""
    return one_network.split(network, (IID, 0.1), num_seeds=2, seed=0)


class TestOneNetwork:
    """One compiled program trains on many splits."""

    def test_every_split_has_every_example_once_and_one_shape(self, network, splits):
        shapes = set()
        for shards in [shards for some in splits.values() for shards in some]:
            shapes.add(shards.examples[0].shape)
            own = [
                np.asarray(shards.examples[0][worker, : int(size)]).reshape(int(size), -1)
                for worker, size in enumerate(shards.sizes)
            ]
            expected = network.dataset.train_inputs.reshape(61, -1)
            np.testing.assert_array_equal(
                *(np.array(sorted(rows.tolist())) for rows in (np.concatenate(own), expected))
            )
        assert len(shapes) == 1
        first, second = splits[0.1]
        assert first.sizes.tolist() != second.sizes.tolist()

    def test_what_is_longer_repeats_the_shard(self, splits):
        for shards in splits[0.1]:
            for size, labels in zip(shards.sizes, np.asarray(shards.examples[1]), strict=True):
                np.testing.assert_array_equal(labels, np.resize(labels[: int(size)], len(labels)))

    def test_dissimilarity_is_that_of_the_shards(self, network, splits):
        """Against gradients of the loss on the examples of each worker, without padding; 0 if all have the same."""
        params = network.problem.init(jax.random.key(3))
        vector = np.asarray(jax.flatten_util.ravel_pytree(params)[0])
        shards = splits[0.1][0]
        rows = []
        for worker, size in enumerate(shards.sizes):
            cut = jax.tree.map(lambda leaf: leaf[worker : worker + 1, :size], shards.examples)  # noqa: B023
            alone = shards._replace(examples=cut, sizes=shards.sizes[worker : worker + 1])
            gradient = jax.grad(network.problem.objective)(params, alone)
            rows.append(np.asarray(jax.flatten_util.ravel_pytree(gradient)[0]))
        mean = np.mean(rows, axis=0)
        expected = [np.mean([((row - mean) ** 2).sum() for row in rows]), (mean**2).sum()]
        np.testing.assert_allclose(one_network.dissimilarity(network, vector, shards), expected, rtol=1e-5)
        same = jax.tree.map(lambda leaf: jnp.stack([leaf[0]] * 2), shards)
        assert one_network.dissimilarity(network, vector, same)[0] == pytest.approx(0, abs=1e-12)

    def test_one_program_trains_on_all_splits_and_judges_x_and_workers(self, network, splits):
        """The program is compiled once, split and seed affect the result, and x is evaluated on all data."""
        algorithm = local_sgd.build(network.problem.oracle, num_workers=2, step_size=0.2, period=4)
        measured = {"views": one_network.views(7), "sent": one_network.sent_by_each(7, num_workers=2)}
        before = _program.compiled.cache_info().misses
        found = [
            one_network.train(network, algorithm, splits[alpha][0], measured, num_steps=7, seed=0, number=0)
            for alpha in splits
        ]
        assert _program.compiled.cache_info().misses == before + 1
        assert np.abs(found[0]["params"] - found[1]["params"]).max() > 1e-3
        again = one_network.train(network, algorithm, splits[0.1][0], measured, num_steps=7, seed=0, number=1)
        assert np.abs(again["params"] - found[1]["params"]).max() > 1e-3
        judged = one_network.judged(network, found[0])
        params = one_network._unravel_params(network, found[0]["params"])
        logits_right = network.problem.evaluate(params)["test_accuracy"]
        assert judged["test_accuracy"] == pytest.approx(float(logits_right))
        assert judged["of_workers"].shape == (2,)
        expected = network.problem.objective(params, network.problem.data)
        assert judged["train_loss"] == pytest.approx(float(expected))

    def test_bits_go_to_who_sent_them(self):
        """Five rounds of federated averaging with one of two workers send five copies, only from active workers."""
        problem = quadratic.build(num_workers=2, dim=2)
        algorithm = federated_averaging_sgd.build(problem.oracle, num_workers=2, step_size=0.1, period=2, num_sampled=1)
        result = run.run(
            algorithm,
            jnp.zeros(2),
            problem.data,
            num_steps=10,
            key=jax.random.key(2),
            metrics={
                "sent": one_network.sent_by_each(10, num_workers=2),
                "who": metrics.metric(lambda moment: moment.info.workers, 1),
            },
            progress=False,
        )
        who = result.history["who"][1][1::2, 0]
        assert result.history["sent"][1][-1].tolist() == [np.sum(who == 0), np.sum(who == 1)]
        assert len(set(who.tolist())) == 2


class TestLocalAgainstGossip:
    """Claims about points whose order is known."""

    def results(self, *, copies=1.0, factor=1.0, distances=None, loss=None, error=None):
        """All kinds, once with each of two budgets; `distances`, `loss` and `error` change the ring."""
        rows = []
        for problem, budget, kind in itertools.product(local_against_gossip.PROBLEMS, (4, 64), ERRORS):
            network_error, apart = ERRORS[kind]
            at_mean = 1.0 if problem == "alike" or kind in ways_at_equal_bits.LOCAL else 1.2
            if kind == "ring":
                apart, at_mean = distances or apart, loss or at_mean
                network_error = error or network_error
            known = {"mean": at_mean, "workers": at_mean + apart * budget, "apart": apart * budget}
            rows.append(
                {
                    "problem": problem,
                    "kind": kind,
                    "budget": budget,
                    "N": network_error * budget,
                    "copies": np.full(SEEDS, copies if kind == "ring" else 1.0),
                    **{name: value * noisy(1.0) * (factor if name == "apart" else 1) for name, value in known.items()},
                    **{f"expected_{name}": value for name, value in known.items()},
                }
            )
        return Results(rows)

    def claims(self, **changed):
        return list(local_against_gossip.claims(self.results(**changed), local_against_gossip.Config()))

    def judge(self, **changed):
        """Return the claims that fail, without their subjects."""
        return sorted({claim.split(": ", 1)[1].split(",")[0] for claim in self.fails(**changed)})

    def fails(self, **changed):
        return failing(self.claims(**changed))

    def test_claims_hold_where_the_numbers_say_so(self):
        assert len(self.claims()) == 12 + 13
        assert self.fails() == []

    def test_numbers_that_break_a_claim_are_noticed(self):
        assert self.judge(copies=1.1) == ["bits that a worker sends / its budget"]
        assert self.judge(factor=1.2) == ["distance / expected"]
        assert "i.i.d.: loss at x / that of upload, farthest from 1" in self.fails(loss=1.05)
        closer = self.judge(distances=0.8)
        assert "distance" in " ".join(closer)
        assert "loss at workers" in " ".join(closer)
        assert self.judge(loss=0.99, distances=3.0)[-1] == "loss at x / that of upload"

    def test_the_criterion_is_judged_where_it_says_either(self):
        """The criterion predicts gossip for a ring with more bits, and fails if its workers are farther apart."""
        shares = {claim.claim: claim.measured for claim in self.claims() if "criterion" in claim.claim}
        assert all(share == 1 for share in shares.values())
        assert any("gossip predicted to win: share of 4 pairs" in name for name in shares)
        wrong = self.fails(error=1.0)
        assert [name for name in wrong if "equal bits: share" in name]
        assert [name for name in wrong if "gossip predicted to win" in name]
        assert not [name for name in wrong if "local SGD predicted to win" in name]

    def training(self, kind, *, distance=1.0, loss=1.0, accuracy=0.5, copies=1.0):
        return {
            "problem": "Dirichlet 0.1",
            "kind": kind,
            "copies": np.full(SEEDS, copies),
            "mean": noisy(loss),
            "apart": noisy(distance),
            "accuracy_of_workers": 100 * noisy(accuracy),
        }

    def test_the_network_is_judged_against_the_all_reduce(self):
        def judge(**ring):
            own = [self.training("all-reduce"), self.training("upload", distance=0.5)]
            claims = list(network_at_equal_bits.claims(Results([*own, self.training("ring", **ring)])))
            return [is_met(claim) for claim in claims]

        assert judge(distance=1.5, accuracy=0.4, loss=1.1) == [True] * 4
        assert judge(distance=0.9, accuracy=0.4) == [True, False, True, True]
        assert judge(distance=1.5, accuracy=0.51) == [True, True, False, True]
        assert judge(distance=1.5, accuracy=0.4, loss=0.8) == [True, True, True, False]
        assert judge(distance=1.5, accuracy=0.4, copies=1.1) == [False, True, True, True]

    @pytest.mark.parametrize("kind", ["all-reduce", "matchings"])
    def test_moments_are_measured_where_they_are_expected(self, kind, tmp_path):
        """A real run with different workers matches the expected moments from the start on."""
        config = dataclasses.replace(local_against_gossip.SIZES["smoke"], num_steps=600)
        record.open_folder(tmp_path, config, size="smoke")
        found = local_against_gossip.result(config, "different", kind, 4, tmp_path)
        np.testing.assert_allclose(found["copies"].mean(), 1.0)
        for name in ways_at_equal_bits.MEASURED:
            tolerance = 0.12 if name == "apart" else 0.35
            np.testing.assert_allclose(found[name].mean(), found[f"expected_{name}"], rtol=tolerance)

    def test_all_is_written_from_end_to_end(self, tmp_path, monkeypatch):
        """Tables, points and figure of the small size, with runs that are as expected."""
        config = dataclasses.replace(
            local_against_gossip.SIZES["small"],
            num_steps=240,
            network=network_at_equal_bits.Config(dataset="digits", reduce=1, num_examples=200),
        )

        def as_expected(config, problem, kind, budget):
            values = local_against_gossip.second_half(
                local_against_gossip.expected(config, problem, kind, budget)[None]
            )[0]
            share = ways_at_equal_bits.share(kind, np.ones((1, 16)), budget=budget, num_steps=config.num_steps)
            return {"values": noisy(values[None])[:, 0], "sent": np.full((SEEDS, 16), 1 / share[0, 0])}

        def learnt(network, algorithm, shards, *_, **given):
            one = {"losses": np.tile(np.linspace(2.0, 1.0, 16)[:, None], (3, 1, 2)), "apart": np.ones((3, 16))}
            one |= {"sent": np.ones((3, 2, 8)), "of_workers": np.full((3, 8), 0.5), "test_accuracy": np.full(3, 0.6)}
            return dict.fromkeys(shards, one)

        monkeypatch.setattr(local_against_gossip, "floors", as_expected)
        monkeypatch.setattr(one_network, "train_on_splits", learnt)
        answer = local_against_gossip.main(config, size="small", run_dir=tmp_path)
        assert not [name for name in failing(answer.claims) if "expected" in name or "i.i.d.: bits" in name]
        assert len(lines_of(tmp_path / "points.csv")) == 2 * 2 * 9 * SEEDS + 2 * 7 * 3
        assert (tmp_path / "figure.png").stat().st_size > 30_000


class TestHeterogeneousShards:
    """Claims about known losses."""

    CONFIG = heterogeneous_shards.Config(num_seeds=SEEDS)

    def results(self, **changed):
        """Return results in which every method except synchronous SGD loses more on more heterogeneous shards."""
        given = {
            "slope": 0.1,
            "few": 2.0,
            "best": 0.2,
            "floor": 0.0,
            "ratio": 10.0,
            "copies": 1.0,
            "long": 2.0,
        } | changed
        rows = []
        for method in heterogeneous_shards.methods(self.CONFIG):
            for place, alpha in enumerate(self.CONFIG.alphas):
                strength = (2 - place) * (given["slope"] if method.kind != "synchronous" else 0.0)
                factor = {"local": 1.0, "federated": 1.5}.get(method.kind, 1.2)
                factor *= given["long"] if method.period == 64 else 1.0
                few = given["few"] if method.kind == "synchronous" and method.num_steps < self.CONFIG.num_steps else 0.0
                above = strength * factor + few + (given["floor"] if method.kind == "ring" else 0.0)
                copies = given["copies"] if method.kind == "overlap" else 1.0
                found = {
                    "train_loss": 0.5 + noisy(above + 1e-3),
                    "test_accuracy": noisy(0.8),
                    "of_workers": np.tile(noisy(0.8 - given["best"])[:, None], (1, 8)),
                    "sent": np.full((SEEDS, 1, 8), copies * self.CONFIG.num_steps / self.CONFIG.budget),
                }
                zeta_sq, synchronous = noisy(given["ratio"] ** (2 - place)), 0.5 + noisy(1e-3)
                rows.append(heterogeneous_shards.result(self.CONFIG, method, alpha, found, zeta_sq, synchronous))
        return Results(rows)

    def claims(self, **changed):
        return list(heterogeneous_shards.claims(self.results(**changed), self.CONFIG))

    def fails(self, **changed):
        return failing(self.claims(**changed))

    def test_claims_hold_where_the_numbers_say_so(self):
        assert len(self.claims()) == 2 + 8 + 1 + 1 + 3 + 1
        assert self.fails() == []

    @pytest.mark.parametrize(
        ("changed", "expected"),
        [
            ({"ratio": 1.0}, ["ζ² at"]),
            ({"copies": 1.01}, ["bits sent / budget"]),
            ({"few": 0.1}, ["α = 0.1, equal bits: loss of 24 synchronous"]),
            ({"best": -0.05}, ["α = 0.1: test accuracy of x minus"]),
            ({"floor": 0.1}, ["α = 100: loss above synchronous SGD, largest for ring"]),
            ({"long": 0.5}, ["α = 0.1: loss of local, τ = 64 minus local, τ = 4"]),
        ],
    )
    def test_numbers_that_break_a_claim_are_noticed(self, changed, expected):
        found = self.fails(**changed)
        assert len(found) == len(expected)
        assert all(name.startswith(start) for name, start in zip(found, expected, strict=True))

    def test_who_does_not_suffer_is_noticed(self):
        assert len([name for name in self.fails(slope=0.0) if "minus at α" in name]) == 8

    def test_methods_move_x_alike(self):
        """With equal gradients x moves by the effective step size, whichever workers are active."""

        def oracle(keys, views, data, workers):
            del keys, data, workers
            return jnp.zeros(len(views)), jnp.ones_like(views)

        for method in heterogeneous_shards.methods(self.CONFIG):
            algorithm = heterogeneous_shards.build(self.CONFIG, method, oracle)
            state = algorithm.init(jax.random.key(0), jnp.zeros(1))
            step = jax.jit(algorithm.step)
            for number in range(3):
                state, _ = step(jax.random.key(number), state, ())
            np.testing.assert_allclose(algorithm.global_params(state), -3 * self.CONFIG.step_size, rtol=1e-6)

    def test_all_is_written_from_end_to_end(self, tmp_path, monkeypatch):
        """Table, points and figure of the small size, with losses as above."""
        results = self.results()

        def trained(config, network, shards, run_dir):
            def one(method, alpha):
                row = results.only(kind=method.kind, period=method.period, num_steps=method.num_steps, alpha=alpha)
                workers = np.tile(row["best"][:, None], (1, 8))
                sent = np.full((SEEDS, 1, 8), config.num_steps / config.budget)
                values = {"train_loss": row["loss"], "test_accuracy": row["accuracy"], "params": np.zeros(SEEDS)}
                return {**values, "of_workers": workers, "sent": sent}

            return {
                method: {alpha: one(method, alpha) for alpha in shards}
                for method in heterogeneous_shards.methods(config)
            }

        alphas = iter([alpha for alpha in self.CONFIG.alphas for _ in range(SEEDS)])

        def dissimilarity(network, vectors, shards, number):
            return {"squares": np.array([results.where(alpha=next(alphas)).rows[0]["zeta_sq"][number], 1.0])}

        monkeypatch.setattr(heterogeneous_shards, "train", trained)
        monkeypatch.setattr(heterogeneous_shards, "_dissimilarity", dissimilarity)
        config = dataclasses.replace(self.CONFIG, dataset="digits", reduce=1, num_examples=200)
        answer = heterogeneous_shards.main(config, size="small", run_dir=tmp_path)
        assert failing(answer.claims) == []
        assert len(lines_of(tmp_path / "points.csv")) == 12 * 3 * SEEDS
        assert (tmp_path / "figure.png").stat().st_size > 50_000
