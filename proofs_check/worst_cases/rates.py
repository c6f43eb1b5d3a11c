"""The library's convergence rates, as statements to attack in order to measure how tight each one is.

For each rate, `RATES` lists a claim of `proofs_check.theory`, a method to which it
applies, and the constants of the functions. The step sizes are the largest that the
claim allows. Bounds that use a variant's guaranteed B compute it from the run's own M².
"""

import functools
from collections.abc import Callable, Mapping
from functools import partial
from types import SimpleNamespace
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

import proofs_check
from elastic_jax import algorithms, clocks, compressors, delays, topologies
from elastic_jax.base import Constants
from proofs_check import claims
from proofs_check.cases import Case
from proofs_check.claims import Array, Side, norms_sq
from proofs_check.own import evaluation, runs
from proofs_check.own.functions import DIM
from proofs_check.own.statements import Method, Statement
from proofs_check.theory.cooperative_rates import heterogeneous_sharp, instances, linear_speedup, network, network_error
from proofs_check.theory.rates.nonconvex import mean_slope_sq


class AttackedRate(NamedTuple):
    """A claim of the theory, with the setting in which it is attacked."""

    id: str
    """The id of its statement."""
    form: int | str
    """Its index in CLAIMS, or its name if `left` and `right` are given."""
    variant: str
    given: Mapping[str, Any]
    constants: Constants
    num_workers: int = 2
    num_steps: int | None = None
    left: Side | None = None
    """The left side as a function of a `runs.FunctionRun`, for statements that are checked in another way.

    If it is None, the sides of the claim are used. The same holds for `right`.
    """
    right: Side | None = None
    averages_schedules: bool = False
    known: Mapping[str, float] = {}
    """Values that the claim reads and the arguments do not declare as numbers, such as the largest delay."""

    def __hash__(self) -> int:
        """Hash the name, so that the statement of a rate can be cached."""
        return hash((self.id, self.form))


class Named(claims.Run):
    """A run that also has the names that the theory's claims read, beyond those of user-defined statements."""

    def __init__(self, run: runs.FunctionRun, declared: Callable[[str], Any]) -> None:
        """`declared(name)` returns a value that the arguments of the method declare, or None."""

        def read(name: str) -> Any:
            value = declared(name)
            if value is not None and name == "constant":  # B for M = 1, and B is proportional to M
                return value * jnp.sqrt(jnp.max(norms_sq(run.grads)))
            return getattr(run, name) if value is None else value

        super().__init__(read)

    distances_sq = runs.FunctionRun.distances_sq


@functools.cache  # what is found out about a method, such as its number of gradients, is kept with its statement
def statement(rate: AttackedRate) -> Statement:
    """Return a rate as a `Statement` with a single method."""
    method = Method(f"{rate.variant}, n = {rate.num_workers}", algorithms.variant(rate.variant), rate.given)
    left = rate.left
    right = rate.right
    name = str(rate.form)
    if isinstance(rate.form, int):
        claim = proofs_check.statement(rate.id).CLAIMS[rate.form]
        name = claim.name if isinstance(claim.name, str) else f"form {rate.form + 1}"
        left, right = (partial(_named_side, side, method, rate) for side in (claim.left, claim.right))
    assert left is not None
    assert right is not None
    return Statement(
        name=f"{rate.id}, {name}",
        claim=name,
        text="",
        code="",
        constants=rate.constants,
        methods={method.name: method},
        left=left,
        right=right,
        num_steps=rate.num_steps,
        num_workers=rate.num_workers,
        averages_schedules=rate.averages_schedules,
        dimension=DIM,
    )


def form(rate: AttackedRate) -> str:
    """Return the name of a rate's form, as the proof reports show it when all gradients arrive."""
    if isinstance(rate.form, str):
        return rate.form
    name = proofs_check.statement(rate.id).CLAIMS[rate.form].name
    if isinstance(name, str):
        return name
    attacked = statement(rate)
    [method] = attacked.methods.values()
    is_single = evaluation.paths_of(attacked, method).coins_per_step == 1
    return str(name(SimpleNamespace(is_single=is_single, trajectory=SimpleNamespace(weights=np.ones(1)))))


def _named_side(side: Side, method: Method, rate: AttackedRate, run: runs.FunctionRun) -> Any:
    return side(Named(run, partial(_declared_value, method, rate)))


def _declared_value(method: Method, rate: AttackedRate, name: str) -> Any:
    """Return a value that the arguments of a method declare, such as the contraction of its mixing, or None."""
    if name in rate.known:
        return rate.known[name]
    if name not in claims.NAMES or name in _FUNCTION_CLASS_NAMES:
        return None
    constants = rate.constants._replace(grad_second_moment=1.0, grad_variance=rate.constants.grad_variance or 0.0)
    algorithm = method.build(_no_oracle, rate.num_workers)
    if name == "constant":
        bound = algorithm.consistency_bound(constants, jnp.zeros(DIM))
        return None if bound is None or method.step_size is None else float(bound) ** 0.5 / method.step_size
    with jax.ensure_compile_time_eval():
        return claims.NAMES[name](Case("", algorithm, None, constants, method.step_size))  # type: ignore[arg-type]


def _no_oracle(*_: Any) -> Any:
    raise AssertionError("only what the algorithm declares is read")


_FUNCTION_CLASS_NAMES = frozenset(
    ("variance", "second_moment", "L", "c", "optimum", "lowest", "step_size", "num_workers", "heterogeneity")
)
"""Names that the run of a user-defined statement gets from its class of functions."""

# The sides of statements that the library checks on exact means or on whole states.


def last_value(run: runs.FunctionRun) -> Array:
    """Return f(x_T) - f*."""
    return run.values[-1]


def contracted_value(run: runs.FunctionRun) -> Array:
    """Return E + (1 - α c)^T (f(x_0) - f* - E), E = α L σ²/(2 c K), for K = n."""
    a = run.step_size
    c = run.c
    floor = a * run.L * run.variance / (2 * c * run.num_workers)
    return floor + (1 - a * c) ** run.num_steps * (run.values[0] - floor)


def mean_square(run: runs.FunctionRun) -> Array:
    """Return 2 (f(x_0) - f*)/(α T) + α L σ²/K, for K = n."""
    a = run.step_size
    return 2 * run.values[0] / (a * run.num_steps) + a * run.L * run.variance / run.num_workers


def spread(run: runs.FunctionRun) -> Array:
    """Return Γ_t = Σ_i ‖x_t^i - x_t‖² for every t."""
    return ((run.local_params - run.params[:-1, None]) ** 2).sum((1, 2))


def spread_bound(run: runs.FunctionRun, *, square: float, linear: float) -> Array:
    """Return (`square` r²/λ₂² + `linear` r/λ₂) n (α H M)² for a complete graph, where r = n - 1 and λ₂ = n."""
    n = run.num_workers
    ratio = (n - 1) / n
    moved = run.step_size * run.given["local_steps"]
    return (square * ratio**2 + linear * ratio) * n * moved**2 * run.second_moment


closed_spread = partial(spread_bound, square=16, linear=4)
spread_of_paper = partial(spread_bound, square=80, linear=40)


def swarm(run: runs.FunctionRun) -> Array:
    """Return n (f(x_0) - f*)/(α T) + α² M² L² (32 r²/λ₂² + 8 r/λ₂ + 2) + 2 α L M²/n, for H = 1 and a complete graph."""
    ratio = (run.num_workers - 1) / run.num_workers
    return fallen(run) + run.step_size**2 * run.second_moment * run.L**2 * (32 * ratio**2 + 8 * ratio + 2)


def swarm_measured(run: runs.FunctionRun) -> Array:
    """Return the bound of `swarm` with (2 L²/n) (1/T) Σ_t Γ_t + 2 α² M² L² as the middle term."""
    drift = 2 * run.step_size**2 * run.second_moment * run.L**2
    return fallen(run) + 2 * run.L**2 / run.num_workers * spread(run).mean() + drift


def fallen(run: runs.FunctionRun) -> Array:
    """Return n (f(x_0) - f*)/(α T) + 2 α L M²/n."""
    a = run.step_size
    n = run.num_workers
    return n * run.values[0] / (a * run.num_steps) + 2 * a * run.L * run.second_moment / n


# Where each rate is attacked.

_NONCONVEX, _CONVEX, _STRONG = (
    Constants(smoothness=1.0, strong_convexity=c, heterogeneity=0.0) for c in (None, 0.0, 0.1)
)
_BOUNDED = _NONCONVEX._replace(grad_second_moment=1.0)
_ONLY_BOUNDED = Constants(grad_second_moment=1.0)
_HETEROGENEOUS, _HETEROGENEOUS_CONVEX = (constants._replace(heterogeneity=1.0) for constants in (_NONCONVEX, _CONVEX))


_WELL_CONDITIONED = _STRONG._replace(strong_convexity=0.9, grad_variance=1.0)
"""With exact gradients, the distance to x* would vanish long before the prescribed horizon."""


def _prescribed_step_size(num_steps: int, num_gradients: int = 1) -> float:
    """Return α = 2 log(T m)/(c T) for c = 0.9."""
    return float(2 * np.log(num_steps * num_gradients) / (0.9 * num_steps))


def _rates_for_claims(
    id: str, variant: str, arguments: Mapping[str, Any], *forms: tuple[int, float, Constants]
) -> list[AttackedRate]:
    """Return a rate for each (index in CLAIMS, α, class of functions)."""
    return [
        AttackedRate(id, form, variant, {**arguments, "step_size": step_size}, constants)
        for form, step_size, constants in forms
    ]


def _configure_step_size(variant: str, arguments: Mapping[str, Any], step_size: Side) -> tuple[str, dict[str, Any]]:
    """Return a variant that mixes two workers, and its arguments with the α of a theorem for L = 1."""
    algorithm = algorithms.variant(variant).build(_no_oracle, num_workers=2, **arguments)
    return variant, {**arguments, "step_size": float(step_size(network.declared(algorithm, 1.0)))}


_SINGLE = {"clock": clocks.constant()}
_LATE = {"delays": delays.constant(1)}
_MEMORY = {"compressor": compressors.top_k(0.25), "error_feedback": True}
_SYNC = {"num_awaited": 2, "step_size": 0.5}
_PAIRS = {"topology": topologies.complete(4), "local_steps": 1, "step_size": 0.1}
_ELASTIC = _configure_step_size("elastic_averaging_sgd", {"period": 2}, network_error.largest_step_size)
_swarm_rate = partial(AttackedRate, num_workers=4, averages_schedules=True)

RATES = (
    *_rates_for_claims("EC:T2.1", "parameter_server_sgd", _SINGLE, (0, 1.0, _NONCONVEX), (1, 1 / 6, _NONCONVEX)),
    *_rates_for_claims("EC:T2.2", "delayed_sgd", _LATE, (0, 1.0, _NONCONVEX), (1, 1 / 8, _NONCONVEX)),
    *_rates_for_claims(
        "EC:T2.3", "parameter_server_sgd", _SINGLE, (0, 0.25, _STRONG), (1, 0.25, _CONVEX), (2, 0.1 / 3, _STRONG)
    ),
    *_rates_for_claims("EC:T2.4", "delayed_sgd", _LATE, (0, 0.25, _STRONG), (1, 0.25, _CONVEX), (2, 0.1 / 8, _STRONG)),
    *_rates_for_claims(
        "EC:X7",
        "delayed_sgd",
        _LATE,
        (0, 1.0, _NONCONVEX),
        (1, 1 / 8, _NONCONVEX),
        (2, 0.25, _STRONG),
        (3, 0.1 / 8, _STRONG),
        (4, 0.25, _CONVEX),
    ),
    # the shortest horizons for which the prescribed step sizes are within their limits
    *(
        AttackedRate("EC:T2.1", form, "parameter_server_sgd", {**_SINGLE, "step_size": 1 / 6}, _NONCONVEX, num_steps=36)
        for form in (2, 3)
    ),
    *(
        AttackedRate("EC:T2.2", form, "delayed_sgd", {**_LATE, "step_size": 1 / 8}, _NONCONVEX, num_steps=128)
        for form in (2, 3)
    ),
    AttackedRate(
        "EC:T2.3",
        4,
        "parameter_server_sgd",
        {**_SINGLE, "step_size": _prescribed_step_size(24)},
        _WELL_CONDITIONED,
        num_steps=24,
    ),
    AttackedRate(
        "EC:T2.4",
        4,
        "delayed_sgd",
        {**_LATE, "step_size": _prescribed_step_size(106, 2)},
        _WELL_CONDITIONED,
        num_steps=106,
    ),
    AttackedRate("EC:E1'", 0, "parameter_server_sgd", {**_SINGLE, "step_size": 0.5}, _NONCONVEX, known={"oldest": 1}),
    AttackedRate("EC:E1'", 1, "asynchronous_sgd", {**_LATE, "step_size": 0.5}, _NONCONVEX, known={"most_missing": 1}),
    AttackedRate(
        "EC:E1'", 2, "synchronous_sgd", {**_MEMORY, "step_size": 0.1}, _NONCONVEX, known={"fraction_lost": 0.75}
    ),
    *_rates_for_claims("CO:T1", "local_sgd", {"period": 2}, (1, 1.0, _NONCONVEX)),
    *_rates_for_claims(
        "CO:T2", "local_sgd", {"period": 2}, (1, 0.5, _NONCONVEX), (2, 0.2, _NONCONVEX), (3, 0.5, _NONCONVEX)
    ),
    *_rates_for_claims("CO:T3", "local_sgd", {"period": 2}, (2, 0.2, _HETEROGENEOUS), (3, 0.1, _HETEROGENEOUS)),
    *_rates_for_claims(
        "CO:T5",
        "local_sgd",
        {"period": 2},
        (2, 0.25, _STRONG),
        (3, 0.25, _STRONG),
        (4, 0.25, _CONVEX),
        (5, 0.25, _CONVEX),
    ),
    *_rates_for_claims(
        "CO:T6", "local_sgd", {"period": 2}, (1, 0.125, _HETEROGENEOUS_CONVEX), (2, 0.125, _HETEROGENEOUS_CONVEX)
    ),
    *(
        AttackedRate(
            "CO:T7",
            form,
            *_configure_step_size(variant, arguments, heterogeneous_sharp.largest_step_size),
            _HETEROGENEOUS,
            num_steps=6,
        )
        for form in (1, 2)
        for variant, arguments in (
            ("local_sgd", {"period": 3}),
            ("gossip_sgd", {"period": 3, "mixing": partial(instances.lazy, share=0.25)}),
            ("cooperative_sgd", instances.ANCHORED["H = 3, lazy and an anchor"]),
        )
    ),
    *(
        # both forms are the same without noise
        AttackedRate("CO:T8", form, *_ELASTIC, _NONCONVEX._replace(grad_variance=1.0), num_steps=4)
        for form in (1, 2)
    ),
    *(
        AttackedRate(
            "CO:T9",
            0,
            *_configure_step_size(variant, arguments, partial(linear_speedup.step_size, num_steps=80)),
            _NONCONVEX,
            num_steps=80,
        )
        for variant, arguments in (
            ("local_sgd", {"period": 2}),
            ("gossip_sgd", {"period": 1, "mixing": instances.lazy}),
        )
    ),
    AttackedRate("SG:T1", "K-sync", "k_sync_sgd", _SYNC, _STRONG, left=last_value, right=contracted_value),
    AttackedRate("SG:T2", "K-sync", "k_sync_sgd", _SYNC, _NONCONVEX, left=mean_slope_sq, right=mean_square),
    _swarm_rate("SW:E1", "closed form", "swarm_sgd", _PAIRS, _ONLY_BOUNDED, left=spread, right=closed_spread),
    _swarm_rate("SW:E1", "of the paper", "swarm_sgd", _PAIRS, _ONLY_BOUNDED, left=spread, right=spread_of_paper),
    _swarm_rate("SW:T1", "closed form", "swarm_sgd", _PAIRS, _BOUNDED, num_steps=16, left=mean_slope_sq, right=swarm),
    _swarm_rate(
        "SW:T1", "Γ measured", "swarm_sgd", _PAIRS, _BOUNDED, num_steps=16, left=mean_slope_sq, right=swarm_measured
    ),
)
"""The rates. Each has exact gradients unless its constants include a `grad_variance`."""
