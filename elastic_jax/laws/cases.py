"""The cases on which the laws are checked.

A case is a variant with its defaults, with one of its parts, or at its SGD limit. The
names of the parameters of `build` select the values to try. Which laws apply does not
depend on names.
"""

from __future__ import annotations

import dataclasses
import functools
import inspect
import warnings
from collections.abc import Callable, Iterator, Mapping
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
from elastic_jax._core import arguments
from elastic_jax._methods import roles, view_gaps
from elastic_jax._methods.declarations import Declarations
from elastic_jax.laws import settings
from elastic_jax.laws.settings import NUM_WORKERS


def _lenient(optimizer: optax.GradientTransformation) -> optax.GradientTransformation:
    """Allow dtype promotion in `optimizer`, whose arithmetic mixes ints and floats."""

    def update(*arguments: Any) -> Any:
        with jax.numpy_dtype_promotion("standard"):
            return optimizer.update(*arguments)

    return optax.GradientTransformation(optimizer.init, update)


def _shrinking(count: Any) -> Any:
    """Return 0.5 / (1 + t), a step size schedule."""
    return 0.5 / (1.0 + count.astype(float))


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
    "step_size": {"schedule": _shrinking},
}
"""The values to try, as {parameter of `build`: {label: value}}."""


SCHEDULED = ("workers", "staleness", "elapsed", "weights", "bits_sent")
"""The fields of `Info` that describe the schedule."""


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
        return hasattr(self.module, "BY_LAYERS")

    @property
    def loses_mass(self) -> bool:
        """True if updates are partly lost.

        The cause is either a compressor without error feedback, declared by
        `invariants.compressed_updates`, or uncorrected missing layers, declared by
        `BY_LAYERS`.
        """
        if self.is_by_layers:
            return not base.hyper_parameters(self.build())[self.module.BY_LAYERS]
        compressor = self.declarations.lossy_compressor()
        return compressor is not None and compressors.residual_fraction(compressor, settings.params()) != 0

    @functools.cached_property
    def state_shapes(self) -> Any:
        """The shapes of the state, for the parameters of the laws."""
        return jax.eval_shape(self.build().init, jax.random.key(0), settings.params())

    @functools.cached_property
    def declarations(self) -> Declarations:
        """The variant's invariants, with the values of their arguments.

        The values come from this case, from what `build` binds, and from the other
        defaults of `build`.
        """
        algorithm = self.build()
        parameters = inspect.signature(self.module.build).parameters.values()
        defaults = {each.name: each.default for each in parameters if each.default is not each.empty}
        values = defaults | base.hyper_parameters(algorithm) | dict(self.arguments)
        return Declarations(algorithm, self.state_shapes, view_gaps.with_params(algorithm, settings.params()), values)

    @property
    def message_compressors(self) -> list[compressors.Compressor]:
        """The compressors among the arguments, or the identity if there are none.

        The compressors that this case sets come first.
        """
        given, bound = (
            roles.parts(each, compressors.Compressor) for each in (self.arguments, self.declarations.arguments)
        )
        return [*given, *bound] or [compressors.identity()]

    def has_mark(self, kind: Any) -> bool:
        """Return whether a field of the state has this mark."""
        state: Any = getattr(self.module, "State", None)
        return any(base.mark(kind) in base.marks(state, name) for name in getattr(state, "_fields", ()))

    @property
    def adaptive_fields(self) -> tuple[str, ...]:
        """The fields of `Info` that depend on the gradients, as declared by the module."""
        declared = getattr(self.module, "ADAPTIVE", ())
        if isinstance(declared, Mapping):
            declared = [name for name, cause in declared.items() if self.arguments.get(cause) is not None]
        names = (declared,) if isinstance(declared, str) else tuple(declared)
        return tuple(arguments.one_of("ADAPTIVE", name, SCHEDULED) for name in names)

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
        except (TypeError, ValueError) as error:
            return None if self.is_default else f"`build` does not take the value: {error}"
        if not callable(getattr(algorithm, "step", None)):
            raise TypeError(f"`build` of {self.name} returns {algorithm!r}; it must return what `base.bind` makes")
        return None


def of_module(name: str, module: Any) -> Iterator[Case]:
    """Yield the cases of a variant.

    The cases are its defaults, each value in `PARTS` for one of its arguments, and each
    of its flags inverted.
    """
    accepted = inspect.signature(module.build).parameters
    yield Case(name, module, is_default=True)
    for parameter, values in PARTS.items():
        if parameter not in accepted:
            continue
        annotation = str(accepted[parameter].annotation)
        for label, value in values.items():
            if getattr(value, "is_paired", False) and "fifo" not in accepted:
                continue  # delays between pairs of workers are for variants with channels
            if type(value) is tuple and "Sequence" not in annotation:
                continue  # one number per worker is for variants that take sequences
            if isinstance(value, periods.Period) and "Period" not in annotation:
                continue  # a period that changes is for variants that take one
            if hasattr(value, "_fields") and isinstance(accepted[parameter].default, str | float):
                continue  # the name means something else here than a part
            if parameter == "step_size" and "StepSize" not in annotation and "Callable" not in annotation:
                continue  # a schedule is for variants that take functions
            yield Case(f"{name}({parameter}={label})", module, {parameter: value})
            if parameter == "compressor" and "error_feedback" in accepted:
                yield Case(
                    f"{name}({parameter}={label}, error_feedback=True)",
                    module,
                    {parameter: value, "error_feedback": True},
                )

    for parameter, declared in accepted.items():
        if isinstance(declared.default, bool) and parameter not in ("error_feedback", "own_optimizers"):
            yield Case(f"{name}({parameter}={not declared.default})", module, {parameter: not declared.default})


def at_its_limit(name: str, module: Any) -> list[Case]:
    """Return a list with the case at the synchronous SGD limit; empty if there is none."""
    limit = getattr(module, "SGD_LIMIT", None)
    return [] if limit is None else [Case(f"{name} at its limit", module, dict(limit))]
