"""Presets for the methods of `torch.distributed`.

PyTorch counts steps from 0, and averages after its step 0.
"""

# ruff: noqa: D417  (the arguments that are passed on are documented by the variants)

from __future__ import annotations

from typing import Any

import optax

from elastic_jax import compressors
from elastic_jax._core import arguments
from elastic_jax.algorithms.local import hierarchical_sgd, local_sgd
from elastic_jax.algorithms.synchronous import data_parallel_sgd
from elastic_jax.base import Algorithm, Oracle
from elastic_jax.presets._preset import calls


@calls(data_parallel_sgd)
def ddp(
    oracle: Oracle,
    *,
    compressor: compressors.Compressor | None = None,
    error_feedback: bool | None = None,
    warmup_steps: int | None = None,
    **more: Any,
) -> Algorithm:
    """DDP: workers average their gradients, and one optimiser takes the step.

    This is ordinary data-parallel training. See `data_parallel_sgd.build` for the other
    arguments.

    Source: Li et al., PyTorch Distributed, VLDB 2020, arXiv 2006.15704 (second hand).
    Equals: PyTorch 2.13, `DistributedDataParallel`, also with `fp16_compress_hook` or
    `powerSGD_hook`.

    Keyword Args:
        compressor: the communication hook that compresses the gradients, e.g.
            `compressors.float16()` or `compressors.power_sgd(2)`. Default no
            compression.
        error_feedback: whether workers keep what the compressor drops and send it
            later, like PyTorch's `use_error_feedback`. Default True for PowerSGD, and
            False for other compressors.
        warmup_steps: the number of initial steps, >= 0, without compression, like
            PyTorch's `start_powerSGD_iter`. Default 1000 for PowerSGD, and 0 otherwise.

    Example:
        >>> import jax, optax
        >>> from elastic_jax import presets, problems, run
        >>> problem = problems.problem("quadratic").build(num_workers=4)
        >>> algorithm = presets.ddp(problem.oracle, num_workers=4, optimizer=optax.adamw(0.01))
        >>> start = problem.init(jax.random.key(0))
        >>> result = run.run(algorithm, start, problem.data, num_steps=100, key=jax.random.key(1))
        >>> print(problem.objective(result.params, problem.data) < problem.objective(start, problem.data))
        True
    """
    all_reduce = compressors.check(compressor).all_reduce
    is_power_sgd = all_reduce is not None and all_reduce.has_factors
    if error_feedback is None:
        error_feedback = is_power_sgd
    if warmup_steps is None:
        warmup_steps = 1000 if is_power_sgd else 0
    return data_parallel_sgd.build(
        oracle, compressor=compressor, error_feedback=error_feedback, warmup_steps=warmup_steps, **more
    )


@calls(local_sgd, sets=("first_exchange", "group_size"))
def periodic_averaging(oracle: Oracle, *, period: int = 4, warmup_steps: int = 0, **more: Any) -> Algorithm:
    """Periodic model averaging: workers take local steps and average every H steps.

    The parameters are averaged after steps w + 1, w + 1 + H, ....

    Source: Stich, Local SGD Converges Fast and Communicates Little, ICLR 2019,
    arXiv 1805.09767 (recalled).
    Equals: PyTorch 2.13, `PeriodicModelAverager`, called after every step of a model
    without DDP.

    Keyword Args:
        period: the number of steps H >= 1 between averagings.
        warmup_steps: the number of initial steps w >= 0 in which nothing is sent.
    """
    return local_sgd.build(oracle, period=period, first_exchange=_check_warmup(warmup_steps) + 1, **more)


@calls(local_sgd, sets=("first_exchange",))
def post_local_sgd(
    oracle: Oracle, *, period: int = 4, warmup_steps: int = 0, group_size: int = 1, **more: Any
) -> Algorithm:
    """Post-local SGD: w steps of DDP, followed by local SGD.

    The parameters are averaged after steps w + 1, w + 1 + H, ....

    Source: Lin, Stich, Patel, Jaggi, Don't Use Large Mini-Batches, Use Local SGD, ICLR
    2020, arXiv 1808.07217 (second hand).
    Equals: PyTorch 2.13, `PostLocalSGDOptimizer` with `post_localSGD_hook`.

    Keyword Args:
        period: the number of steps H >= 1 between averagings.
        warmup_steps: the number of DDP steps w >= 0. It stands for both the averager's
            `warmup_steps` and the hook's `start_localSGD_iter`.
        group_size: the size of the hook's `subgroup`, a divisor of n. Gradients are
            still averaged within each subgroup after the warm-up. A size of 1
            corresponds to `post_local_gradient_allreduce=False`.
    """
    first = _check_warmup(warmup_steps) + 1
    return local_sgd.build(
        oracle, period=period, warmup_steps=warmup_steps, first_exchange=first, group_size=group_size, **more
    )


@calls(
    hierarchical_sgd,
    sets=("num_groups", "first_exchange", "first_group_exchange", "group_optimizer", "outer_optimizer", "merge"),
)
def hierarchical_averaging(
    oracle: Oracle,
    *,
    num_workers: int,
    period: int = 2,
    global_period: int = 8,
    group_size: int = 2,
    warmup_steps: int = 0,
    **more: Any,
) -> Algorithm:
    """Hierarchical model averaging: groups average often, and all workers less often.

    Each group averages after steps 1, 1 + h, ..., and all workers average after steps
    1, 1 + H, ....

    Source: Wang et al., hierarchical SGD, 2020, arXiv 2010.12998 (second hand).
    Equals: PyTorch 2.13, `HierarchicalModelAverager({h: group_size, H: n})`, for a
    model without DDP.

    Keyword Args:
        period: the number of steps h >= 1 between averagings within a group.
        global_period: the number of steps H between averagings of all workers, a
            multiple of h.
        group_size: the number of workers in a group, a divisor of n. The workers of a
            group have consecutive indices.
        warmup_steps: the number of initial steps, >= 0, whose averagings are skipped.
    """
    h = arguments.positive_integer("period", period)
    w = _check_warmup(warmup_steps)
    H = arguments.integer("global_period", global_period, low=h)
    n = arguments.worker_count(num_workers)
    if H % h:
        raise ValueError(f"global_period = {H} must be a multiple of period = {h}")
    if n % arguments.integer("group_size", group_size, low=1, high=n):
        raise ValueError(f"group_size = {group_size} must be a divisor of num_workers = {n}")
    return hierarchical_sgd.build(
        oracle,
        num_workers=n,
        num_groups=n // group_size,
        period=h,
        global_period=H // h,
        outer_optimizer=optax.sgd(1.0),
        # the warm-up is rounded up to whole periods, since PyTorch counts them from step 0
        first_exchange=w + -w % H + 1,
        first_group_exchange=w + -w % h + 1,
        **more,
    )


def _check_warmup(warmup_steps: int) -> int:
    return arguments.integer("warmup_steps", warmup_steps, low=0, high=2**30)
