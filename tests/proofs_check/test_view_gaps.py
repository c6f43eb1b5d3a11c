"""Which statements apply to a variant is read off its state, never off its name."""

import ast
import pathlib
import re
from typing import NamedTuple

import jax.numpy as jnp
import numpy as np
import pytest

import proofs_check
from elastic_jax import algorithms, base
from elastic_jax._methods import view_gaps
from proofs_check import cases, claims, planted, settings, two_samples
from proofs_check.theory.identities import conserved_mass
from proofs_check.trajectory import Trajectory

pytestmark = pytest.mark.slow


class _State(NamedTuple):
    num_steps: jnp.ndarray
    params: jnp.ndarray
    anchor: jnp.ndarray
    is_alive: jnp.ndarray


def _start(key, params):
    del key
    return _State(jnp.zeros((), jnp.int32), params, params, jnp.ones(2, bool))


def test_reasons_are_fields_of_the_state_that_hold_parameters():
    """Counters, flags and times are no reason; a memory that is switched off is none; an unknown field is its own."""
    algorithm = planted.dropping_sgd(two_samples.oracle, num_workers=2, step_size=0.1)
    assert view_gaps.find_reasons(algorithm) == frozenset()
    assert view_gaps.find_reasons(algorithm._replace(init=_start)) == {"anchor"}
    found = {view_gaps.find_reasons(cases.built(setting)) for setting in settings.every()}
    assert {
        frozenset(),
        frozenset({view_gaps.LATE}),
        frozenset({view_gaps.UNSENT}),
        frozenset({view_gaps.UNMIXED}),
    } <= found


def test_a_variant_with_an_unknown_reason_is_skipped_by_the_identities():
    """Views with a gap that no statement knows are not judged: mass is skipped with the reason."""
    case = next(cases.dropping(("rational",)))
    strange = case._replace(algorithm=case.algorithm._replace(init=_start))
    check = claims.judged(conserved_mass.ID, conserved_mass.CLAIMS, strange)[0]
    assert check.verdict == "skipped"
    assert "anchor" in check.reason


def test_every_mark_is_used_by_some_registered_state():
    """The list holds no word that no variant uses."""
    kinds = [module.State for module in algorithms.variants().values()]
    assert {word for kind in kinds for name in kind._fields for word in base.marks(kind, name)} >= base.REASONS


class _Marked(NamedTuple):
    params: jnp.ndarray
    other: jnp.ndarray
    old: base.Late[jnp.ndarray]


def test_a_mark_says_what_a_field_does_to_views():
    """Where one field is marked, the others are no reason; and what is marked is none while it is empty."""
    algorithm = planted.dropping_sgd(two_samples.oracle, num_workers=2, step_size=0.1)
    late = algorithm._replace(init=lambda _, params: _Marked(params, params, params))
    assert view_gaps.find_reasons(late) == {view_gaps.LATE}
    assert view_gaps.find_reasons(algorithm._replace(init=lambda _, params: _Marked(params, params, ()))) == frozenset()
    assert view_gaps.with_params(late, {"rate": jnp.float32(0), "rows": jnp.zeros((2, 3))}) == {view_gaps.LATE}


ABOUT_METHODS = ("assignments", "stale_gradients")
"""Families of statements each of which is about a method that a paper names, or about two of them."""
LISTS = ("METHODS", "RATES", "_ELASTIC")
"""Names of lists of methods, with their arguments."""


def test_no_statement_asks_for_a_variant_by_name():
    """No string in `proofs_check`, docstrings apart, is the name of a variant, and no module of one is imported.

    Statements that are about a method by its name are excepted, and the methods that a statement lists: they choose
    what they are about, and treat no variant differently. So is what `check` suggests for a recorded job,
    whose name is an answer.
    """
    for path in pathlib.Path(proofs_check.__file__).parent.rglob("*.py"):
        tree = ast.parse(path.read_text())
        lists = [node for node in tree.body if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) in LISTS]
        listed = {id(node) for each in lists for node in ast.walk(each)}
        if path.match("exchanges/methods.py"):
            calls = [node for node in ast.walk(tree) if isinstance(node, ast.Call)]
            listed |= {id(call.args[0]) for call in calls if ast.unparse(call.func) == "NamedMethod"}
        is_named = path.parent.name in ABOUT_METHODS
        for node in ast.walk(tree):
            if isinstance(node, ast.Constant) and not is_named and id(node) not in listed:
                assert node.value not in algorithms.variants(), path
            if isinstance(node, ast.ImportFrom):
                assert not re.match(r"elastic_jax\.algorithms\.", node.module or ""), path


@pytest.fixture(scope="module")
def late_and_unsent():
    """Three workers whose messages arrive in order, 2 steps late, half of each held back: a slow program."""
    random, n, d, steps, delay, step_size = np.random.default_rng(0), 3, 4, 7, 2, 0.1
    memories, stored, generated = np.zeros((n, d)), [random.standard_normal(d)], []
    views, grads, held = [], [], []
    for t in range(steps):
        views.append(np.tile(stored[max(t - delay, 0)], (n, 1)))
        grads.append(np.sin(views[-1]) + random.standard_normal((n, d)))
        held.append(memories)
        unsent = memories - step_size * grads[-1]
        messages = np.where(random.random((n, d)) < 0.5, unsent, 0)
        memories = unsent - messages
        stored.append(stored[-1] + messages.mean(axis=0))
        generated.append(-step_size * grads[-1].mean(axis=0))
    params = stored[0] + np.concatenate([np.zeros((1, d)), np.cumsum(generated, axis=0)])
    zeros, views, grads = np.zeros((1, steps + 1)), np.array(views)[None], np.array(grads)[None]
    return step_size, Trajectory(
        params=params[None],
        views=views,
        grads=grads,
        updates=-step_size * grads,
        weights=np.full((1, steps, n), 1 / n),
        workers=np.broadcast_to(np.arange(n), (1, steps, n)),
        staleness=np.broadcast_to(np.minimum(np.arange(steps), delay)[None, :, None], (1, steps, n)),
        memories=np.array(held)[None],
        local_params=None,
        other_params=None,
        shifts=np.zeros((1, steps, params.shape[1])),
        values=zeros,
        slopes=params[None],
        view_values=np.zeros(views.shape[:3]),
        view_slopes=views,
        is_exact=False,
    )


@pytest.mark.ci
@pytest.mark.parametrize("wrong", [None, "staleness", "memories", "weights"])
def test_mass_is_accounted_for_where_messages_are_late_and_partly_unsent(late_and_unsent, wrong):
    """Applied + pending + memory is what was generated; not so with a memory, an age or a weight that is wrong."""
    step_size, run = late_and_unsent
    if wrong == "staleness":
        run = run._replace(staleness=np.maximum(run.staleness - 1, 0))
    elif wrong is not None:
        run = run._replace(**{wrong: 0.9 * getattr(run, wrong)})
    with claims.as_numpy():
        found = conserved_mass.messages(claims.Run(lambda name: jnp.asarray(getattr(run, name)[0])))
    moves = -step_size * np.einsum("tk,tkd->td", run.weights[0], run.grads[0])
    generated = run.params[0, 0] + np.cumsum(moves, axis=0) - moves
    difference = np.abs(generated[:, None] - found).max()
    assert difference < 1e-14 if wrong is None else difference > 1e-3


def test_how_many_gradients_a_step_takes_is_read_off_its_shapes():
    """One gradient a step, or as many as workers: told before anything runs."""
    algorithm = planted.dropping_sgd(two_samples.oracle, num_workers=2, step_size=0.1)
    assert cases.takes_all(algorithm)
    assert not cases.takes_one(algorithm)
