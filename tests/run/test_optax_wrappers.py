"""Each wrapper of optax, inside and around a method of each family, against a loop by hand.

The loops by hand use plain optax on one model at a time. A pair gives their result without a warning, or fails with a
message that names its cause.
"""

import functools
import inspect
import itertools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax._src import dispatch
from trees import assert_close

import elastic_jax as ej

pytestmark = [pytest.mark.usefixtures("as_users_run"), pytest.mark.slow]

N = 4
PERIOD = 4
NUM_CALLS = 18
OVERFLOW = 5
"""The call in which the first row overflows, for the wrappers that skip."""
START = {"bias": np.float32([1, -0.5]), "kernel": np.linspace(-1, 1, 8, dtype="float32").reshape(2, 4)}
SGD = optax.sgd(0.1, momentum=0.5)
TOP_K = ej.compressors.top_k(0.5)
RING = sum(np.roll(np.eye(N), shift, axis=0) for shift in (-1, 0, 1)) / 3
ONLY_KERNEL = {"bias": False, "kernel": True}


def is_even(step):
    return step % 2 == 0


def freezing(inner):
    return {"trained": inner, "frozen": optax.set_to_zero()}, {"bias": "frozen", "kernel": "trained"}


WRAPPERS = {
    "MultiSteps": lambda inner: optax.MultiSteps(inner, 2),
    "MultiSteps that skips": lambda inner: optax.MultiSteps(inner, 2, should_skip_update_fn=optax.skip_not_finite),
    "apply_if_finite": lambda inner: optax.apply_if_finite(inner, 3),
    "apply_if_finite of MultiSteps": lambda inner: optax.apply_if_finite(optax.MultiSteps(inner, 2), 3),
    "conditionally_mask": lambda inner: optax.conditionally_mask(inner, is_even),
    "masked": lambda inner: optax.masked(inner, ONLY_KERNEL),
    "partition": lambda inner: optax.partition(*freezing(inner)),
    "multi_transform": lambda inner: optax.multi_transform(*freezing(inner)),
    "selective_transform": lambda inner: optax.selective_transform(inner, freeze_mask={"bias": True, "kernel": False}),
    "inject_hyperparams": lambda inner: optax.inject_hyperparams(lambda _unused: inner)(1.0),
    "with_extra_args_support": optax.with_extra_args_support,
    "split_real_and_imaginary": optax.contrib.split_real_and_imaginary,
    "chain": lambda inner: optax.chain(optax.clip_by_global_norm(1.0), inner),
    "named_chain": lambda inner: optax.named_chain(("clip", optax.clip_by_global_norm(1.0)), ("inner", inner)),
    "flatten": optax.flatten,
    "conditionally_transform": lambda inner: optax.conditionally_transform(inner, lambda step: step % 4 != 3),
    "schedule_free": lambda inner: optax.contrib.schedule_free(inner, 0.1),
    "mechanize": lambda inner: optax.contrib.mechanize(inner, s_init=0.1),
    "sam": lambda inner: optax.contrib.sam(inner, optax.sgd(0.05)),
    "lookahead": lambda inner: optax.lookahead(inner, 3, 0.5),
}
CHANGED = r"changed outside.*wrapper"
CAUSES_INSIDE = {
    "lookahead": r"LookaheadState.*only gradients",
    "sam": "SAMState.* unexpected keyword argument 'value'",  # it declares extra arguments, but takes none
}
CAUSES_AROUND = {
    **dict.fromkeys(("chain", "named_chain"), r"a chain,.*one model"),
    "flatten": "`optax.flatten`, belongs in `optimizer=`",
    **dict.fromkeys(("conditionally_transform", "schedule_free", "mechanize", "sam", "lookahead"), CHANGED),
}


@pytest.fixture(autouse=True)
def forget_failed_programs():
    """JAX raises the error of a callback again at each later `effects_barrier`, also in other tests."""
    yield
    dispatch.runtime_tokens.clear()


def test_the_table_has_every_wrapper_of_optax():
    functions = {
        name: value
        for name, value in (vars(optax) | vars(optax.contrib)).items()
        if inspect.isfunction(value) or name == "MultiSteps"
    }
    wrappers = {
        name
        for name, function in functions.items()
        if any(
            "GradientTransformation" in str(each.annotation) for each in inspect.signature(function).parameters.values()
        )
    }
    assert {"MultiSteps", "masked", "sam"} <= wrappers
    others = {"lbfgs", "galore", "scale_by_galore", "sophia", "monitor"}  # they take one as a line search or the like
    assert wrappers - others - {"inject_stateful_hyperparams"} <= WRAPPERS.keys()  # a deprecated name


def gradient(params, worker, call, *, overflows=False):
    """Each worker and call has its own optimum."""

    def of_leaf(leaf):
        return leaf - jnp.sin(3.0 * worker + call + jnp.arange(leaf.size).reshape(leaf.shape))

    grads = jax.tree.map(of_leaf, params)
    return grads | {"kernel": grads["kernel"].at[0, 1].add(jnp.where(overflows, jnp.inf, 0))}


def combine(weights, trees):
    return jax.tree.map(lambda *leaves: sum(float(w) * leaf for w, leaf in zip(weights, leaves, strict=True)), *trees)


def mean(trees):
    return combine([1 / len(trees)] * len(trees), trees)


def is_finite(tree):
    return all(np.isfinite(leaf).all() for leaf in jax.tree.leaves(tree))


class ByHand:
    """A method as a loop over workers. `views` maps each active worker to its parameters."""

    def __init__(self, optimizer, start):
        """Start all workers from `start`."""
        self.init, self.update = optimizer.init, jax.jit(optimizer.update)
        self.x = start
        self.local = [start] * N
        self.states = [self.init(start)] * N
        self.num_steps = 0

    def views(self):
        return dict(enumerate(self.local))

    def moved(self, index, grad, params):
        update, self.states[index] = self.update(grad, self.states[index], params)
        return optax.apply_updates(params, update)

    def step(self, grads):
        self.exchange(grads)
        self.num_steps += 1


class ErrorFeedback(ByHand):
    build = functools.partial(ej.presets.ddp, compressor=TOP_K, error_feedback=True)
    memories = None

    def exchange(self, grads):
        if not is_finite(grads):  # the step is skipped as a whole
            return
        unsent = [combine([1, 1], pair) for pair in zip(grads, self.memories, strict=True)] if self.memories else grads
        sent = [ej.compressors.compress(TOP_K, jax.random.key(0), each) for each in unsent]
        self.memories = [combine([1, -1], pair) for pair in zip(unsent, sent, strict=True)]
        self.x = self.moved(0, mean(sent), self.x)
        self.local = [self.x] * N


class Server(ByHand):
    build = functools.partial(ej.algorithms.parameter_server_sgd.build)

    def views(self):
        worker = arrivals()[self.num_steps]
        return {worker: self.local[worker]}

    def exchange(self, grads):
        self.x = self.local[arrivals()[self.num_steps]] = self.moved(0, grads[0], self.x)


class FedAvg(ByHand):
    build = functools.partial(ej.presets.fedavg, period=PERIOD)

    def exchange(self, grads):
        self.local = [self.moved(worker, grads[worker], self.local[worker]) for worker in range(N)]
        self.x = mean(self.local)
        if (self.num_steps + 1) % PERIOD == 0:
            self.local, self.states = [self.x] * N, [self.init(self.x)] * N


class Gossip(ByHand):
    build = functools.partial(ej.algorithms.gossip_sgd.build, mixing=ej.topologies.from_matrix(RING))

    def exchange(self, grads):
        moved = [self.moved(worker, grads[worker], self.local[worker]) for worker in range(N)]
        self.local = [combine(weights, moved) for weights in RING]
        self.x = mean(self.local)


METHODS = {"synchronous": ErrorFeedback, "asynchronous": Server, "local": FedAvg, "decentralized": Gossip}


@functools.cache
def arrivals():
    """Return the order in which workers reach the server, which only the key decides."""
    algorithm = Server.build(ej.oracles.from_loss(lambda x, _: x @ x), num_workers=N)
    workers = {"workers": ej.metrics.metric(lambda moment: moment.info.workers[0], 1)}
    result = ej.run.run(algorithm, jnp.ones(1), np.ones(N), num_steps=NUM_CALLS, key=jax.random.key(0), metrics=workers)
    return result.history["workers"][1].tolist()


def gradients_by_hand(method, call, can_skip):
    return [
        gradient(view, worker, call, overflows=can_skip and call == OVERFLOW and not row)
        for row, (worker, view) in enumerate(method.views().items())
    ]


def inside_by_hand(family, name):
    method = METHODS[family](WRAPPERS[name](SGD), START)
    for call in range(NUM_CALLS):
        method.step(gradients_by_hand(method, call, skips(name)))
    return method.x


def around_by_hand(family, name):
    """Return x after steps on the gradients and leaves that the wrapper lets through."""
    is_masked = name in ("masked", "partition", "multi_transform", "selective_transform")
    method = METHODS[family](SGD, {"kernel": START["kernel"]} if is_masked else START)
    batches = []
    for call in range(0, NUM_CALLS, 2 if name == "conditionally_mask" else 1):
        batches += filter(is_finite, [gradients_by_hand(method, call, skips(name))])
        if len(batches) == (2 if "MultiSteps" in name else 1):
            method.step(mean(batches))
            batches = []
    return method.x


def skips(name):
    return "finite" in name or "skips" in name


def train(tx, outermost, name):
    """Return x after a user's loop with the optimiser `outermost`, which is `tx` or wraps it."""
    is_lookahead = name == "lookahead" and outermost is not tx

    @jax.jit
    def step(params, opt_state, workers, call):
        overflows = (jnp.arange(len(workers)) == 0) & (call == OVERFLOW) & skips(name)
        of_row = jax.vmap(lambda view, worker, overflows: gradient(view, worker, call, overflows=overflows))
        updates, opt_state = outermost.update(
            of_row(params.fast if is_lookahead else params, workers, overflows), opt_state, params
        )
        return optax.apply_updates(params, updates), opt_state

    params = tx.replicate(START)
    params = optax.LookaheadParams.init_synced(params) if is_lookahead else params
    opt_state = outermost.init(params)
    for call in range(NUM_CALLS):
        params, opt_state = jax.block_until_ready(step(params, opt_state, tx.workers(opt_state), call))
    return tx.global_params(opt_state)


@pytest.mark.parametrize(
    ("place", "family", "name"),
    [
        pytest.param(*case, marks=[pytest.mark.ci] * (case[2] in ("apply_if_finite", "MultiSteps")))
        for case in itertools.product(("inside", "around"), METHODS, WRAPPERS)
    ],
)
def test_a_wrapper_gives_the_loop_by_hand_or_names_the_cause(place, family, name):
    def through_as_optax():
        tx = ej.as_optax(METHODS[family].build, num_workers=N, optimizer=WRAPPERS[name](SGD) if is_inside else SGD)
        return train(tx, tx if is_inside else WRAPPERS[name](tx), name)

    is_inside = place == "inside"
    if cause := (CAUSES_INSIDE if is_inside else CAUSES_AROUND).get(name):
        with pytest.raises(Exception, match=cause):
            through_as_optax()
        return
    expected = (inside_by_hand if is_inside else around_by_hand)(family, name)
    actual = through_as_optax()
    assert is_finite(expected)
    assert not np.allclose(expected["kernel"], START["kernel"], atol=1e-3)
    assert_close({leaf: actual[leaf] for leaf in expected}, expected, rtol=1e-4, atol=1e-5)
