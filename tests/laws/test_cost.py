"""The law of cost: it catches the ways in which steps have become slow, and users can apply it to their variants."""

from functools import partial
from types import SimpleNamespace

import jax
import jax.numpy as jnp
import pytest
from jax import lax
from wording import says

from elastic_jax import algorithms, compressors, laws, stacked
from elastic_jax.cli.check import Check
from elastic_jax.laws import _plan, cost
from elastic_jax.laws.cases import Case
from elastic_jax.run import _program, _seeds

pytestmark = pytest.mark.slow


VARIANTS = algorithms.variants()


@pytest.fixture(autouse=True)
def no_programs_of_other_tests():
    yield
    jax.clear_caches()


def planted(variant, change=lambda _, state: state, reason=None):
    """Return a variant that applies `change(key, state)` after every step, and declares `reason`."""
    correct = VARIANTS[variant]

    def build(oracle, *, num_workers, step_size=0.1, delays=None):
        more = {} if delays is None else {"delays": delays}
        algorithm = correct.build(oracle, num_workers=num_workers, step_size=step_size, **more)

        def step(key, state, data, **_):
            state, info = algorithm.step(key, state, data)
            return change(key, state), info

        return algorithm._replace(step=partial(step, **algorithm.step.keywords), extra_cost=reason)

    return SimpleNamespace(build=build, __name__="planted")


def adds_all_snapshots(_, state):
    return state._replace(params=stacked.add(state.params, stacked.worker_mean(state.snapshots)))


def table_through_a_condition(_, state):
    written = partial(stacked.put_row, state.snapshots, state.num_steps % 2, state.params)
    return state._replace(
        snapshots=lax.cond(state.num_steps % 9 == 0, partial(stacked.scale, 2, state.snapshots), written)
    )


def shuffles_all_workers(key, state):
    return state._replace(read_steps=jax.random.permutation(key, state.read_steps))


def compares_all_pairs(_, state):
    ranks = jnp.sum(state.read_steps[:, None] > state.read_steps[None], axis=1, dtype=jnp.int32)
    return state._replace(read_steps=ranks)


def adds_all_slots(_, state):
    return state._replace(history=stacked.put_row(state.history, 0, stacked.worker_mean(state.history)))


def mixes_by_a_dense_matrix(key, state):
    rows = state.local_params
    matrix = jax.random.permutation(key, jnp.eye(stacked.num_rows(rows), dtype=jnp.float32))
    return state._replace(local_params=jax.tree.map(lambda leaf: jnp.tensordot(matrix, leaf, 1), rows))


@pytest.mark.parametrize(
    ("variant", "change", "message"),
    [
        pytest.param("parameter_server_sgd", adds_all_snapshots, r"^every step .* 1024 workers", marks=pytest.mark.ci),
        ("parameter_server_sgd", table_through_a_condition, r"step moves \d{4} sets of parameters .* 1024 workers"),
        ("parameter_server_sgd", shuffles_all_workers, r"sorts 1024 workers.* 1 compute"),
        ("parameter_server_sgd", compares_all_pairs, r"each of 1024 workers.* 1 compute"),
        ("delayed_sgd", adds_all_slots, r"^every step .* with `delays` up to 256"),
        ("local_sgd", mixes_by_a_dense_matrix, r"^every step .*20\d\d operations .* 1024 workers"),
    ],
)
def test_a_planted_bug_is_described(variant, change, message):
    with pytest.raises(AssertionError, match=message):
        laws.law_cost(Case("", planted(variant, change)))


@pytest.mark.ci
def test_a_table_that_is_copied_for_a_late_reader_is_caught(monkeypatch):
    """If XLA may fuse the gather into the loss, and does not order the write after it, the old table must be kept."""
    assert cost.of_workers(Case("", VARIANTS["parameter_server_sgd"])) == []
    monkeypatch.setattr(_program, "in_place_options", dict)
    monkeypatch.setattr(stacked, "_LARGE_TABLE_BYTES", 2**62)
    jax.clear_caches()
    [fault] = cost.of_workers(Case("", VARIANTS["parameter_server_sgd"]), whens=("always",))
    assert "most in copy" in fault.what


def test_a_condition_that_all_seeds_compute_in_every_step_is_caught(monkeypatch):
    def of_diloco():
        return Case(
            "", VARIANTS["outer_optimizer_sgd"], {"compressor": compressors.top_k(0.05), "error_feedback": True}
        )

    assert cost.of_seeds(of_diloco(), "vmap") == []
    monkeypatch.setattr(_seeds, "plan", lambda *_, **__: _seeds.Plan("vmap", None))
    with pytest.raises(AssertionError, match="4 seeds costs"):
        laws.law_cost(of_diloco())


def test_a_declaration_must_be_needed():
    with pytest.raises(laws.DoesNotApply, match="declared: why"):
        laws.law_cost(Case("", planted("local_sgd", mixes_by_a_dense_matrix, "why")))
    with pytest.raises(AssertionError, match="'to be safe' is declared"):
        laws.law_cost(Case("", planted("local_sgd", reason="to be safe")))


@pytest.mark.ci
def test_the_command_warns_and_checks_the_law_only_if_asked(monkeypatch, capsys):
    def only_cost(name, module, **flags):
        (default, its_laws), *_ = make_plan(name, module, **flags).items()
        return {default: tuple(law for law in its_laws if law is laws.law_cost)}

    make_plan = _plan.make_plan
    monkeypatch.setattr(_plan, "make_plan", only_cost)
    monkeypatch.setattr(algorithms, "variant", lambda _: planted("parameter_server_sgd", adds_all_snapshots))
    monkeypatch.setattr(cost, "faults", cost.of_workers)
    assert Check("./slow.py").execute()[1] == 0
    assert says(capsys.readouterr().out, "Slow … every step")
    found, status = Check("./slow.py", at_scale=True).execute()
    assert status == 1
    [broken] = found["findings"]
    assert "extra_cost=" in broken["reason"]


@pytest.mark.parametrize("kind", ["synchronous", "local", "server", "gossip", "asynchronous"])
def test_each_method_to_start_from_obeys_the_law(kind):
    module = algorithms.variant(f"elastic_jax.laws.examples.{kind}")
    laws.law_cost(Case(kind, module, is_default=True))
