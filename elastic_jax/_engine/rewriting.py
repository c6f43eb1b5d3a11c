"""Replace single operations of a function by other forms with the same results.

All other equations stay as they are, also in `jit`, `scan`, `while`, `cond`,
`checkpoint`, `custom_jvp`, `custom_vjp` and `shard_map`. So control flow,
rematerialisation, effects and custom derivative rules are unchanged.
"""

from collections.abc import Callable, Mapping
from typing import Any

import jax
import jax.numpy as jnp

from elastic_jax._engine import switch
from elastic_jax._engine.jax_internals import ClosedJaxpr, Jaxpr, JaxprEqn, eval_jaxpr
from elastic_jax._engine.jaxprs import equations, jaxprs_in_params

Rules = Mapping[str, Callable[[JaxprEqn], Callable[..., Any] | None]]
"""{primitive: rule}. A rule returns a function of the equation's operands, or None to keep it."""


def call(rules: Rules, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Return `function(*args, **kwargs)`, computed with the forms of `rules`.

    The function is traced one more time, so it must be pure, as under `jax.jit`.
    """
    closed, shapes = jax.make_jaxpr(function, return_shape=True)(*args, **kwargs)
    if not _is_affected(rules, closed.jaxpr) or not switch.is_available("fast convolutions"):
        return function(*args, **kwargs)
    # jnp.asarray keeps the weak type of a Python scalar, with which the jaxpr was traced
    inputs = [jnp.asarray(leaf) for leaf in jax.tree.leaves((args, kwargs))]
    outputs = eval_jaxpr(_rewrite(rules, closed.jaxpr), closed.consts, *inputs)
    return jax.tree.unflatten(jax.tree.structure(shapes), outputs)


def _is_affected(rules: Rules, jaxpr: Jaxpr) -> bool:
    return any(rule(equation) for equation in equations(jaxpr) if (rule := rules.get(equation.primitive.name)))


def _rewrite(rules: Rules, value: Any) -> Any:
    """Rewrite a jaxpr, or a parameter of an equation. Other values are returned unchanged."""
    if isinstance(value, Jaxpr):  # must come first: JAX 0.11 and later have one class for both kinds
        return value.replace(eqns=[_rewrite_equation(rules, equation) for equation in value.eqns])
    if isinstance(value, ClosedJaxpr):
        return value.replace(jaxpr=_rewrite(rules, value.jaxpr))
    if isinstance(value, tuple):  # the branches of cond; named, the four functions of custom_linear_solve
        parts = tuple(_rewrite(rules, part) for part in value)
        return type(value)(*parts) if hasattr(value, "_fields") else parts
    return value


def _rewrite_equation(rules: Rules, equation: JaxprEqn) -> JaxprEqn:
    if rule := rules.get(equation.primitive.name):
        # A sharding of the result refers to the old form, so such an equation is kept.
        # Gradients inside a shard_map have one that shards nothing.
        sharding = equation.params.get("out_sharding")
        is_sharded = sharding is not None and any(axes is not None for axes in sharding.spec)
        form = None if is_sharded else rule(equation)
        return equation if form is None else _as_call(equation, form)
    if not any(_is_affected(rules, inner) for inner in jaxprs_in_params(equation.params)):
        return equation
    if equation.primitive.name == "shard_map":
        return _as_call(equation, _rewrite_shard_map(rules, **equation.params))
    return equation.replace(params={name: _rewrite(rules, value) for name, value in equation.params.items()})


def _as_call(equation: JaxprEqn, function: Callable[..., Any]) -> JaxprEqn:
    """Replace an equation by a call of the jitted `function`.

    The call is again a single equation, and XLA inlines it.
    """
    avals = [atom.aval for atom in equation.invars]
    (called,) = jax.make_jaxpr(jax.jit(function))(*avals).eqns
    return equation.replace(primitive=called.primitive, params=called.params)


def _rewrite_shard_map(
    rules: Rules,
    *,
    jaxpr: Jaxpr,
    mesh: Any,
    in_specs: Any,
    out_specs: Any,
    newly_manual_axes: Any,
    check_vma: bool,
    **_: Any,
) -> Callable[..., Any]:
    # Inside a shard_map the type of an array names the mesh axes along which it varies, but only while the shard_map is
    # traced. So its jaxpr has to be rewritten during tracing.
    return jax.shard_map(
        lambda *shards: tuple(eval_jaxpr(_rewrite(rules, jaxpr), (), *shards)),
        mesh=mesh,
        in_specs=in_specs,
        out_specs=out_specs,
        axis_names=newly_manual_axes,
        check_vma=check_vma,
    )
