"""DiLoCo with AdamW on the language model in PyTorch: the workers in turn, on two threads."""

import copy
import functools
import sys

import torch
import work
from torch import nn
from torch.nn import functional

torch.set_num_threads(2)
torch.manual_seed(0)

WIDTH, NUM_HEADS, NUM_LAYERS, HIDDEN_WIDTH = work.LANGUAGE_MODEL.values()
HALF = WIDTH // NUM_HEADS // 2
ANGLES = torch.outer(torch.arange(work.LENGTH), 10000 ** (-torch.arange(HALF) / HALF))
COSINES = ANGLES.cos()
SINES = ANGLES.sin()
dense = functools.partial(nn.Linear, bias=False)
norm = functools.partial(nn.RMSNorm, WIDTH, eps=1e-6)


def rotate(rows: torch.Tensor) -> torch.Tensor:
    """Apply rotary positions to [b, heads, t, d]."""
    first, second = rows.chunk(2, -1)
    return torch.cat([first * COSINES - second * SINES, first * SINES + second * COSINES], -1)


class Layer(nn.Module):
    """Causal attention and a feed-forward sublayer, each added to its input."""

    def __init__(self) -> None:
        """Draw the weights."""
        super().__init__()
        self.project = nn.Sequential(norm(), dense(WIDTH, 3 * WIDTH))
        self.combine = dense(WIDTH, WIDTH)
        self.feed = nn.Sequential(norm(), dense(WIDTH, HIDDEN_WIDTH), nn.GELU("tanh"), dense(HIDDEN_WIDTH, WIDTH))

    def forward(self, hidden: torch.Tensor) -> torch.Tensor:
        """[b, t, width] -> [b, t, width]."""
        queries, keys, values = self.project(hidden).unflatten(-1, (3, NUM_HEADS, -1)).permute(2, 0, 3, 1, 4)
        attended = functional.scaled_dot_product_attention(rotate(queries), rotate(keys), values, is_causal=True)
        hidden = hidden + self.combine(attended.transpose(1, 2).flatten(2))
        return hidden + self.feed(hidden)


layers = [Layer() for _ in range(NUM_LAYERS)]
server = nn.Sequential(nn.Embedding(work.NUM_TOKENS, WIDTH), *layers, norm(), dense(WIDTH, work.NUM_TOKENS))
server[0].weight = server[-1].weight
outer = torch.optim.SGD(server.parameters(), 0.7, work.MOMENTUM, nesterov=True)
models = [copy.deepcopy(server) for _ in range(work.DILOCO_WORKERS)]
optimizers = [torch.optim.AdamW(model.parameters(), 4e-4, weight_decay=0.1, fused=True) for model in models]


def train(windows: torch.Tensor, length: int) -> None:
    """Take `length` steps on windows int64[n m, t + 1].

    An outer step follows each period.
    """
    for step in range(1, length + 1):
        for model, optimizer, shard in zip(models, optimizers, windows.chunk(len(models)), strict=True):
            batch = shard[torch.randint(len(shard), (work.BATCH_SIZE,))]
            optimizer.zero_grad()
            functional.cross_entropy(model(batch[:, :-1]).flatten(0, 1), batch[:, 1:].flatten()).backward()
            optimizer.step()
        if step % work.DILOCO_PERIOD == 0:
            for name, shared in server.named_parameters():
                shared.grad = shared.data - sum(model.get_parameter(name).data for model in models) / len(models)
            outer.step()
            for model in models:
                model.load_state_dict(server.state_dict())


def train_and_test() -> None:
    """Train on a whole text, and print the test loss."""
    arrays, num_steps = work.whole_job()
    inputs, targets, test_inputs, test_targets = (torch.from_numpy(array).long() for array in arrays)
    train(torch.cat([inputs, targets[:, -1:]], 1), num_steps)
    batches = zip(test_inputs.split(work.BATCH_SIZE), test_targets.split(work.BATCH_SIZE), strict=True)
    with torch.no_grad():
        total = sum(functional.cross_entropy(server(x).flatten(0, 1), y.flatten(), reduction="sum") for x, y in batches)
    print(float(total) / test_targets.numel())


if __name__ == "__main__" and sys.argv[1:]:
    train_and_test()
elif __name__ == "__main__":
    work.serve(functools.partial(train, torch.tensor(work.random_windows())))
