"""Presets for classic methods.

These methods are analysed in the papers on elastic consistency, Cooperative SGD, stale
gradients and SwarmSGD.
"""

# ruff: noqa: D417  (the arguments that are passed on are documented by the variants)

from __future__ import annotations

from typing import Any

from elastic_jax import compressors
from elastic_jax.algorithms.asynchronous import parameter_server_sgd, shared_memory_sgd
from elastic_jax.algorithms.decentralized import asynchronous_gossip_sgd, exact_diffusion_sgd, gossip_sgd, push_sum_sgd
from elastic_jax.algorithms.local import elastic_averaging_sgd, local_sgd
from elastic_jax.algorithms.synchronous import data_parallel_sgd, synchronous_sgd
from elastic_jax.base import Algorithm, Oracle
from elastic_jax.presets._preset import calls


@calls(shared_memory_sgd)
def hogwild(oracle: Oracle, **more: Any) -> Algorithm:
    """Hogwild: processes read and write shared parameters without locks.

    The argument `reads` says which writes a read misses.

    Source: Niu, Recht, Ré, Wright, Hogwild!, NeurIPS 2011, arXiv 1106.5730 (recalled).
    """
    return shared_memory_sgd.build(oracle, **more)


@calls(parameter_server_sgd)
def asgd(oracle: Oracle, **more: Any) -> Algorithm:
    """ASGD: asynchronous SGD, whose server applies each gradient as it arrives.

    This method is not `torch.optim.ASGD`.

    Source: Dutta, Joshi, Ghosh, Dube, Nagpurkar, Slow and Stale Gradients, AISTATS
    2018, arXiv 1803.01113 (read).
    """
    return parameter_server_sgd.build(oracle, **more)


@calls(local_sgd)
def pasgd(oracle: Oracle, **more: Any) -> Algorithm:
    """PASGD: periodic averaging SGD, also called local SGD.

    Workers average their parameters after steps H, 2 H, ....

    Source: Wang, Joshi, Cooperative SGD, JMLR 2021, arXiv 1808.07576 (read).
    Equals: torchft 0.2.0, `LocalSGD` with `init_sync=False`.
    """
    return local_sgd.build(oracle, **more)


@calls(elastic_averaging_sgd)
def easgd(oracle: Oracle, *, period: int = 1, combine_first: bool = True, **more: Any) -> Algorithm:
    """EASGD: workers and a shared anchor pull each other closer.

    This preset is the synchronous form. For the asynchronous form, use
    `asynchronous_elastic_averaging_sgd`.

    Source: Zhang, Choromanska, LeCun, Deep Learning with Elastic Averaging SGD, NeurIPS
    2015, arXiv 1412.6651 (second hand).

    Keyword Args:
        period: the number of steps H >= 1 between pulls.
        combine_first: True computes the pull before the local step. False computes the
            pull after the local step, as Cooperative SGD does.
    """
    return elastic_averaging_sgd.build(oracle, period=period, combine_first=combine_first, **more)


@calls(gossip_sgd, sets=("combine_first",))
def d_psgd(oracle: Oracle, **more: Any) -> Algorithm:
    """D-PSGD: workers average their parameters with their neighbours.

    Each worker then applies the gradient that it has computed in the meantime.

    Source: Lian et al., Can Decentralized Algorithms Outperform Centralized
    Algorithms?, NeurIPS 2017, arXiv 1705.09056 (recalled).
    """
    return gossip_sgd.build(oracle, combine_first=True, **more)


@calls(asynchronous_gossip_sgd)
def ad_psgd(oracle: Oracle, **more: Any) -> Algorithm:
    """AD-PSGD: workers average asynchronously with random neighbours.

    A worker that finishes a gradient averages its parameters with a random neighbour,
    and then applies the gradient.

    Source: Lian, Zhang, Zhang, Liu, Asynchronous Decentralized Parallel Stochastic
    Gradient Descent, ICML 2018, arXiv 1710.06952 (recalled).
    """
    return asynchronous_gossip_sgd.build(oracle, **more)


@calls(push_sum_sgd)
def sgp(oracle: Oracle, **more: Any) -> Algorithm:
    """SGP: stochastic gradient push, by default on the directed exponential graph.

    Source: Assran, Loizou, Ballas, Rabbat, Stochastic Gradient Push, ICML 2019,
    arXiv 1811.10792 (second hand).
    Equals: the authors' code at e682064, `PushSum` on that graph.
    """
    return push_sum_sgd.build(oracle, **more)


@calls(exact_diffusion_sgd, sets=("is_lazy",))
def d2(oracle: Oracle, **more: Any) -> Algorithm:
    """D2: exact diffusion that mixes with W itself, and not with (I + W)/2.

    The smallest eigenvalue of W must be above -1/3.

    Source: Tang, Lian, Yan, Zhang, Liu, D²: Decentralized Training over Decentralized Data,
    ICML 2018, arXiv 1803.07068 (second hand).
    """
    return exact_diffusion_sgd.build(oracle, is_lazy=False, **more)


@calls(data_parallel_sgd, sets=("compressor", "error_feedback"))
def qsgd(oracle: Oracle, *, num_levels: int = 16, scope: str = "leaf", **more: Any) -> Algorithm:
    """QSGD: data-parallel SGD with quantised gradients.

    Each gradient is rounded randomly, without bias, to a few levels.

    Source: Alistarh, Grubic, Li, Tomioka, Vojnovic, QSGD, NeurIPS 2017,
    arXiv 1610.02132 (read).

    Keyword Args:
        num_levels: the number of levels s >= 1, see `compressors.qsgd`.
        scope: which entries share a norm: "leaf", "chunk" or "model".
    """
    return data_parallel_sgd.build(oracle, compressor=compressors.qsgd(num_levels, scope=scope), **more)


@calls(data_parallel_sgd, sets=("compressor", "error_feedback"))
def one_bit_sgd(oracle: Oracle, **more: Any) -> Algorithm:
    """1-bit SGD: workers send the signs of their gradients, with error feedback.

    Besides the signs, a message holds two means for each leaf.

    Source: Seide, Fu, Droppo, Li, Yu, 1-Bit Stochastic Gradient Descent, Interspeech
    2014 (recalled).
    """
    return data_parallel_sgd.build(oracle, compressor=compressors.two_means(), error_feedback=True, **more)


@calls(synchronous_sgd, sets=("error_feedback",))
def ef_sgd(oracle: Oracle, *, compressor: compressors.Compressor | None = None, **more: Any) -> Algorithm:
    """EF-SGD: workers compress their updates, with error feedback.

    Each worker adds what the compressor dropped to its next update.

    Source: Karimireddy, Rebjock, Stich, Jaggi, Error Feedback Fixes SignSGD, ICML 2019,
    arXiv 1901.09847 (recalled).

    Keyword Args:
        compressor: a compressor from `compressors`. The default,
            `compressors.scaled_sign()`, gives EF-signSGD. `compressors.top_k(0.01)`
            gives sparsified SGD with memory.
    """
    if compressor is None:
        compressor = compressors.scaled_sign()
    return synchronous_sgd.build(oracle, compressor=compressor, error_feedback=True, **more)
