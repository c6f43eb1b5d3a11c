"""The rows of `reproduce niid_bench` against a PyTorch version, written from the authors' description."""

import copy

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from elastic_jax import oracles, run
from experiments import niid_bench
from experiments.parts.table_rows import Row

torch = pytest.importorskip("torch")
pytestmark = pytest.mark.slow

STEPS, SIZES, NUM_ROUNDS = (2, 5, 3), np.array([20.0, 55.0, 25.0]), 3
RATE, MOMENTUM, DECAY, MU = 0.05, 0.9, 0.01, 0.5
RNG = np.random.default_rng(0)
INPUTS = RNG.normal(size=(NUM_ROUNDS, 3, max(STEPS), 8, 4))
TARGETS = (RNG.integers(2, size=INPUTS.shape[:-1]) + np.arange(3)[:, None, None]) % 3
START = [RNG.normal(size=shape) for shape in ((4, 5), (5, 3))]


def in_pytorch(method):
    """Return the server's parameters after all rounds."""
    server, shares = [torch.tensor(leaf) for leaf in START], SIZES / SIZES.sum()
    controls = [[torch.zeros_like(leaf) for leaf in server] for _ in STEPS]

    def mean(models, weights=shares):
        return [sum(map(torch.mul, leaves, weights)) for leaves in zip(*models, strict=True)]

    for inputs, targets in zip(torch.tensor(INPUTS), torch.tensor(TARGETS), strict=True):
        changes, of_server = [], mean(controls)
        for client, count in enumerate(STEPS):
            net = [leaf.requires_grad_() for leaf in copy.deepcopy(server)]
            sgd = torch.optim.SGD(net, RATE, MOMENTUM, weight_decay=DECAY)
            for x, y in zip(inputs[client, :count], targets[client], strict=False):
                sgd.zero_grad()
                loss = torch.nn.functional.cross_entropy((x @ net[0]).tanh() @ net[1], y)
                if method == "FedProx":
                    loss = loss + MU / 2 * sum((a - b).square().sum() for a, b in zip(net, server, strict=True))
                loss.backward()
                sgd.step()
                for leaf, c, own in zip(net, of_server, controls[client], strict=True):
                    leaf.data -= RATE * (c - own)
            changes.append([new.detach() - old for new, old in zip(net, server, strict=True)])
            if method == "SCAFFOLD":
                parts = zip(controls[client], of_server, changes[-1], strict=True)
                controls[client] = [own - c - change / (count * RATE) for own, c, change in parts]
        a = np.array([(tau - MOMENTUM * (1 - MOMENTUM**tau) / (1 - MOMENTUM)) / (1 - MOMENTUM) for tau in STEPS])
        weights = (shares @ a) * shares / a if method == "FedNova" else shares
        server = [old + change for old, change in zip(server, mean(changes, weights), strict=True)]
    return np.concatenate([leaf.numpy().ravel() for leaf in server])


def ours(method):
    def loss(net, batch):
        logits = jax.nn.log_softmax(jnp.tanh(batch[0] @ net[0]) @ net[1])
        return -jnp.take_along_axis(logits, batch[1][:, None], axis=1).mean()

    row = Row(method, niid_bench.VARIANTS[method], {"proximal": MU} if method == "FedProx" else {}, MOMENTUM)
    config = niid_bench.Config(num_workers=3, weight_decay=DECAY)
    wanted = {"period": STEPS, "worker_weights": SIZES.tolist(), "opt_states_at_joining": "reset"}
    algorithm = row.build(oracles.from_loss(loss), config, RATE, **wanted)
    batches = (  # a client with fewer steps waits before its last one
        tuple(each[r, np.arange(3), np.minimum(t, np.array(STEPS) - 1)] for each in (INPUTS, TARGETS))
        for r in range(NUM_ROUNDS)
        for t in range(max(STEPS))
    )
    params = run.run(algorithm, START, batches, num_steps=NUM_ROUNDS * max(STEPS), key=jax.random.key(0)).params
    return np.concatenate([np.ravel(leaf) for leaf in params])


@pytest.mark.parametrize("method", niid_bench.VARIANTS)
def test_a_method_equals_its_pytorch_version_and_no_other(method):
    found = ours(method)
    for other in niid_bench.VARIANTS:
        difference = np.abs(found - in_pytorch(other)).max()
        assert difference < 1e-10 if other == method else difference > 1e-3
