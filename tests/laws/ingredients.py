"""Things that users combine with variants: all optimisers of the installed optax, number formats, trees and keys."""

import inspect

import jax.numpy as jnp
import optax
import optax.contrib
from flax import linen as nn, nnx


def schedule(count):
    """Return a rate that falls from 0.5 to 0.05 after three steps."""
    return jnp.where(count < 3, 0.5, 0.05)


SGD = optax.sgd(0.1)
ARGUMENTS = {
    "learning_rate": 0.1,
    **dict.fromkeys(("inner", "opt", "optimizer", "base_optimizer", "fast_optimizer", "tx"), SGD),
    "adv_optimizer": optax.sgd(0.01),
    "inner_factory": optax.sgd,
    **dict.fromkeys(("mask", "freeze_mask"), lambda params: {name: name == "b" for name in params}),
    "transforms": {"first": SGD, "second": optax.adam(0.1)},
    "param_labels": {"w": "first", "b": "second"},
    "should_transform_fn": lambda step, **_: step % 2 == 0,
    "every_k_schedule": 2,
    "max_consecutive_errors": 3,
    "sync_period": 2,
    "slow_step_size": 0.5,
    **dict.fromkeys(("max_delta", "max_norm", "threshold", "clipping", "l2_norm_clip"), 1.0),
    **dict.fromkeys(("decay", "eta", "gamma", "noise_multiplier", "step_size"), 0.5),
    **dict.fromkeys(("seed", "key"), 1),
    "step_size_fn": schedule,
    **dict.fromkeys(("max_backtracking_steps", "max_linesearch_steps"), 3),
    "measure_name": "norm",
    "measure": lambda updates, *_, **__: optax.global_norm(updates),
    "measures": {"norm": lambda updates, *_, **__: optax.global_norm(updates)},
    "f": lambda updates, *_: updates,
}
"""Values for the required arguments of optax's functions, by name."""
UNANNOTATED = ("dog", "dowg", "scale_by_factored_rms", "monitor")
"""Functions of optax that return an optimiser but are not annotated."""


def _made_by(function):
    """Call a function with the values in `ARGUMENTS`."""
    parameters = inspect.signature(function).parameters.values()
    needed = [
        each
        for each in parameters
        if each.name == "key" or (each.default is each.empty and each.kind is not each.VAR_KEYWORD)
    ]
    if any(each.kind is each.VAR_POSITIONAL for each in needed):
        return optax.chain(optax.clip(1.0), SGD) if function is optax.chain else optax.named_chain(("a", SGD))
    made = function(**{each.name: ARGUMENTS[each.name] for each in needed})
    return made if hasattr(made, "init") else made(learning_rate=schedule)  # a factory, from `inject_hyperparams`


def of_optax():
    """Return {name: optimiser} for every function of optax that creates one."""
    found = {}
    for module in (optax, optax.contrib):
        for name, function in vars(module).items():
            if name.startswith("_") or not inspect.isfunction(function):
                continue
            returned = str(inspect.signature(function).return_annotation)
            if "GradientTransformation" in returned or name in UNANNOTATED:
                found[name] = _made_by(function)
    return found


def of_wrappers():
    """Return {name: optimiser}, where a wrapper of optax contains an optimiser with a schedule."""
    falling = optax.sgd(schedule)
    return {
        "bare": falling,
        "masked": optax.masked(falling, {"w": True, "b": True}),
        "multi_transform": optax.multi_transform({"first": falling, "second": falling}, ARGUMENTS["param_labels"]),
        "chain": optax.chain(optax.clip_by_global_norm(1e6), falling),
        "named_chain": optax.named_chain(("only", falling)),
        "apply_if_finite": optax.apply_if_finite(falling, max_consecutive_errors=3),
        "inject_hyperparams": optax.inject_hyperparams(optax.sgd)(learning_rate=schedule),
        "flatten": optax.flatten(falling),
        "MultiSteps": optax.MultiSteps(falling, every_k_schedule=1).gradient_transformation(),
        "MultiSteps in a mask": optax.masked(
            optax.MultiSteps(falling, every_k_schedule=1).gradient_transformation(), {"w": True, "b": True}
        ),
    }


def of_formats():
    """Return {name: parameters} with half precision and with mixed dtypes."""
    wide, half = jnp.linspace(1.0, 2.0, 6, dtype=jnp.float32).reshape(3, 2), jnp.ones(3, jnp.bfloat16)
    return {
        "bfloat16": {"w": wide.astype(jnp.bfloat16), "b": half},
        "float16": {"w": wide.astype(jnp.float16), "b": half.astype(jnp.float16)},
        "float32 norms and bfloat16 matrices": {"w": wide.astype(jnp.bfloat16), "b": half.astype(jnp.float32)},
    }


def of_trees():
    """Return {name: parameters} with structures that occur in networks."""
    one = jnp.ones(3, jnp.float32)
    return {
        "an empty leaf": {"w": one, "none": jnp.zeros((0, 4), jnp.float32)},
        "scalars": {"w": one, "scale": jnp.float32(2.0)},
        "one array twice": {"first": one, "second": one},
        "names with slashes and dots": {"layer/0": one, "layer.0": one + 1, "layer": {"0": one + 2}, "": one + 3},
        "None as a leaf": {"w": one, "bias": None},
        "tuples and lists": (one, [one + 1, (one + 2,)]),
        "Partitioned": {"w": nn.Partitioned(one, names=("features",))},
        "nnx.Param": nnx.state(nnx.Linear(2, 3, param_dtype=jnp.float32, rngs=nnx.Rngs(0)), nnx.Param),
        "200 leaves": {f"layer_{number}": jnp.full(2, number / 100, jnp.float32) for number in range(200)},
    }
