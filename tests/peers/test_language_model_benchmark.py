"""Both sides of the benchmark of DiLoCo do the same work: from equal weights, they end at equal weights."""

import importlib

import jax
import numpy as np
import pytest
from jax.flatten_util import ravel_pytree

from elastic_jax import data, presets, run
from elastic_jax.benchmarks import peers
from elastic_jax.problems import language_model

pytestmark = pytest.mark.slow


def as_flax(model):
    def kernel(layer, *shape):
        return {"kernel": layer.weight.detach().numpy().T.reshape(*shape).copy()}

    def scale(layer):
        return {"scale": layer.weight.detach().numpy().copy()}

    embedding, *layers, last_norm, _ = model
    params = {"embedding": {"embedding": scale(embedding)["scale"]}, "last_norm": scale(last_norm)}
    for index, layer in enumerate(layers):
        params |= {
            f"attention_norm_{index}": scale(layer.project[0]),
            f"attention_{index}": {
                "in": kernel(layer.project[1], 96, 3, 4, 24),
                "out": kernel(layer.combine, 4, 24, 96),
            },
            f"dense_norm_{index}": scale(layer.feed[0]),
            f"dense_in_{index}": kernel(layer.feed[1], 96, 384),
            f"dense_out_{index}": kernel(layer.feed[3], 384, 96),
        }
    return params


def test_two_rounds_agree_with_pytorch(monkeypatch):
    torch = pytest.importorskip("torch")
    monkeypatch.syspath_prepend(peers.PROGRAMS)
    program = importlib.import_module("with_pytorch_diloco")
    work = program.work
    monkeypatch.setattr(work, "BATCH_SIZE", 1)
    n = work.DILOCO_WORKERS
    windows = work.random_windows()[:n]  # one for each worker, so that both sides draw the same
    start = as_flax(program.server)
    program.train(torch.tensor(windows), 2 * work.DILOCO_PERIOD)

    examples = windows[:, :-1], windows[:, 1:]
    text = data.Dataset("random text", *examples, *examples, work.NUM_TOKENS)
    problem = language_model.build(num_workers=n, dataset=text, batch_size=1, **work.LANGUAGE_MODEL)
    algorithm = presets.diloco(problem.oracle, num_workers=n, period=work.DILOCO_PERIOD)
    result = run.run(algorithm, start, problem.data, num_steps=2 * work.DILOCO_PERIOD, key=jax.random.key(0))
    first, ours, theirs = (ravel_pytree(tree)[0] for tree in (start, result.model_params, as_flax(program.server)))
    assert np.linalg.norm(ours - theirs) < 1e-3 * np.linalg.norm(theirs - first)
