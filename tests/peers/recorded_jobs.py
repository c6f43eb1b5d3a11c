"""Real jobs of PyTorch and torchft in four processes, in float32, each recorded into a folder of its name.

torchft's `DiLoCo` is the real class. Its `Manager` listens on all interfaces, so a stand-in averages through gloo.
"""

import contextlib
import copy
import os
import sys
from pathlib import Path
from unittest import mock

import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks import post_localSGD_hook as post_local
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.distributed.optim import PostLocalSGDOptimizer
from torchft.local_sgd import DiLoCo

from elastic_jax.recorder import Recorder

N = 4


def manager(*, is_mean=True):
    def allreduce(tensor, **_):
        dist.all_reduce(tensor)
        tensor /= N if is_mean else 1
        return mock.Mock()

    stand_in = mock.Mock(_use_async_quorum=False, allreduce=allreduce)
    stand_in.current_step = lambda: stand_in.should_commit.call_count
    return stand_in


def ddp(net, *, weight_decay=0.1):
    model = torch.nn.parallel.DistributedDataParallel(net)
    return model, torch.optim.AdamW(net.parameters(), 0.003, weight_decay=weight_decay), contextlib.nullcontext()


def post_local_sgd(net, *, warmup_steps=5):
    model = torch.nn.parallel.DistributedDataParallel(net)
    state = post_local.PostLocalSGDState(None, None, 5, post_local_gradient_allreduce=False)
    model.register_comm_hook(state, post_local.post_localSGD_hook)
    sgd = torch.optim.SGD(net.parameters(), 0.05, momentum=0.9)
    return model, PostLocalSGDOptimizer(sgd, PeriodicModelAverager(4, warmup_steps)), contextlib.nullcontext()


def diloco(net, *, num_fragments=1, nesterov=True, is_mean=True, **more):
    inner = torch.optim.AdamW(net.parameters(), 0.003, weight_decay=0.1)
    fragments = [net] if num_fragments == 1 else [net[0], net[2]]
    outer = [torch.optim.SGD(each.parameters(), 0.7, momentum=0.9, nesterov=nesterov) for each in fragments]
    return net, inner, DiLoCo(manager(is_mean=is_mean), fragments, inner, outer, 10, pin_memory=False, **more)


JOBS = {
    "ddp": ddp,
    "ddp_default_decay": lambda net: ddp(net, weight_decay=0.01),
    "post_local": post_local_sgd,
    "post_local_late": lambda net: post_local_sgd(net, warmup_steps=6),
    "diloco": diloco,
    "diloco_sum": lambda net: diloco(net, is_mean=False),
    "diloco_no_nesterov": lambda net: diloco(net, nesterov=False),
    "streaming": lambda net: diloco(net, num_fragments=2, fragment_sync_delay=1, fragment_update_alpha=0.25),
}


def work(rank):
    dist.init_process_group("gloo", Path("store").resolve().as_uri(), rank=rank, world_size=N)
    torch.manual_seed(0)
    start = torch.nn.Sequential(torch.nn.Linear(32, 32), torch.nn.Tanh(), torch.nn.Linear(32, 32))
    torch.manual_seed(1 + rank)
    for name, make in JOBS.items():
        net = copy.deepcopy(start)
        model, optimizer, context = make(net)
        recorder = Recorder(name, rank=rank, num_workers=N)
        with context:
            for _ in range(60):
                inputs = torch.randn(16, 32)
                optimizer.zero_grad()
                torch.nn.functional.cross_entropy(model(inputs), inputs.argmax(1)).backward()
                recorder.record(net.named_parameters())
                optimizer.step()
    dist.barrier()
    dist.destroy_process_group()


def launch(work):
    os.environ["GLOO_SOCKET_IFNAME"] = "lo0" if sys.platform == "darwin" else "lo"
    torch.set_num_threads(1)
    torch.multiprocessing.start_processes(work, nprocs=N, start_method="fork")


if __name__ == "__main__":
    launch(work)
