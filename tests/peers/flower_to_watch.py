"""Flower's server with its strategies, each recorded into a folder of its name. Its clients live in this process."""

import numpy as np
import torch
from flwr import common, server
from flwr.server.client_proxy import ClientProxy

from elastic_jax.recorder import Recorder

SIZES = {"a": 40, "b": 80, "c": 120, "d": 160, "e": 200}


def network(arrays=None):
    net = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.BatchNorm1d(16), torch.nn.Linear(16, 4))
    if arrays:
        net.load_state_dict(dict(zip(net.state_dict(), map(torch.tensor, arrays), strict=True)))
    return net


def as_parameters(net):
    return common.ndarrays_to_parameters([each.numpy() for each in net.state_dict().values()])


class Client(ClientProxy):
    """A client that trains for one epoch, so those with more examples take more steps."""

    get_properties = get_parameters = evaluate = reconnect = None  # the server does not ask for these

    def fit(self, ins, timeout, group_id):  # noqa: ARG002
        """Train the server's model."""
        net = network(common.parameters_to_ndarrays(ins.parameters))
        optimizer = torch.optim.SGD(net.parameters(), 0.05, momentum=0.5)
        for inputs in torch.randn(SIZES[self.cid], 8).split(20):
            optimizer.zero_grad()
            torch.nn.functional.cross_entropy(net(inputs), inputs[:, :4].argmax(1)).backward()
            optimizer.step()
        return common.FitRes(common.Status(common.Code.OK, ""), as_parameters(net), SIZES[self.cid], {})


def recorded(strategy, recorder):
    """Return a subclass of a strategy that records its rounds, as the manual does."""
    arrays = common.parameters_to_ndarrays

    class Recorded(strategy):
        def configure_fit(self, server_round, parameters, client_manager):
            self.start = arrays(parameters)
            return super().configure_fit(server_round, parameters, client_manager)

        def aggregate_fit(self, server_round, results, failures):
            result, metrics = super().aggregate_fit(server_round, results, failures)
            models = {client.cid: arrays(reply.parameters) for client, reply in results}
            recorder.record_round(self.start, models, [reply.num_examples for _, reply in results], arrays(result))
            return result, metrics

    return Recorded


if __name__ == "__main__":
    torch.manual_seed(0)
    np.seterr(all="ignore")
    for name, options in {"FedAvg": {}, "FedAvgM": {"server_momentum": 0.9}, "FedMedian": {}}.items():
        clients = server.SimpleClientManager()
        for cid in SIZES:
            clients.register(Client(cid))
        kind = recorded(getattr(server.strategy, name), Recorder(name, rank=0, num_workers=len(SIZES)))
        strategy = kind(initial_parameters=as_parameters(network()), fraction_fit=0.6, fraction_evaluate=0.0, **options)
        server.Server(client_manager=clients, strategy=strategy).fit(6, timeout=None)
