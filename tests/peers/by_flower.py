"""Train with Flower's server and strategies. Its clients use PyTorch and live in this process, so no port is opened.

    FLWR_TELEMETRY_ENABLED=0 python by_flower.py FOLDER

reads and saves the same files as `by_pytorch.py`. With sampling, a file is that of a place in the sample.
"""

import sys
from functools import partial
from pathlib import Path

import by_pytorch
import numpy as np
import torch
from flwr import common, server
from flwr.server.client_proxy import ClientProxy


class Client(ClientProxy):
    """A client as in Flower's examples: a new optimiser in each round, and the proximal term if the server asks."""

    get_properties = get_parameters = evaluate = reconnect = None  # the server does not ask for these

    def __init__(self, worker, case, inputs, targets, views):
        """Train on the batches [steps, ...] of `worker`, and note its parameters in `views[step][worker]`."""
        super().__init__(str(worker))
        self.worker, self.case, self.inputs, self.targets, self.views = worker, case, inputs, targets, views

    def fit(self, ins, timeout, group_id):  # noqa: ARG002
        """Take the local steps of round `group_id`, which counts from 1."""
        net = by_pytorch.network(common.parameters_to_ndarrays(ins.parameters))
        params, period = list(net.parameters()), self.case["period"]
        anchors = [each.detach().clone() for each in params]
        optimizer = eval(self.case["optimizer"], by_pytorch.NAMES | {"params": params})
        for step in range((group_id - 1) * period, group_id * period):
            self.views[step][self.worker] = by_pytorch.flat(net)
            optimizer.zero_grad()
            loss = torch.nn.functional.mse_loss(net(self.inputs[step]), self.targets[step])
            distance = sum((own - anchor).square().sum() for own, anchor in zip(params, anchors, strict=True))
            (loss + ins.config.get("proximal_mu", 0) / 2 * distance).backward()
            optimizer.step()
        trained = common.ndarrays_to_parameters([each.detach().numpy() for each in params])
        return common.FitRes(common.Status(common.Code.OK, ""), trained, self.case["sizes"][self.worker], {})


class GivenSamples(server.SimpleClientManager):
    """Hands out given samples: no seed makes Python and JAX draw the same ones."""

    def __init__(self, samples):
        """Take the workers of each round."""
        super().__init__()
        self.samples = iter(samples)

    def sample(self, num_clients, min_num_clients=None, criterion=None):  # noqa: ARG002
        """Return the next sample, which must be as large as the strategy wants it."""
        workers = next(self.samples)
        assert len(workers) == num_clients
        return [self.clients[str(worker)] for worker in workers]


def train(case, start, inputs, targets):
    """Return the parameters of the participants before each local step, [steps, participants, d]."""
    views, clients = [{} for _ in inputs], GivenSamples(case["samples"])
    for worker in range(inputs.shape[1]):
        clients.register(Client(worker, case, inputs[:, worker], targets[:, worker], views))
    common_arguments = {"initial_parameters": common.ndarrays_to_parameters(start), "fraction_evaluate": 0.0}
    names = {name: partial(getattr(server.strategy, name), **common_arguments) for name in server.strategy.__all__}
    strategy = eval(case["strategy"], names)
    server.Server(client_manager=clients, strategy=strategy).fit(len(case["samples"]), timeout=None)
    return np.array([[step[worker] for worker in sorted(step)] for step in views])


if __name__ == "__main__":
    folder = Path(sys.argv[1])
    cases, *problem = by_pytorch.read(folder)
    for name, case in cases.items():
        for place, views in enumerate(train(case, *problem).swapaxes(0, 1)):
            np.savez(folder / f"{name}.{place}.npz", views)
