"""With local data, methods that draw edges find the minimum of the mean loss, on any graph and with a lattice."""

import json
import warnings

import jax
import jax.numpy as jnp
import networkx
import numpy as np
import optax
import pytest

from elastic_jax import algorithms, clocks, compressors, links, mixings, oracles, planning, run, topologies
from elastic_jax.algorithms import swarm_sgd
from elastic_jax.laws import cases

pytestmark = pytest.mark.slow


N = 8
ORACLE = oracles.from_loss(lambda x, centre: jnp.sum((x - centre) ** 2) / 2)
CENTRES = 3 * np.random.default_rng(0).normal(size=(N, 4))
HUB = np.array([[8.0]] + [[0.0]] * (N - 1))
GRAPHS = {
    "ring": topologies.ring(N),
    "star": topologies.star(N),
    "barbell": topologies.from_networkx(networkx.barbell_graph(N // 2, 0)),
}


def second_half(algorithm, centres):
    """Return x, the bits and the failures of each step."""

    def step(state, key):
        state, info = algorithm.step(key, state, jnp.asarray(centres))
        return state, (algorithm.global_params(state), info.bits_sent, info.num_failures)

    start = algorithm.init(jax.random.key(0), jnp.zeros(centres.shape[1]))
    return [
        np.asarray(each)[10_000:] for each in jax.lax.scan(step, start, jax.random.split(jax.random.key(1), 20_000))[1]
    ]


def swarm(**arguments):
    return swarm_sgd.build(ORACLE, num_workers=N, step_size=0.005, local_steps=3, **arguments)


@pytest.mark.parametrize(("graph", "mode"), [*zip(GRAPHS, swarm_sgd.MODES, strict=True)])
def test_a_running_lattice_follows_exact_messages_and_counts_what_it_sends_again(graph, mode):
    given, lattice = {"topology": GRAPHS[graph], "mode": mode, "balanced": True}, compressors.lattice(256)
    exact, _, _ = second_half(swarm(**given), CENTRES)
    found, bits, failures = second_half(swarm(**given, quantizer=lattice), CENTRES)
    assert np.mean((found - exact) ** 2) < 0.1 * np.mean((exact - CENTRES.mean(axis=0)) ** 2)
    assert not failures.any()
    once, whole = lattice.bits(found[0]) + 32, 8 * found[0].nbytes
    assert {0, once} <= set(np.unique(bits)) <= {0, once, once + whole}
    assert np.mean(bits[bits > 0] > once) < 0.15


def test_without_a_checksum_the_same_messages_are_decoded_wrongly():
    given = {"topology": GRAPHS["ring"], "quantizer": compressors.lattice(256)}
    _, checked, _ = second_half(swarm(**given), CENTRES)
    _, bits, failures = second_half(swarm(**given, resend=False), CENTRES)
    assert failures.sum() > 0.1 * np.count_nonzero(bits)
    assert (len(np.unique(bits)), len(np.unique(checked))) == (2, 3)


def test_whole_steps_weight_the_losses_by_the_degrees():
    algorithm = swarm(topology=topologies.star, balanced=False)
    assert second_half(algorithm, HUB)[0].mean() == pytest.approx(4, abs=0.2)


@pytest.mark.parametrize(
    ("name", "arguments"),
    [
        ("swarm_sgd", {"topology": topologies.star}),
        ("swarm_sgd", {"topology": topologies.star, "parallel": True}),
        ("asynchronous_gossip_sgd", {"topology": topologies.star}),
        ("gossip_sgd", {"mixing": mixings.pairs(GRAPHS["star"])}),
        ("gossip_sgd", {"mixing": mixings.matchings(GRAPHS["star"])}),
    ],
)
def test_the_hub_of_a_star_counts_as_much_as_a_leaf(name, arguments):
    with warnings.catch_warnings(action="error"):
        algorithm = algorithms.variant(name).build(ORACLE, num_workers=N, step_size=0.005, **arguments)
    assert second_half(algorithm, HUB)[0].mean() == pytest.approx(1, abs=0.15)


@pytest.mark.parametrize(("distribution", "own_steps"), [("fixed", 5000), ("geometric", 3571)])
def test_a_schedule_keeps_the_balance_and_ends_when_that_of_an_average_worker_does(distribution, own_steps):
    schedule = optax.linear_schedule(0.01, 0.0, int(0.9 * own_steps))
    given = {"topology": topologies.star, "local_steps": 3, "distribution": distribution, "balanced": True}
    x = second_half(swarm_sgd.build(ORACLE, num_workers=N, step_size=schedule, **given), HUB)[0]
    assert x[-1] == pytest.approx(1, abs=0.05)
    assert np.ptp(x[-1900:]) < 1e-5 < np.ptp(x[-2500:])


def test_balanced_steps_move_x_by_their_weights():
    algorithm = swarm(topology=topologies.star, balanced=True)
    state, info = algorithm.step(
        jax.random.key(1), algorithm.init(jax.random.key(0), jnp.zeros(4)), jnp.asarray(CENTRES)
    )
    np.testing.assert_allclose(np.sort(info.weights), [1 / 56, 1 / 8], rtol=1e-6)
    np.testing.assert_allclose(algorithm.global_params(state), info.weights @ info.updates, rtol=1e-5)


def test_only_a_quantiser_lets_gradients_decide_the_bits():
    assert cases.Case("plain", swarm_sgd).adaptive_fields == ()
    assert cases.Case("lattice", swarm_sgd, {"quantizer": compressors.lattice(16)}).adaptive_fields == ("bits_sent",)


def test_a_plan_leaves_out_resent_messages_and_says_so():
    cluster = {"num_workers": 4, "num_parameters": 1000, "clock": clocks.constant(0.01), "link": links.over_tcp(1e6)}
    [default], [unchecked] = (
        planning.plan("swarm_sgd", **cluster, bound={"quantizer": compressors.lattice(256), **more}, has_shares=False)
        for more in ({}, {"resend": False})
    )
    assert default._replace(remarks=()) == unchecked
    assert "sent again" in default.remarks[0]


@pytest.mark.parametrize("is_recorded", [True, False])
def test_a_stored_run_with_whole_steps_resumes_only_if_the_call_names_them(is_recorded, tmp_path):
    """The first releases had no such argument."""

    def train(num_steps, **given):
        algorithm = swarm(topology=topologies.star, **given)
        return run.run(algorithm, jnp.zeros(1), HUB, num_steps=num_steps, key=jax.random.key(0), run_dir=tmp_path)

    train(2, balanced=False)
    if not is_recorded:
        stored = json.loads((tmp_path / "config.json").read_text(encoding="utf-8"))
        for arguments in (stored["run"]["arguments"], stored["run"]["asked"]["arguments"]):
            arguments.pop("balanced", None)
            arguments.pop("step_weights", None)
        (tmp_path / "config.json").write_text(json.dumps(stored), encoding="utf-8")
    with pytest.raises(run.ConfigMismatch, match="balanced"):
        train(4)
    assert train(4, balanced=False).num_steps == 4
