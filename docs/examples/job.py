"""Train with a PyTorch parameter server, and write arrivals.csv and job.npz."""

import os
import tempfile
import time

import numpy as np
import torch
import torch.distributed as dist
from torch.nn.utils import parameters_to_vector, vector_to_parameters

num_workers, num_steps = 3, 300
make_optimizer = lambda params: torch.optim.SGD(params, lr=0.1, momentum=0.5)


def serve(model, batches):
    params = parameters_to_vector(model.parameters()).detach()
    optimizer, params.grad = make_optimizer([params]), torch.zeros_like(params)
    read, done = [0] * num_workers, [0] * num_workers
    run = {"params": [params.clone()], "batches": []}
    start = time.perf_counter()
    with open("arrivals.csv", "w") as log:
        print("seconds,worker,read", file=log)
        for t in range(num_steps):
            worker = dist.recv(params.grad)  # from the worker that is first
            print(f"{time.perf_counter() - start},{worker},{read[worker]}", file=log)
            optimizer.step()
            dist.send(params, worker)
            run["params"].append(params.clone())
            run["batches"].append(batches[worker, done[worker]])
            read[worker], done[worker] = t + 1, done[worker] + 1
    np.savez("job.npz", **{name: torch.stack(rows) for name, rows in run.items()})
    for _ in range(num_workers):
        dist.send(torch.full_like(params, torch.nan), dist.recv(params.grad))  # NaN: stop


def work(worker, model, batches, images, labels):
    for batch in batches[worker]:
        loss = torch.nn.functional.cross_entropy(model(images[batch]), labels[batch])
        grad = parameters_to_vector(torch.autograd.grad(loss, list(model.parameters())))
        time.sleep(0.002 * 3**worker)  # slower machines
        params = torch.empty_like(grad)
        dist.send(grad, num_workers)
        dist.recv(params, num_workers)
        if params.isnan().all():
            return
        vector_to_parameters(params, model.parameters())


def main(rank, store, images, labels):
    dist.init_process_group("gloo", init_method=store, rank=rank, world_size=num_workers + 1)
    torch.set_num_threads(1)
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(64, 32), torch.nn.Tanh(), torch.nn.Linear(32, 10)).double()
    shards = torch.arange(len(labels)).view(num_workers, -1)
    batches = shards[:, torch.randint(shards.shape[1], (num_steps + 1, 32))]
    if rank == num_workers:
        serve(model, batches)
    else:
        work(rank, model, batches, images, labels)
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    from sklearn.datasets import load_digits

    os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")  # only this machine; "lo0" on macOS
    images, labels = map(torch.tensor, load_digits(return_X_y=True))
    with tempfile.TemporaryDirectory() as folder:
        torch.multiprocessing.spawn(main, (f"file://{folder}/store", images / 16, labels), num_workers + 1)
