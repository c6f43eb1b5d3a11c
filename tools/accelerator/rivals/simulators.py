"""FedAvg in two other simulators, FedJAX and pfl-research, on the networks and losses of our rows.

Each function trains from `params` on `shards`, a pair of inputs and targets with the
leading axes [workers, examples]. It calls `watch(steps taken, parameters)` after each round.
"""

import itertools
import sys
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import jax
import numpy as np

from elastic_jax.benchmarks import rows
from tools.accelerator import pack, speed
from tools.accelerator.findings import Finding

Watch = Callable[[int, Any], None]


def in_fedjax(row: rows.Row, params: Any, shards: tuple[np.ndarray, ...], watch: Watch) -> None:
    """Train with FedJAX's own loop over clients, which takes their batches from the host."""
    vars(jax).setdefault("tree_map", jax.tree.map)  # FedJAX 0.0.17 still uses this name
    import fedjax

    oracle: Any = rows.build(row)[0].oracle
    value_and_grad = oracle.keywords["value_and_grad"]
    algorithm = fedjax.algorithms.fed_avg.federated_averaging(
        lambda params, batch, _key: value_and_grad(params, (batch["x"], batch["y"]))[1],
        fedjax.optimizers.sgd(rows.STEP_SIZE, rows.MOMENTUM),
        fedjax.optimizers.sgd(1.0),
        fedjax.ShuffleRepeatBatchHParams(batch_size=row.batch_size, num_epochs=None, num_steps=rows.PERIOD, seed=0),
    )
    clients = [
        (str(number), fedjax.ClientDataset({"x": inputs, "y": targets}), jax.random.key(number))
        for number, (inputs, targets) in enumerate(zip(*shards, strict=True))
    ]
    state = algorithm.init(params)
    for num_rounds in itertools.count(1):
        state, _ = algorithm.apply(state, clients)
        watch(num_rounds * rows.PERIOD, jax.block_until_ready(state.params))


def in_pfl(row: rows.Row, params: Any, shards: tuple[np.ndarray, ...], watch: Watch) -> None:
    """Train with pfl-research on PyTorch, with the data on the device and no evaluation."""
    import torch
    from pfl.aggregate.simulate import SimulatedBackend
    from pfl.algorithm import FederatedAveraging, NNAlgorithmParams
    from pfl.callback.base import TrainingProcessCallback
    from pfl.data.federated_dataset import FederatedDataset
    from pfl.data.sampling import get_user_sampler
    from pfl.hyperparam import NNEvalHyperParams, NNTrainHyperParams
    from pfl.metrics import Metrics
    from pfl.model.pytorch import PyTorchModel

    from tools.accelerator.rivals import training

    training.configure()
    rival = training.Training(row, params, is_mapped=False, is_compiled=False)
    network = torch.nn.Module()
    network.flat = torch.nn.Parameter(rival.method.params[0, 0].clone())
    network.loss = lambda inputs, targets: rival.loss(network.flat, inputs, targets.long())
    network.metrics = lambda *_: {}

    class Watcher(TrainingProcessCallback):
        def after_central_iteration(self, *_: Any, central_iteration: int, **__: Any) -> tuple[bool, Any]:
            watch((central_iteration + 1) * rows.PERIOD, network.flat.detach().cpu())
            return False, Metrics()

    users = {
        user: [torch.tensor(leaf[user], device=rival.device) for leaf in shards] for user in range(row.num_workers)
    }
    data = FederatedDataset.from_slices(users, get_user_sampler("minimize_reuse", list(users)))
    FederatedAveraging().run(
        NNAlgorithmParams(10**9, evaluation_frequency=10**9, train_cohort_size=row.num_workers, val_cohort_size=None),
        SimulatedBackend(data, data),
        PyTorchModel(network, partial(torch.optim.SGD, momentum=rows.MOMENTUM), torch.optim.SGD([network.flat], 1.0)),
        NNTrainHyperParams(local_num_epochs=1, local_learning_rate=rows.STEP_SIZE, local_batch_size=row.batch_size),
        NNEvalHyperParams(local_batch_size=None),
        callbacks=[Watcher()],
        send_metrics_to_platform=False,
    )


SIMULATORS = {"FedJAX": in_fedjax, "pfl-research": in_pfl}


def of_row(row: rows.Row, simulator: str) -> Iterator[Finding]:
    """Time a row of FedAvg in one of `SIMULATORS`. A worker's shard lasts for one round."""
    sys.path.append(str(pack.SIMULATORS))
    dataset = rows.dataset(row)
    shards = [
        leaf.reshape(row.num_workers, -1, *leaf.shape[1:]) for leaf in (dataset.train_inputs, dataset.train_targets)
    ]
    train = partial(SIMULATORS[simulator], row, rows.build(row)[0].init(jax.random.key(0)), tuple(shards))
    yield from speed.timed(row.size, lambda pace: pace.of(train))
