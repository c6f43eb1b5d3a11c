"""The methods of the rows, in place on flat parameters [seeds, workers, P].

`workers` int64[k] are the active workers of a step, and `grads` are [seeds, k, P].
"""

import collections
import math
from collections.abc import Mapping

import torch
from torch import Tensor

from elastic_jax.benchmarks.rows import FRACTION, MOMENTUM, PERIOD, STEP_SIZE
from elastic_jax.compressors.entrywise import num_kept


class LocalSGD:
    """Steps with momentum, and an average after each period."""

    period = PERIOD

    def __init__(self, params: Tensor, shapes: Mapping[str, tuple[int, ...]]) -> None:
        """Start all workers from `params` [seeds, workers, P]."""
        self.params = params
        self.momenta = torch.zeros_like(params)
        self.sizes = collections.Counter(map(math.prod, shapes.values()))

    def views(self, _workers: Tensor) -> Tensor:
        """Return the parameters at which the active workers compute."""
        return self.params

    def update(self, grads: Tensor, _workers: Tensor) -> None:
        """Do what every step does with its gradients."""
        self.params.add_(self.momenta.mul_(MOMENTUM).add_(grads), alpha=-STEP_SIZE)

    def exchange(self, _workers: Tensor) -> None:
        """Do what follows the last step of a period."""
        self.params.copy_(self.params.mean(1, keepdim=True))

    def global_params(self) -> Tensor:
        """Return x_t, [seeds, P]."""
        return self.params.mean(1)


class FedAvg(LocalSGD):
    """Local SGD whose workers begin each round without momentum."""

    def exchange(self, workers: Tensor) -> None:
        """Average, and reset."""
        super().exchange(workers)
        self.momenta.zero_()


class Gossip(LocalSGD):
    """A step, and then the mean with both neighbours on a ring."""

    period = 0

    def update(self, grads: Tensor, _workers: Tensor) -> None:
        """Step and mix."""
        stepped = self.params.add(self.momenta.mul_(MOMENTUM).add_(grads), alpha=-STEP_SIZE)
        self.params.copy_((stepped + stepped.roll(1, 1) + stepped.roll(-1, 1)) / 3)


class TopK(LocalSGD):
    """Synchronous SGD that sends the largest entries of each leaf, with error feedback."""

    period = 0

    def __init__(self, params: Tensor, shapes: Mapping[str, tuple[int, ...]]) -> None:
        """Start with empty memories."""
        super().__init__(params, shapes)
        self.memories = torch.zeros_like(params)

    def update(self, grads: Tensor, _workers: Tensor) -> None:
        """Compress all leaves of a size in one call."""
        unsent = self.memories.add(self.momenta.mul_(MOMENTUM).add_(grads), alpha=-STEP_SIZE)
        groups = unsent.split([size * number for size, number in self.sizes.items()], -1)
        kept = []
        for size, group in zip(self.sizes, groups, strict=True):
            leaves = group.unflatten(-1, (-1, size))
            indices = leaves.abs().topk(num_kept(FRACTION, size), sorted=False).indices
            kept.append(leaves.scatter(-1, indices, 0.0).flatten(-2))
        self.memories.copy_(torch.cat(kept, -1))
        self.params.add_((unsent - self.memories).mean(1, keepdim=True))

    def global_params(self) -> Tensor:
        """Return the stored parameters plus the mean memory."""
        return (self.params + self.memories).mean(1)


class _Asynchronous(LocalSGD):
    def views(self, workers: Tensor) -> Tensor:
        """Return the rows of the active workers."""
        return self.params.index_select(1, workers)


class Server(_Asynchronous):
    """A parameter server; `params` are what the workers have last read."""

    period = 0

    def __init__(self, params: Tensor, shapes: Mapping[str, tuple[int, ...]]) -> None:
        """Give the server its own parameters and the only momentum."""
        super().__init__(params, shapes)
        self.served = params[:, :1].clone()
        self.momenta = torch.zeros_like(self.served)

    def update(self, grads: Tensor, workers: Tensor) -> None:
        """Apply the gradient, and let its worker read."""
        self.served.add_(self.momenta.mul_(MOMENTUM).add_(grads), alpha=-STEP_SIZE)
        self.params.index_copy_(1, workers, self.served)

    def global_params(self) -> Tensor:
        """Return the server's parameters."""
        return self.served[:, 0]


class Swarm(_Asynchronous):
    """Two workers take two steps, and average."""

    period = 2

    def update(self, grads: Tensor, workers: Tensor) -> None:
        """Step on the pair's rows."""
        momenta = MOMENTUM * self.momenta.index_select(1, workers) + grads
        self.momenta.index_copy_(1, workers, momenta)
        self.params.index_add_(1, workers, momenta, alpha=-STEP_SIZE)

    def exchange(self, workers: Tensor) -> None:
        """Average the pair."""
        self.params[:, workers] = self.params.index_select(1, workers).mean(1, keepdim=True)


class DiLoCo(LocalSGD):
    """Steps of AdamW, and an outer step with Nesterov momentum after each period."""

    def __init__(self, params: Tensor, _shapes: Mapping[str, tuple[int, ...]]) -> None:
        """Create PyTorch's fused optimisers."""
        self.params = params
        self.anchor = params[:, :1].clone()
        self.inner = torch.optim.AdamW([params], STEP_SIZE, weight_decay=0.1, fused=True, capturable=params.is_cuda)
        self.outer = torch.optim.SGD([self.anchor], 0.7, momentum=0.9, nesterov=True, fused=True)

    @torch.compiler.disable
    def update(self, grads: Tensor, _workers: Tensor) -> None:
        """Take the inner step of all workers in one kernel."""
        self.params.grad = grads.contiguous()
        self.inner.step()

    def exchange(self, _workers: Tensor) -> None:
        """Take the outer step."""
        self.anchor.grad = self.anchor - self.params.mean(1, keepdim=True)
        self.outer.step()
        self.params.copy_(self.anchor)


METHODS: Mapping[str, type[LocalSGD]] = {
    "local SGD": LocalSGD,
    "FedAvg": FedAvg,
    "gossip": Gossip,
    "top 1 %": TopK,
    "server": Server,
    "swarm": Swarm,
    "DiLoCo": DiLoCo,
}
