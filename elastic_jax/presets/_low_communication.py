"""Presets for methods that train large models over slow links."""

# ruff: noqa: D417  (the arguments that are passed on are documented by the variants)

from __future__ import annotations

from typing import Any

import optax

from elastic_jax import base, compressors
from elastic_jax._core import arguments
from elastic_jax._methods import cuts
from elastic_jax.algorithms.local import outer_optimizer_sgd
from elastic_jax.algorithms.synchronous import demo_sgd
from elastic_jax.base import Algorithm, Oracle, StepSize
from elastic_jax.presets._preset import calls

_STREAMING = ("num_fragments", "fragments", "overlap")


@calls(outer_optimizer_sgd)
def diloco(oracle: Oracle, *, period: int = 500, **more: Any) -> Algorithm:
    """DiLoCo: H local steps of AdamW, then an outer step with Nesterov momentum.

    The outer optimiser treats the workers' mean change over a round as a negative
    gradient. By default it is SGD with step size 0.7 and Nesterov momentum 0.9.

    The inner optimiser is AdamW with weight decay 0.1, unless you pass `optimizer`.
    `step_size` is AdamW's learning rate, by default 4e-4.

    To match exo gym, whose first round is one step longer, pass
    `first_exchange=period + 1`.

    Source: Douillard et al., DiLoCo, 2023, arXiv 2311.08105 (read).
    Equals: MaxText e591f30cb; torchft 0.2.0, `DiLoCo` with `init_sync=False`, where
    `merge` is `fragment_update_alpha`.

    Keyword Args:
        period: the number of local steps H >= 1 per round.
    """
    return outer_optimizer_sgd.build(oracle, period=period, **_with_adamw(**more))


@calls(outer_optimizer_sgd, sets=("first_exchange", "members", "min_members", "opt_states_at_return"))
def streaming_diloco(
    oracle: Oracle,
    *,
    period: int = 100,
    num_fragments: int | None = None,
    fragments: Any = None,
    overlap: int = 1,
    merge: float = 0.5,
    convention: str = "maxtext",
    **more: Any,
) -> Algorithm:
    """Streaming DiLoCo: DiLoCo that sends the parameters in F fragments, in turn.

    Each fragment arrives D steps after it is sent. The inner and outer optimisers are
    the same as in `diloco`.

    Source: Douillard et al., Streaming DiLoCo with overlapping communication, 2025,
    arXiv 2501.18512 (second hand).
    Equals: MaxText e591f30cb; with `convention="torchft"`, torchft 0.2.0 with
    `init_sync=False`.

    Keyword Args:
        period: the number of steps H >= 1 between two messages of the same fragment.
            This is torchft's `sync_every`.
        num_fragments: the number of fragments F in [1, H]. Default the number that
            `fragments` uses, or 2.
        fragments: the fragment of each leaf, as in `outer_optimizer_sgd`. By default, a
            fragment consists of consecutive leaves.
        overlap: the number of steps D in [0, H - 1] that a fragment takes to arrive.
            This is torchft's `fragment_sync_delay`, which must be below H / F.
        merge: the weight in [0, 1] of a worker's own parameters when a fragment
            arrives. This is torchft's `fragment_update_alpha`.
        convention: with "maxtext", a fragment is sent after every H / F steps, and
            merged D steps later. With "torchft", a fragment is merged after every H / F
            steps, and sent D steps earlier.
    """
    if num_fragments is None:
        num_fragments = 2 if fragments is None else cuts.check(fragments, 1)[1]
    first_exchange = None
    if arguments.one_of("convention", convention, ("maxtext", "torchft")) == "torchft":
        H = arguments.positive_integer("period", period)
        interval = H // arguments.integer("num_fragments", num_fragments, low=1, high=H)
        first_exchange = interval - arguments.integer("overlap", overlap, low=0, high=interval - 1)
    return outer_optimizer_sgd.build(
        oracle,
        period=period,
        first_exchange=first_exchange,
        merge=merge,
        num_fragments=num_fragments,
        fragments=fragments,
        overlap=overlap,
        **_with_adamw(**more),
    )


@calls(outer_optimizer_sgd, sets=(*_STREAMING, "merge", "outer_optimizer", "compressor", "error_feedback", "mean_over"))
def sparse_loco(
    oracle: Oracle,
    *,
    period: int = 30,
    outer_step_size: StepSize = 1.0,
    top_k: int = 64,
    chunk_size: int = 64,
    error_decay: float = 0.95,
    quantize: bool = True,
    **more: Any,
) -> Algorithm:
    """SparseLoCo: DiLoCo that sends only the k largest entries of each chunk.

    A decaying error-feedback memory replaces the outer momentum. Each entry is averaged
    over the workers that sent it. The inner optimiser is the same as in `diloco`.

    Source: Sarfi, Thérien, Lidin, Belilovsky, SparseLoCo, 2025,
    arXiv 2508.15706 (second hand).
    Equals: the authors' code at 276fa59, with `quantize=False`; see
    `compressors.four_means` for its σ.

    Keyword Args:
        period: the number of local steps H >= 1 per round.
        outer_step_size: the step size, > 0, of the outer optimiser, which is plain SGD.
            A float, or an optax schedule over the rounds.
        top_k: the number of entries k >= 1 that are sent from each chunk, see
            `compressors.chunk_top_k`.
        chunk_size: the largest side length of a chunk, >= 1.
        error_decay: the factor β in (0, 1] that multiplies the memories before each
            round.
        quantize: whether to send each entry in two bits, using
            `compressors.four_means`.
    """
    values = compressors.four_means() if arguments.flag("quantize", quantize) else None
    return outer_optimizer_sgd.build(
        oracle,
        period=period,
        outer_optimizer=optax.sgd(arguments.step_size("outer_step_size", outer_step_size)),
        compressor=compressors.chunk_top_k(top_k, chunk_size=chunk_size, values=values),
        error_feedback=arguments.fraction("error_decay", error_decay),
        mean_over="senders",
        **_with_adamw(**more),
    )


@calls(outer_optimizer_sgd, sets=(*_STREAMING, "merge", "outer_optimizer"))
def slowmo(
    oracle: Oracle, *, period: int = 12, outer_step_size: StepSize = 1.0, momentum: float = 0.7, **more: Any
) -> Algorithm:
    """SlowMo: H steps of local SGD, then an outer step with momentum.

    Source: Wang, Tantia, Ballas, Rabbat, SlowMo, ICLR 2020,
    arXiv 1910.00643 (second hand).
    Equals: Overlap_Local_SGD at 93ff6b7, at a constant step size, if its first round
    has H steps, not H + 1.

    Keyword Args:
        period: the number of local steps H >= 1 per round.
        outer_step_size: the slow learning rate, > 0. A float, or an optax schedule over
            the rounds.
        momentum: the slow momentum, in [0, 1).
    """
    size = arguments.step_size("outer_step_size", outer_step_size)
    outer = optax.sgd(size, arguments.decay_factor("momentum", momentum))
    return outer_optimizer_sgd.build(oracle, period=period, outer_optimizer=outer, **more)


@calls(demo_sgd, sets=("compressor", "mean_over"))
def demo(
    oracle: Oracle,
    *,
    step_size: StepSize | None = None,
    optimizer: optax.GradientTransformation | None = None,
    top_k: int = 32,
    chunk_size: int = 64,
    weight_decay: float = 0.0,
    **more: Any,
) -> Algorithm:
    """DeMo: workers send the k strongest frequencies of each chunk of their momentum.

    The parameters move by the signs of the averaged messages, transformed back.

    Source: Peng et al., DeMo: Decoupled Momentum Optimization, ICLR 2026,
    arXiv 2411.19870 (second hand).
    Equals: the authors' code at 0e48145, at a constant step size; `momentum` is its
    `compression_decay`.

    Keyword Args:
        step_size: the distance α > 0 by which every parameter moves in a step. A float
            or an optax schedule. Default 1e-3.
        optimizer: an optax optimiser to use instead of plain SGD. It receives the signs
            plus the weight decay.
        top_k: the number of frequencies k >= 1 that are sent from each chunk, see
            `compressors.chunk_top_k`.
        chunk_size: the largest side length of a chunk, >= 1.
        weight_decay: the weight decay λ >= 0. Each step multiplies the parameters by
            1 - α λ.
    """
    decay = optax.add_decayed_weights(arguments.non_negative_real("weight_decay", weight_decay))
    size = 1e-3 if step_size is None and optimizer is None else step_size
    return demo_sgd.build(
        oracle,
        optimizer=optax.chain(decay, base.make_optimizer(size, optimizer)[1]),
        compressor=compressors.chunk_top_k(top_k, chunk_size=chunk_size),
        chunk_size=chunk_size,
        **more,
    )


def _with_adamw(
    *, step_size: StepSize | None = None, optimizer: optax.GradientTransformation | None = None, **more: Any
) -> dict[str, Any]:
    """Return the arguments, with AdamW as the optimiser if none is given."""
    if optimizer is not None:
        return {"step_size": step_size, "optimizer": optimizer, **more}
    size = arguments.step_size("step_size", 4e-4 if step_size is None else step_size)
    return {"optimizer": optax.adamw(size, weight_decay=0.1), **more}
