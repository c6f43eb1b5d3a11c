"""Presets for federated methods, with the conventions of Flower and FedJAX.

Clients begin each round with a new optimiser state. `period` counts a client's local
steps, or `local_epochs` its passes over its shard, and `num_sampled` the clients per round.
With the oracle of a problem, clients are weighted by their numbers of examples; `worker_weights=None` gives equal
weights. With an oracle of your own, pass these numbers as `worker_weights`. The servers
have the same defaults as in `flwr.server.strategy`.
"""

# ruff: noqa: D417  (the arguments that are passed on are documented by the variants)

from __future__ import annotations

from typing import Any

import optax

from elastic_jax import optimizers, oracles
from elastic_jax._core import arguments
from elastic_jax.algorithms.local import federated_averaging_sgd, normalized_averaging_sgd
from elastic_jax.base import Algorithm, Oracle, StepSize
from elastic_jax.presets._preset import calls

CONVENTIONS = ("flower", "optax")
_CLIENTS = ("opt_states_at_joining",)
_SERVER = (*_CLIENTS, "server_optimizer")


@calls(federated_averaging_sgd, sets=(*_SERVER, "proximal"))
def fedavg(oracle: Oracle, **more: Any) -> Algorithm:
    """FedAvg: sampled clients train locally, and the server averages their parameters.

    In each round, `num_sampled` clients start from the server's parameters, with a new
    optimiser state, and take `period` local steps. The server then takes the mean of
    their parameters, weighted by `worker_weights`, which are by default the sizes of the
    problem's shards. See `federated_averaging_sgd.build`
    for all arguments.

    Source: McMahan et al., Communication-Efficient Learning of Deep Networks from
    Decentralized Data, AISTATS 2017, arXiv 1602.05629 (second hand).
    Equals: Flower 1.42, `FedAvg`; FedJAX 0.0.17, `federated_averaging`.
    """
    return _build_federated(oracle, **more)


@calls(federated_averaging_sgd, sets=(*_SERVER, "proximal"))
def fedprox(oracle: Oracle, *, mu: float = 0.01, **more: Any) -> Algorithm:
    """FedProx: FedAvg with a proximal term that keeps clients near the server.

    Each client adds (μ/2) ‖x - z‖² to its loss, where z are the server's parameters.

    Source: Li et al., Federated Optimization in Heterogeneous Networks, MLSys 2020,
    arXiv 1812.06127 (second hand).
    Equals: Flower 1.42, `FedProx(proximal_mu=mu)`, with clients that add this term.

    Keyword Args:
        mu: the weight μ >= 0 of the proximal term, in gradient / parameter units.
    """
    return _build_federated(oracle, proximal=arguments.non_negative_real("mu", mu), **more)


@calls(normalized_averaging_sgd, sets=_CLIENTS)
def fednova(oracle: Oracle, **more: Any) -> Algorithm:
    """FedNova: FedAvg in which each client's change is divided by its number of steps.

    It differs from FedAvg only if clients take unequal numbers of steps, as with `local_epochs`.

    Source: Wang et al., Tackling the Objective Inconsistency Problem in Heterogeneous Federated
    Optimization, NeurIPS 2020, arXiv 2007.07481 (second hand).
    """
    return normalized_averaging_sgd.build(oracle, **_weighted_by_sizes(oracle, more))


@calls(federated_averaging_sgd, sets=_CLIENTS)
def fedopt(oracle: Oracle, *, server_optimizer: optax.GradientTransformation | None = None, **more: Any) -> Algorithm:
    """FedOpt: FedAvg with an optimiser at the server.

    The gradient for this optimiser is the server's parameters minus the clients'
    weighted mean.

    Source: Reddi et al., Adaptive Federated Optimization, ICLR 2021,
    arXiv 2003.00295 (second hand).
    Equals: FedJAX 0.0.17, `federated_averaging` with a `server_optimizer`.

    Keyword Args:
        server_optimizer: an optax optimiser, whose schedules count rounds. By default
            there is none, which gives FedAvg.
    """
    return _build_federated(oracle, server_optimizer=server_optimizer, **more)


@calls(federated_averaging_sgd, sets=_SERVER)
def fedavgm(
    oracle: Oracle, *, server_step_size: StepSize = 1.0, server_momentum: float = 0.9, **more: Any
) -> Algorithm:
    """FedAvgM: FedOpt with momentum SGD at the server.

    Source: Hsu, Qi, Brown, Measuring the Effects of Non-Identical Data Distribution,
    2019, arXiv 1909.06335 (second hand).
    Equals: Flower 1.42, `FedAvgM`.

    Keyword Args:
        server_step_size: the server's step size, > 0. A float, or an optax schedule
            over the rounds.
        server_momentum: the server's momentum, in [0, 1). Flower's default is 0, which
            gives FedAvg.
    """
    momentum = arguments.decay_factor("server_momentum", server_momentum)
    return _build_federated(oracle, server_optimizer=optax.sgd(_check_step_size(server_step_size), momentum), **more)


@calls(federated_averaging_sgd, sets=_SERVER)
def fedadam(
    oracle: Oracle,
    *,
    server_step_size: StepSize = 0.1,
    b1: float = 0.9,
    b2: float = 0.99,
    tau: float = 1e-9,
    convention: str = "flower",
    **more: Any,
) -> Algorithm:
    """FedAdam: FedOpt with Adam at the server.

    Source: Reddi et al., Adaptive Federated Optimization, ICLR 2021,
    arXiv 2003.00295 (second hand).
    Equals: Flower 1.42, `FedAdam`; with `convention="optax"`, FedJAX 0.0.17.

    Keyword Args:
        server_step_size: the server's step size η > 0, a float or an optax schedule
            over the rounds.
        b1: the decay β₁ of the first moment, in [0, 1).
        b2: the decay β₂ of the second moment, in [0, 1).
        tau: the constant τ > 0 that is added to the root of the second moment.
        convention: "flower" uses `optimizers.federated`, and "optax" uses `optax.adam`.
    """
    server = optimizers.federated("adam", _check_step_size(server_step_size), b1=b1, b2=b2, tau=tau)
    if arguments.one_of("convention", convention, CONVENTIONS) == "optax":
        server = optax.adam(server_step_size, b1, b2, tau)
    return _build_federated(oracle, server_optimizer=server, **more)


@calls(federated_averaging_sgd, sets=_SERVER)
def fedyogi(
    oracle: Oracle,
    *,
    server_step_size: StepSize = 0.01,
    b1: float = 0.9,
    b2: float = 0.99,
    tau: float = 1e-3,
    convention: str = "flower",
    **more: Any,
) -> Algorithm:
    """FedYogi: FedOpt with Yogi at the server.

    Source: Reddi et al., Adaptive Federated Optimization, ICLR 2021,
    arXiv 2003.00295 (second hand).
    Equals: Flower 1.42, `FedYogi`.

    Keyword Args:
        server_step_size: the server's step size η > 0, a float or an optax schedule
            over the rounds.
        b1: the decay β₁ of the first moment, in [0, 1).
        b2: the decay β₂ of the second moment, in [0, 1).
        tau: the constant τ > 0 that is added to the root of the second moment.
        convention: "flower" uses `optimizers.federated`, and "optax" uses `optax.yogi`.
    """
    server = optimizers.federated("yogi", _check_step_size(server_step_size), b1=b1, b2=b2, tau=tau)
    if arguments.one_of("convention", convention, CONVENTIONS) == "optax":
        server = optax.yogi(server_step_size, b1, b2, tau)
    return _build_federated(oracle, server_optimizer=server, **more)


@calls(federated_averaging_sgd, sets=_SERVER)
def fedadagrad(oracle: Oracle, *, server_step_size: StepSize = 0.1, tau: float = 1e-9, **more: Any) -> Algorithm:
    """FedAdagrad: FedOpt with Adagrad at the server, see `optimizers.federated`.

    Source: Reddi et al., Adaptive Federated Optimization, ICLR 2021,
    arXiv 2003.00295 (second hand).
    Equals: Flower 1.42, `FedAdagrad`.

    Keyword Args:
        server_step_size: the server's step size η > 0, a float or an optax schedule
            over the rounds.
        tau: the constant τ > 0 that is added to the root of the second moment.
    """
    server = optimizers.federated("adagrad", _check_step_size(server_step_size), b1=0.0, tau=tau)
    return _build_federated(oracle, server_optimizer=server, **more)


def _build_federated(oracle: Oracle, **more: Any) -> Algorithm:
    return federated_averaging_sgd.build(oracle, opt_states_at_joining="reset", **_weighted_by_sizes(oracle, more))


def _weighted_by_sizes(oracle: Oracle, given: dict[str, Any]) -> dict[str, Any]:
    sizes = oracles._shard_sizes_of(oracle)
    return {"worker_weights": list(sizes), **given} if len(set(sizes)) > 1 else given


def _check_step_size(server_step_size: StepSize) -> StepSize:
    return arguments.step_size("server_step_size", server_step_size)
