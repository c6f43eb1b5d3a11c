"""The cases on which the laws are checked.

A case is a variant with its defaults, with one of its parts, or at its SGD limit. The
names of the parameters of `build` select the values to try, and so do their roles in
`INVARIANTS`. Which laws apply does not depend on names.
"""

from __future__ import annotations

import dataclasses
import functools
import inspect
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import jax
import networkx
import numpy as np
import optax

from elastic_jax import (
    barriers,
    base,
    clocks,
    compensations,
    compressors,
    crashes,
    deadlines,
    delays,
    drops,
    members,
    mixings,
    periods,
    reads,
    schedules,
    shares,
    topologies,
)
from elastic_jax._core import arguments, hints
from elastic_jax._methods import declarations, roles
from elastic_jax._methods.declared_invariants import DeclaredInvariants
from elastic_jax.laws import settings
from elastic_jax.laws.settings import NUM_WORKERS


def _lenient(optimizer: optax.GradientTransformation) -> optax.GradientTransformation:
    """Allow dtype promotion in `optimizer`, whose arithmetic mixes ints and floats."""

    def update(*arguments: Any) -> Any:
        with jax.numpy_dtype_promotion("standard"):
            return optimizer.update(*arguments)

    return optax.GradientTransformation(optimizer.init, update)


def shrinking(count: Any) -> Any:
    """Return 0.5 / (1 + t), a step size schedule."""
    return settings.STEP_SIZE / (1.0 + count.astype(float))


DECAY = 0.5
"""The momentum β of `MOMENTUM`."""
MOMENTUM = optax.sgd(settings.STEP_SIZE, momentum=DECAY)
SCHEDULE = optax.sgd(shrinking)
ADAMW = _lenient(optax.adamw(optax.cosine_decay_schedule(0.1, 100), weight_decay=0.1))

PARTS: Mapping[str, Mapping[str, Any]] = {
    "compressor": {
        "top_k": compressors.top_k(0.5),
        "random_k": compressors.random_k(0.5),
        "scaled_sign of the model": compressors.scaled_sign(scope="model"),
    },
    "delays": {
        "constant(3)": delays.constant(3),
        "heavy_tailed": delays.heavy_tailed(1.0, max_delay=3),
        "trace": delays.trace([[0, 1, 2, 3], [3, 0, 1, 2], [2, 2, 0, 1]]),
        "alternating": delays.alternating(2),
        "largest_late": delays.largest_late(2),
    },
    "leaf_delays": {"2": 2, "by path": lambda path: 3 if path == "weight" else 0},
    "num_stages": {"2": 2},
    "prediction": {"1": 1.0},
    "compensation": {"fixed": compensations.fixed(0.1), "adaptive": compensations.adaptive()},
    "reads": {
        "ages": reads.ages(3),
        "masks": reads.masks(3, 0.5),
        "largest": reads.largest(2, 0.5),
        "oldest": reads.oldest(3),
    },
    "crashes": {"random": crashes.random(2, rate=0.15), "worst": crashes.worst(1, at=3)},
    "members": {"random": members.random(4, 2)},
    "drops": {"random": drops.random(0.3), "alternating": drops.alternating()},
    "barrier": {
        "own_norm_squared": barriers.own_norm_squared(0.5),
        "largest_last": barriers.number(0.5, order="largest_last"),
        "missing_norm": barriers.missing_norm(0.5),
        "own_norm_sum": barriers.own_norm_sum(0.4, order="random"),
    },
    "deadline": {"after": deadlines.after(0.3)},
    "max_missing": {"2": 2},
    "clock": {
        "constant": clocks.constant(0.5),
        "speeds": clocks.per_worker(clocks.gamma(2.0), (1.0, 2.0, 1.0, 5.0)),
    },
    "num_awaited": {"3": 3},
    "waiting": {"k_sync": "k_sync", "k_batch_async": "k_batch_async"},
    "schedule": {"random": schedules.random(NUM_WORKERS, num_awaited=2)},
    "batch_size": {"5": 5},
    "staleness_compensation": {"0.01": 0.01},
    "period": {"1": 1, "3": 3, "each its own": (1, 2, 4, 2), "post_local": periods.post_local(3, start=4)},
    "first_exchange": {"1": 1, "6": 6},
    "mixing": {
        "around_ring": mixings.around_ring,
        "one_peer_exponential": mixings.one_peer_exponential,
        "pairs": mixings.pairs(topologies.complete(NUM_WORKERS)),
    },
    "topology": {"ring": topologies.ring, "star": topologies.star},
    "local_steps": {"1": 1, "3": 3, "each its own": (1, 2, 3, 2)},
    "distribution": {"geometric": "geometric"},
    "mode": {"non_blocking": "non_blocking", "lagged": "lagged"},
    "quantizer": {"identity": compressors.identity(), "lattice": compressors.lattice(16)},
    "shares": {
        "directed_ring": shares.directed_ring,
        "random_peers": shares.random_peers,
        "from_networkx": shares.from_networkx(networkx.DiGraph([(0, 1), (1, 2), (2, 3), (3, 0), (0, 2), (0, 3)])),
    },
    "delay": {"1": 1, "2": 2},
    "num_pushes": {"2": 2},
    "consensus_step_size": {"0.3": 0.3},
    "num_sampled": {"2": 2},
    "worker_weights": {"1, 2, 3, 4": (1.0, 2.0, 3.0, 4.0)},
    "opt_states_at_averaging": {"averaged": "averaged", "reset": "reset"},
    "opt_states_at_joining": {"reset": "reset"},
    "outer_optimizer": {"plain": optax.sgd(1.0)},
    "server_optimizer": {"momentum": optax.sgd(1.0, momentum=0.5)},
    "proximal": {"0.5": 0.5},
    "warmup_steps": {"3": 3},
    "group_size": {"2": 2},
    "num_fragments": {"2": 2},
    "fragments": {"by rows": {"bias": 1, "weight": np.array([1, 0])}},
    "fraction": {"0.5": 0.5},
    "overlap": {"2": 2},
    "merge": {"0.5": 0.5, "1": 1.0},
    "anchor_decay": {"0.5": 0.5},
    "num_auxiliary": {"1": 1},
    "optimizer": {"momentum": optax.sgd(0.1, momentum=0.9), "adam": _lenient(optax.adam(0.1))},
    "step_size": {"schedule": shrinking},
}
"""The values to try, as {parameter of `build`: {label: value}}."""

OF_OPTIMIZER_STATES = frozenset(
    {"opt_states_at_averaging", "opt_states_at_joining", "members", "num_sampled", "proximal"}
)
"""The keys of `PARTS` whose values change what happens to optimiser states."""


@dataclasses.dataclass(frozen=True, eq=False)
class Case:
    """A variant with one choice of arguments for its `build`.

    A case is equal only to itself, so that its run can be cached.
    """

    name: str
    module: Any
    """The module with `build`, `State` and `SGD_LIMIT`.

    It can be a module from the registry, or a module with a planted bug.
    """
    arguments: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    is_default: bool = False

    @property
    def declarations(self) -> declarations.Declarations:
        """The declarations of the module."""
        return declarations.read(self.module)

    @property
    def num_workers(self) -> int:
        """Number of workers n."""
        return self.arguments.get("num_workers", NUM_WORKERS)

    @property
    def is_plain(self) -> bool:
        """True for plain SGD with the constant step size of the laws."""
        return not {"optimizer", "step_size"} & self.arguments.keys()

    @property
    def is_by_layers(self) -> bool:
        """True if the module declares that gradients enter by layers, and not all of them."""
        return self.declarations.by_layers is not None

    @property
    def loses_mass(self) -> bool:
        """True if updates are partly lost.

        The cause is either a compressor without error feedback, declared by
        `invariants.compressed_updates`, or uncorrected missing layers, declared by
        `BY_LAYERS`.
        """
        if (is_corrected := self.declarations.by_layers) is not None:
            return not base.hyper_parameters(self.build())[is_corrected]
        compressor = self.invariants.lossy_compressor()
        return compressor is not None and compressors.residual_fraction(compressor, settings.params()) != 0

    @functools.cached_property
    def state_shapes(self) -> Any:
        """The shapes of the state, for the parameters of the laws."""
        return jax.eval_shape(self.build().init, jax.random.key(0), settings.params())

    @functools.cached_property
    def invariants(self) -> DeclaredInvariants:
        """The variant's invariants, with the values of their arguments.

        The values come from this case, from what `build` binds, and from the other
        defaults of `build`.
        """
        algorithm = self.build()
        parameters = inspect.signature(self.module.build).parameters.values()
        defaults = {each.name: each.default for each in parameters if each.default is not each.empty}
        values = defaults | base.hyper_parameters(algorithm) | dict(self.arguments)
        return DeclaredInvariants(algorithm, values)

    @property
    def message_compressors(self) -> list[compressors.Compressor]:
        """The compressors among the arguments, or the identity if there are none.

        The compressors that this case sets come first.
        """
        given, bound = (
            roles.parts(each, compressors.Compressor) for each in (self.arguments, self.invariants.arguments)
        )
        return [*given, *bound] or [compressors.identity()]

    def has_mark(self, kind: Any) -> bool:
        """Return whether a field of the state has this mark."""
        state: Any = getattr(self.module, "State", None)
        return any(base.mark(kind) in base.marks(state, name) for name in getattr(state, "_fields", ()))

    @property
    def adaptive_fields(self) -> tuple[str, ...]:
        """The fields of `Info` that depend on the gradients, as declared by the module."""
        return self.declarations.adaptive_fields(self.arguments)

    @property
    def is_adaptive(self) -> bool:
        """True if a part declares that its schedule depends on the samples."""
        return any(getattr(part, "is_adaptive", False) for part in base.hyper_parameters(self.build()).values())

    def build(self, oracle: Callable[..., Any] = settings.oracle, **more: Any) -> base.Algorithm:
        """Build the algorithm; `more` overrides the arguments of the case."""
        build_arguments = {"num_workers": NUM_WORKERS, **self.arguments, **more}
        if self.is_plain:
            build_arguments.setdefault("step_size", settings.STEP_SIZE)
        elif "own_optimizers" in inspect.signature(self.module.build).parameters:
            build_arguments.setdefault("own_optimizers", True)
        with warnings.catch_warnings(action="ignore", category=arguments.ObjectiveWarning):
            return self.module.build(oracle, **build_arguments)

    def refusal(self) -> str | None:
        """Return why `build` rejects this case's optional arguments, or else None.

        Raises:
            TypeError: if `build` does not take `num_workers` or `step_size`, or does
                not return an algorithm.
        """
        accepted = inspect.signature(self.module.build).parameters
        takes_kwargs = any(parameter.kind is parameter.VAR_KEYWORD for parameter in accepted.values())
        for name in ("num_workers", "step_size"):
            if name not in accepted and not takes_kwargs:
                raise TypeError(
                    f"`build({', '.join(accepted)})` of {self.name} has no argument {name!r}; it must be "
                    "`build(oracle, *, num_workers, step_size, ...)`"
                )

        try:
            algorithm: Any = self.build()
        except (TypeError, ValueError, AssertionError, NotImplementedError) as error:
            return None if self.is_default else f"`build` does not take the value: {error}"
        if not callable(getattr(algorithm, "step", None)):
            raise TypeError(f"`build` of {self.name} returns {algorithm!r}; it must return what `base.bind` makes")
        return None


def of_module(name: str, module: Any) -> Iterator[Case]:
    """Yield the cases of a variant.

    The cases are its defaults, each value in `PARTS` for one of its arguments, and each
    of its flags inverted. A period, a compressor or a limit that an invariant names is
    varied whatever it is called.
    """
    accepted = inspect.signature(module.build).parameters
    named = {
        parameter: role
        for entry in declarations.read(module).valid_invariants
        for role, parameter in getattr(entry, "arguments", {}).items()
        if parameter in accepted and parameter not in PARTS
    }
    kinds = {parameter: parameter for parameter in PARTS if parameter in accepted}
    kinds |= {parameter: role for parameter, role in named.items() if role in ("period", "compressor")}
    feedback = next((flag for flag in accepted if named.get(flag, flag) == "error_feedback"), None)

    yield Case(name, module, is_default=True)
    for parameter, kind in kinds.items():
        for label, value in PARTS[kind].items():
            if not _suits(value, module.build, parameter):
                continue
            yield Case(f"{name}({parameter}={label})", module, {parameter: value})
            if kind == "compressor" and feedback:
                yield Case(f"{name}({parameter}={label}, {feedback}=True)", module, {parameter: value, feedback: True})

    for parameter, declared in accepted.items():
        if isinstance(declared.default, bool) and parameter not in (feedback, "own_optimizers"):
            yield Case(f"{name}({parameter}={not declared.default})", module, {parameter: not declared.default})
        elif named.get(parameter) == "limit" and "drops" in accepted and hints.accepts(module.build, parameter, int):
            losing = {parameter: 2, "drops": PARTS["drops"]["random"]}  # without drops, no limit is ever reached
            yield Case(f"{name}({parameter}=2, drops=random)", module, losing)
    if "rho" in accepted and _declares(module, "negative_grads"):  # which holds only without second moments
        yield Case(f"{name}(rho=0)", module, {"rho": 0.0})


def _suits(value: Any, build: Callable[..., Any], parameter: str) -> bool:
    """Return whether a value of `PARTS` is meant for this parameter of `build`."""
    accepted = inspect.signature(build).parameters
    takes = functools.partial(hints.accepts, build, parameter)
    if getattr(value, "is_paired", False) and "fifo" not in accepted:
        return False  # delays between pairs of workers
    if type(value) is tuple and not takes(Sequence):
        return False  # one number per worker
    if isinstance(value, periods.Period) and not takes(periods.Period):
        return False  # a period that changes
    if hasattr(value, "_fields") and isinstance(accepted[parameter].default, str | float):
        return False  # the name means something else here than a part
    return value is not shrinking or takes(Callable)


def at_its_limit(name: str, module: Any) -> list[Case]:
    """Return a list with the case at the synchronous SGD limit; empty if there is none."""
    limit = declarations.read(module).sgd_limit
    return [] if limit is None else [Case(f"{name} at its limit", module, dict(limit))]


def at_its_limit_with_states(name: str, module: Any) -> list[Case]:
    """Return the cases at the limit with momentum and with a schedule.

    The list is empty unless the variant has a limit, and declares its optimiser states.
    Options that could reset or average these states are set to keep them.
    """
    limit = declarations.read(module).sgd_limit
    if limit is None or not _declares(module, "optimizer_states"):
        return []
    accepted = inspect.signature(module.build).parameters
    kept = dict.fromkeys(accepted.keys() & {"opt_states_at_averaging", "opt_states_at_joining"}, "kept")
    optimizers: dict[str, dict[str, Any]] = {"momentum": {"optimizer": MOMENTUM}, "a schedule": {"optimizer": SCHEDULE}}
    if "optimizer" not in accepted:
        takes_schedule = "step_size" in accepted and _suits(shrinking, module.build, "step_size")
        optimizers = {"a schedule": {"step_size": shrinking}} if takes_schedule else {}
    return [
        Case(f"{name} at its limit with {label}", module, {**limit, **kept, **optimizer})
        for label, optimizer in optimizers.items()
    ]


def with_weight_decay(name: str, module: Any) -> list[Case]:
    """Return the cases of a variant that declares its optimiser states, with AdamW.

    AdamW reads the parameters, and its state has moments and a schedule. So it is also
    given to each option that changes these states, which plain SGD leaves untested.
    """
    if not _declares(module, "optimizer_states") or "optimizer" not in inspect.signature(module.build).parameters:
        return []
    return [
        Case(f"{case.name} with AdamW", module, {**case.arguments, "optimizer": ADAMW})
        for case in of_module(name, module)
        if case.is_default or case.arguments.keys() & OF_OPTIMIZER_STATES
    ]


def _declares(module: Any, kind: str) -> bool:
    return any(getattr(entry, "kind", None) == kind for entry in declarations.read(module).valid_invariants)
