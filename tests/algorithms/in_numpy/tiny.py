"""A tiny problem, and the comparison of a variant with its equations on it.

Four workers have different noisy quadratics. The library's parameters are a bias and a matrix; the equations have them
in one vector. Delays, drops and compute times are recorded tables, which both sides read. Other random choices are
drawn again from the step's key. Graphs and masks are taken from the parts, which have their own tests.
"""

import functools
import inspect

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from elastic_jax import algorithms, base, clocks, compressors, drops, links, members, metrics, periods, stacked
from elastic_jax._engine.xla import jit_fast_compile
from elastic_jax._methods import declarations
from elastic_jax.laws.quick_keys import quick_key
from elastic_jax.routes import _following, _route

N, D, T = 4, 11, 24
ALL = np.arange(N)
LEAF_OF_ENTRY = np.repeat([0, 1], [2, 9])
BITS = 64 * D
KEY = quick_key(5)

_random = np.random.default_rng(0)
START = _random.normal(size=D)
CURVATURES = _random.uniform(0.5, 1.5, (N, D))
TARGETS = 0.3 * _random.normal(size=(N, 2, D))
"""Two examples of each worker."""
TIMES = _random.integers(256, 1024, (N, 200)) / 1024 * (1 + ALL[:, None])
"""Seconds for each gradient of a worker. Their sums are exact in float32."""
IS_DELIVERED = (_random.random((T, N, N)) < 0.6) | np.eye(N, dtype=bool)
IS_PRESENT = (_random.random((T, N)) < 0.7) | (np.arange(T)[:, None] % N == ALL)

CLOCK = clocks.recorded(TIMES)
LINK, ROUND_TRIP = links.link(1 / 8, 16.0 * BITS), 3 / 8
DROPS = drops.trace(IS_DELIVERED)
MEMBERS = members.trace(IS_PRESENT)
POST_LOCAL = periods.post_local(3, start=4)
HALF, HALF_BITS = compressors.random_k(0.5), 6 * 64 + 2 * 32
WEIGHTS = (1.0, 2.0, 3.0, 5.0)


def decaying(t):
    return 0.2 / (1 + t.astype(float) / 8)


ADAMW = optax.adamw(decaying, b1=0.5, b2=0.75, eps=0.5, weight_decay=0.1)
"""With so large an ε, updates also show the scale of the gradients."""


def as_tree(rows):
    return rows[..., :2], rows[..., 2:].reshape(*rows.shape[:-1], 3, 3)


def as_vectors(tree, xp=np):
    bias, matrix = tree
    return xp.concatenate([bias, matrix.reshape(*bias.shape[:-1], 9)], axis=-1)


@jax.jit
def oracle(keys, views, data, workers):
    residuals = as_vectors(views, jnp) - data.examples.mean(axis=1)[workers]
    slopes = jnp.asarray(CURVATURES)[workers] * residuals
    return jnp.sum(slopes * residuals, axis=1) / 2, as_tree(slopes + _noise(keys)[:, None])


def _noise(keys):
    return jax.random.key_data(keys)[..., 0].astype(float) / 2**32 - 0.5


@functools.cache
def _draws():
    """Return for each step its keys, the noise of sample keys 0, 1, ..., and each worker's mask of `HALF`."""

    @jit_fast_compile
    def of_step(t):
        keys = base.split_key(base.step_key(KEY, t))
        fold_in = jax.vmap(jax.random.fold_in, (None, 0))
        return keys, _noise(fold_in(keys.samples, np.arange(40))), jax.vmap(mask_of_half)(fold_in(keys.messages, ALL))

    return [(keys, np.asarray(noise), np.asarray(masks)) for keys, noise, masks in map(of_step, range(T))]


@jax.jit
def mask_of_half(key):
    return as_vectors(compressors.compress(HALF, key, as_tree(jnp.ones(D))), jnp)


def copies(x=START, number=N):
    return np.tile(x, (number, 1))


def shares(weights):
    return np.asarray(weights) / np.sum(weights)


def is_due(num_steps, period, first_exchange=None):
    """Return whether an exchange follows so many steps."""
    if period is POST_LOCAL:
        return num_steps <= 4 or num_steps in range(4, 1000, 3)
    return num_steps in range(first_exchange or period, 1000, period)


def message_bits(compressor):
    return HALF_BITS if compressor else BITS


class Optimizer:
    """SGD with a step size or schedule, `ADAMW`, or DiLoCo's "nesterov"; with a state for each worker."""

    def __init__(self, rule):
        self.rule = rule
        self.moments = np.zeros((N, 2, D))
        self.counts = np.zeros((N, 1))
        self.schedule_steps = np.zeros((N, 1))

    def __call__(self, grads, params, who=ALL):
        """Return the updates of the workers `who`. A server counts as worker 0."""
        t = self.schedule_steps[who].copy()
        self.schedule_steps[who] += 1
        self.counts[who] += 1
        if self.rule == "nesterov":
            self.moments[who, 0] = 0.9 * self.moments[who, 0] + grads
            return -0.7 * (grads + 0.9 * self.moments[who, 0])
        if self.rule is not ADAMW:
            return -(self.rule(t) if callable(self.rule) else self.rule) * grads
        self.moments[who, 0] = 0.5 * self.moments[who, 0] + 0.5 * grads
        self.moments[who, 1] = 0.75 * self.moments[who, 1] + 0.25 * grads**2
        mean = self.moments[who, 0] / (1 - 0.5 ** self.counts[who])
        square = self.moments[who, 1] / (1 - 0.75 ** self.counts[who])
        return -decaying(t) * (mean / (np.sqrt(square) + 0.5) + 0.1 * params)

    def reset(self, who):
        """Forget the moments; schedules continue."""
        self.moments[who] = self.counts[who] = 0


class Run:
    """What equations work with: steps, gradients, the optimiser, and the workers' jobs on `CLOCK`."""

    def __init__(self, rule, link):
        self.optimizer = Optimizer(rule)
        self.round_trip = ROUND_TRIP if link else 0.0
        self.now = 0.0
        self.ends = np.full(N, np.inf)
        self.num_jobs = np.zeros(N, int)

    def __iter__(self):
        for t, draws in enumerate(_draws()):
            self.t = t
            self.keys, self.noise, self.masks = draws
            self.slots = []
            yield t

    def alpha(self, t, follows_schedule):
        """Return the α of a correction: for `ADAMW`, its first update for a gradient of 1, 1/(1 + ε) of its rate."""
        return decaying(np.asarray(t)) / 1.5 if self.optimizer.rule is ADAMW and follows_schedule else self.step_size(t)

    def step_size(self, t):
        """Return α_t; 1 for another optimiser, with which corrections are in parameter units."""
        rule = self.optimizer.rule
        return 1.0 if rule is ADAMW else rule(np.int32(t)) if callable(rule) else rule

    def grad(self, view, worker, *, repeat=0, example=None):
        """Return a gradient, which fills the next slot of the step's `Info`. Worker -1 leaves that slot idle."""
        residual = view - (TARGETS[worker].mean(0) if example is None else TARGETS[worker, example])
        grad = (worker >= 0) * (CURVATURES[worker] * residual + self.noise[worker + N * repeat])
        self.slots.append((worker, view.copy(), grad, (worker >= 0) * CURVATURES[worker] @ residual**2 / 2))
        return grad

    def grads(self, views, workers=ALL):
        """A worker that occurs again has another sample."""
        return np.array([self.grad(views[k], i, repeat=list(workers[:k]).count(i)) for k, i in enumerate(workers)])

    def updates(self, views, workers=ALL):
        """Return what each worker's own optimiser makes of its gradient; 0 for worker -1."""
        is_active = workers >= 0
        updates = np.zeros_like(views)
        updates[is_active] = self.optimizer(self.grads(views, workers)[is_active], views[is_active], workers[is_active])
        return updates

    def compress(self, compressor, rows, workers=ALL):
        return rows * self.masks[workers] if compressor else rows

    def begin(self, workers, *, round_trips=1, lengths=(1,) * N):
        """Let workers start a job of `lengths` gradients, in place of any that they have."""
        for i in np.atleast_1d(workers):
            seconds = TIMES[i, self.num_jobs[i] * lengths[i] :][: lengths[i]].sum()
            self.ends[i] = self.now + seconds + round_trips * self.round_trip
            self.num_jobs[i] += 1

    def finish(self):
        """Wait for the next worker to finish, and return it."""
        worker = np.argmin(self.ends)
        self.now = self.ends[worker]
        self.ends[worker] = np.inf
        return worker


def compare(*cases):
    """Turn the equations `test_VARIANT(run, **arguments)` into a test of that variant with each case of its arguments.

    For each step, they yield x_{t+1} and {field of `Info`: value}. Fields that they leave out are as in synchronous
    SGD. `step_size`, `optimizer`, `link` and `clock` go to `Run`; a variant that takes a clock gets `CLOCK`.
    """

    def decorate(equations):
        def test(arguments):
            _check(algorithms.variant(equations.__name__.removeprefix("test_")).build, equations, arguments)

        test.cases = cases
        return pytest.mark.parametrize("arguments", cases, ids=_label)(test)

    return decorate


def _label(case):
    labels = (f"{name}={value}" if isinstance(value, str | int | float) else name for name, value in case.items())
    return ",".join(labels) or "defaults"


def _check(build, equations, arguments):
    taken = inspect.signature(build).parameters
    implied = {name: value for name, value in {"clock": CLOCK, "own_optimizers": True}.items() if name in taken}
    algorithm = build(oracle, num_workers=N, **implied | arguments)
    route = declarations.route_of(algorithm)
    is_followed = isinstance(route, _route.Route) and "optimizer" in arguments  # these cases have most options
    xs, infos, of_route = _run_library(algorithm, route if is_followed else None)

    own = {name: value for name, value in arguments.items() if name not in ("step_size", "optimizer", "link", "clock")}
    run = Run(arguments.get("optimizer") or arguments.get("step_size", 0.1), arguments.get("link"))
    x, seconds = START, 0.0
    for t, (new_x, fields) in zip(range(T), equations(run, **own), strict=True):
        found = {name: values[t] for name, values in infos.items()}
        found |= {"x": xs[t], "move": found["weights"] @ found["updates"] + found["shift"]}
        expected = _usual_info(run, x) | {"elapsed": run.now - seconds, "x": new_x, "move": new_x - x} | fields
        for name, value in expected.items():
            is_close = np.all(abs(found[name] - value) < 1e-10)
            assert is_close, f"{name} in step {t} is {found[name]}, but the equations give {value}"
        x, seconds = new_x.copy(), run.now
    if of_route:
        _check_route(*of_route, np.linalg.norm(infos["views"] - np.vstack([START, xs[:-1]])[:, None], axis=2))


def _check_route(pairs, bounds, distances):
    """The route predicts the new state, and bounds the distances, at least once within a factor of 4."""
    for name, pair in pairs.items():
        for found, predicted in zip(*map(jax.tree.leaves, pair), strict=True):
            assert np.allclose(found.T, predicted.T, rtol=0, atol=1e-10), f"the route has another {name}"
    assert np.all(bounds.T + 1e-10 >= distances.T)
    assert not bounds.any() or np.any(4 * distances.T > bounds.T + 1e-10)


def _usual_info(run, x):
    workers, views, grads, losses = map(np.array, zip(*run.slots, strict=True))
    info = {"workers": workers, "views": np.where(workers[:, None] < 0, x, views), "grads": grads, "losses": losses}
    info["num_steps"] = run.t + 1
    if isinstance(run.optimizer.rule, float):
        info["updates"] = -run.optimizer.rule * grads
    return info | {"weights": 1 / len(workers), "bits_sent": BITS, "staleness": 0, "num_failures": 0}


def _run_library(algorithm, route):
    """Return x_1, ..., x_T, {field of `Info`: its values}, and the results of `_follow_route` if there is a route."""
    data = base.Shards(TARGETS, np.full(N, 2, np.int32))

    def advance(carry, t):
        state, x, accounts = carry
        key, of_route = base.step_key(KEY, t), None
        new_state, info = algorithm.step(key, state, data)
        new_x = algorithm.global_params(new_state)
        if route:
            moment = metrics.Moment(t, x, new_x, info, state, new_state, data, key)
            accounts, of_route = _follow_route(route, algorithm, moment, accounts)
        return (new_state, new_x, accounts), (new_x, info._asdict() | {"num_steps": new_state.num_steps}, of_route)

    def all_steps(x):
        start = algorithm.init(KEY, x), x, route and _following.open_accounts(route, algorithm, x)
        return jax.lax.scan(advance, start, np.arange(T, dtype=np.int32))[1]

    xs, infos, of_route = jax.device_get(jit_fast_compile(all_steps)(as_tree(START)))
    infos = {name: as_vectors(each) if type(each) is tuple else each for name, each in infos.items()}
    return as_vectors(xs), infos, of_route


def _follow_route(route, algorithm, moment, accounts):
    """Return the new accounts; and {field: (its new value, that of the route)} with the route's bounds."""
    flow = _following.follow(route, _following.arguments_of(algorithm), moment)
    fields = moment.new_state._asdict() | moment.info._asdict()
    pairs = {name: (fields[name], value) for name, value in {**flow.params, **flow.schedule, **flow.info}.items()}
    pairs |= {name: (stacked.take_rows(fields[name], rows), value) for name, (rows, value) in flow.rows.items()}
    if flow.views is not None:
        pairs["views"] = moment.info.views, flow.views
    bounds, accounts = _following.settle(flow, accounts)
    return accounts, (pairs, bounds)
