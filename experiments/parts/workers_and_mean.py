"""Evaluate the workers and their mean on the same samples.

Workers compute gradients at their own parameters, but the theory is about x, the mean of all rows. The difference
between the two losses is the cost of the workers' disagreement.
"""

from functools import partial

import jax
import jax.numpy as jnp
from jax import Array

from elastic_jax import base, metrics, stacked


def losses(problem: base.Problem, every: int) -> metrics.Metric:
    """Return a metric for the mean loss at the workers' parameters and at x, both on this step's samples: float[2]."""
    return metrics.metric(partial(_losses, problem=problem), every)


def grad_norms_sq(problem: base.Problem, every: int) -> metrics.Metric:
    """Return a metric for (1/n) Σ_i ‖∇f(x^i)‖² and ‖∇f(x)‖² on all training data: float[2].

    All workers must be active.
    """
    return metrics.metric(partial(_grad_norms_sq, problem=problem), every)


def losses_at(params: base.Params, moment: metrics.Moment, problem: base.Problem) -> Array:
    """Return the losses of `params` on the samples of each worker in this step: float[k]."""
    assert moment.key is not None
    workers = moment.info.workers
    keys = stacked.worker_keys(base.split_key(moment.key).samples, workers)
    return problem.oracle(keys, stacked.broadcast(params, workers.shape[0]), moment.data, workers)[0]


def _losses(moment: metrics.Moment, *, problem: base.Problem) -> Array:
    return jnp.stack([jnp.mean(moment.info.losses), jnp.mean(losses_at(moment.params, moment, problem))])


def _grad_norms_sq(moment: metrics.Moment, *, problem: base.Problem) -> Array:
    def norm_sq(params: base.Params) -> Array:
        return stacked.norm_sq(jax.grad(problem.objective)(params, moment.data))

    return jnp.stack([jnp.mean(jax.vmap(norm_sq)(moment.info.views)), norm_sq(moment.params)])
