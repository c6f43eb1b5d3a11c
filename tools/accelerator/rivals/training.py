"""Train a row in PyTorch, in one of three forms.

    in turn, eager      as people write it: a Python loop over the workers, each with its own backward pass
    in turn, compiled   the same under `torch.compile`, in one CUDA graph in which the workers have their own streams
    vmap, compiled      `torch.func.vmap` over workers and seeds under `torch.compile`, in one CUDA graph

In all forms the data are on the device, cuDNN tunes its kernels, and float32 products use TF32, as in JAX.
"""

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import jax
import numpy as np
import torch
import torch._inductor.config
from flax import traverse_util
from torch import Tensor
from torch.nn import functional

from elastic_jax.benchmarks import rows
from elastic_jax.problems import classification
from tools.accelerator import speed
from tools.accelerator.findings import Finding
from tools.accelerator.rivals import methods, models

SCHEDULE_STEPS = 1000
"""Length of the schedule of an asynchronous method, which then repeats."""
MAX_STREAMS = 32
"""PyTorch has no more."""


class Training:
    """The state of a run, and its step."""

    def __init__(self, row: rows.Row, params: Any, *, is_mapped: bool, is_compiled: bool) -> None:
        """Start from flax's `params`, on the GPU if there is one."""
        self.row, self.is_mapped = row, is_mapped
        self.device = torch.device("cuda" if torch.cuda.is_available() else "cpu")
        flat, self.shapes = models.flatten(traverse_util.flatten_dict(jax.device_get(params), sep="/"))
        self.method = methods.METHODS[row.method](
            flat.to(self.device).repeat(row.seeds, row.num_workers, 1), self.shapes
        )
        self.num_steps = 0

        dataset = rows.dataset(row)
        on_device = partial(torch.tensor, device=self.device)
        self.inputs, self.targets = on_device(dataset.train_inputs), on_device(dataset.train_targets).long()
        self.moments = [on_device(moment) for moment in classification.channel_moments(dataset.train_inputs[:4096])]
        self.schedule = on_device(self._draw_schedule())
        self.position = on_device([0])

        # Compiling for a CPU only shows that the code can be traced.
        compiled = partial(
            torch.compile, dynamic=False, backend="inductor" if self.device.type == "cuda" else "aot_eager"
        )
        optimize: Callable[..., Any] = compiled if is_compiled else lambda function: function
        self._of_workers = optimize(torch.func.vmap(torch.func.grad(self.loss)) if is_mapped else self.loss)
        self._update = optimize(self.method.update)
        has_streams = is_compiled and not is_mapped and self.device.type == "cuda"
        self._streams = [torch.cuda.Stream() for _ in range(min(row.num_active, MAX_STREAMS) * has_streams)]
        self._local_step: Callable[[], None] = self._take_local_step

    def step(self) -> None:
        """Take one step."""
        self._local_step()
        self.num_steps += 1
        if self.method.period and self.num_steps % self.method.period == 0:
            self.method.exchange(self.schedule[(self.num_steps - 1) % len(self.schedule)])

    def capture(self) -> None:
        """Warm up, and from then on replay the local step as a CUDA graph."""
        side = torch.cuda.Stream()
        side.wait_stream(torch.cuda.current_stream())
        with torch.cuda.stream(side):
            for _ in range(rows.PERIOD):
                self.step()
        torch.cuda.synchronize()
        graph = torch.cuda.CUDAGraph()
        with torch.cuda.graph(graph):
            self._take_local_step()
        self._local_step = graph.replay

    def draw(self, workers: Tensor) -> Tensor:
        """Return the indices [seeds, k, b] of examples from the workers' shards."""
        size = len(self.inputs) // self.row.num_workers
        shape = (self.row.seeds, len(workers), self.row.batch_size)
        return size * workers[:, None] + torch.randint(size, shape, device=self.device)

    def _draw_schedule(self) -> np.ndarray:
        """Return the active workers of each step, [steps, k]."""
        n, k = self.row.num_workers, self.row.num_active
        if k == n:
            return np.arange(n)[None]
        random = np.random.default_rng(0)
        return np.repeat([random.permutation(n)[:k] for _ in range(SCHEDULE_STEPS)], self.method.period or 1, 0)

    def _take_local_step(self) -> None:
        workers = self.schedule.index_select(0, self.position)[0]
        self.position.add_(1).remainder_(len(self.schedule))
        views = self.method.views(workers)
        indices = self.draw(workers).flatten(0, 1)
        batches = views.flatten(0, 1), self.inputs[indices], self.targets[indices]
        grads = self._of_workers(*batches) if self.is_mapped else self._in_turn(*batches)
        self._update(grads.view(views.shape), workers)

    def _in_turn(self, views: Tensor, inputs: Tensor, targets: Tensor) -> Tensor:
        grads = torch.empty_like(views)
        for stream in self._streams:
            stream.wait_stream(torch.cuda.current_stream())
        for worker, view in enumerate(views):
            with torch.cuda.stream(self._streams[worker % len(self._streams)] if self._streams else None):
                flat = view.detach().requires_grad_()
                grads[worker] = torch.autograd.grad(self._of_workers(flat, inputs[worker], targets[worker]), flat)[0]
        for stream in self._streams:
            torch.cuda.current_stream().wait_stream(stream)
        return grads

    def loss(self, flat: Tensor, inputs: Tensor, targets: Tensor) -> Tensor:
        """Return one worker's loss on a batch."""
        dtype = torch.bfloat16 if self.row.is_bfloat16 else torch.float32
        classify = models.CLASSIFIERS.get(rows.MODELS[self.row.size][self.row.model].problem)
        if classify is None:
            logits = models.language_model(models.unflatten(flat, self.shapes), inputs, dtype)
            return functional.cross_entropy(logits.flatten(0, 1), targets.flatten())
        mean, std = self.moments
        images = ((inputs - mean) / std).to(dtype).permute(0, 3, 1, 2)
        return functional.cross_entropy(
            classify(models.unflatten(flat.to(dtype), self.shapes), images).float(), targets
        )


def configure() -> None:
    """Give PyTorch its fastest settings."""
    torch.backends.cudnn.benchmark = True
    torch.set_float32_matmul_precision("high" if torch.cuda.is_available() else "highest")
    torch.set_num_threads(1)
    # Otherwise the compiler gives up channels last when it meets a grouped convolution.
    torch._inductor.config.force_layout_optimization = True


def of_row(row: rows.Row, is_mapped: bool, is_compiled: bool) -> Iterator[Finding]:
    """Time a row in one form."""
    configure()
    start = rows.build(row)[0].init(jax.random.key(0))
    training = Training(row, start, is_mapped=is_mapped, is_compiled=is_compiled)
    before = training.method.global_params().clone()
    is_on_gpu = training.device.type == "cuda"

    def measure(pace: Any) -> Any:
        if is_compiled and is_on_gpu:
            training.capture()
        return pace.of_calls(training.step, lambda _: torch.cuda.synchronize() if is_on_gpu else None)

    yield from speed.timed(row.size, measure)
    distance = float((training.method.global_params() - before).norm())
    if not 0 < distance < float("inf"):
        raise FloatingPointError(f"the parameters have moved by {distance}")
