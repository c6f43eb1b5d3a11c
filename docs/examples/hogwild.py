"""Record a run of PyTorch processes that share memory without locks, as hogwild.npz."""

import time

import numpy as np
import torch
import torch.multiprocessing as mp

num_workers, steps_per_worker, step_size = 4, 500, 0.05


def work(worker, memory, views, updates, times, start):
    torch.set_num_threads(1)
    torch.manual_seed(worker)
    start.wait()
    for row in range(worker * steps_per_worker, (worker + 1) * steps_per_worker):
        read_began = time.perf_counter_ns()  # one clock for all processes
        view = memory.clone()
        read_ended = time.perf_counter_ns()

        inputs, layers = torch.randn(32, 64), view.requires_grad_().view(65, 32)
        loss = (torch.tanh(inputs @ layers[:64]) @ layers[64] - inputs[:, 0]).square().mean()
        update = -step_size * torch.autograd.grad(loss, view)[0]

        write_began = time.perf_counter_ns()
        memory.add_(update)
        write_ended = time.perf_counter_ns()

        views[row], updates[row] = view.detach(), update
        times[row] = torch.tensor([read_began, read_ended, write_began, write_ended])


if __name__ == "__main__":
    first, num_steps = 0.1 * torch.randn(65 * 32), num_workers * steps_per_worker
    memory = first.clone().share_memory_()
    views, updates = torch.zeros(2, num_steps, len(first)).share_memory_()
    times = torch.zeros(num_steps, 4, dtype=torch.int64).share_memory_()
    mp.spawn(work, (memory, views, updates, times, mp.get_context("spawn").Barrier(num_workers)), num_workers)

    order = times[:, 2].argsort()
    read_began, read_ended, write_began, write_ended = times[order].numpy().T
    all_ended = np.maximum.accumulate(write_ended)  # when this write and all before it had ended
    num_ended = np.searchsorted(all_ended, read_began)
    num_begun = np.minimum(np.searchsorted(write_began, read_ended, side="right"), np.arange(num_steps))
    collides = all_ended[:-1] >= write_began[1:]  # a write began before the earlier ones had ended
    np.savez(
        "hogwild.npz",
        params=np.cumsum(np.vstack([first, updates[order]]), axis=0),
        views=views[order],
        updates=updates[order],
        step_size=step_size,
        staleness=np.arange(num_steps) - num_ended,
        overlapped_writes=num_begun - num_ended,
        write_collided=np.append(False, collides) | np.append(collides, False),
    )
