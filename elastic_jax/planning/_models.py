"""The shapes of a model."""

from __future__ import annotations

import jax

from elastic_jax import problems, stacked
from elastic_jax._core import arguments, registry
from elastic_jax.base import Params


def shapes_of(model: str) -> Params:
    """Return the shapes of a model's parameters, without computing the parameters.

    Args:
        model: the name of a problem of the library, such as "resnet", or of your own
            module, such as "./my_model.py" or "my_package.my_model". Your module needs
            a function `init(key) -> params`.
    """
    if "." in model:
        init = arguments.function(f"init of {model}", getattr(registry.from_user(model), "init", None), "of a key")
    else:
        init = problems.problem(model).build(num_workers=1).init
    return jax.eval_shape(init, jax.random.key(0))


def count_parameters(model: str) -> int:
    """Return the number of parameters of a model, given as for `shapes_of`."""
    return stacked.num_elements(shapes_of(model))
