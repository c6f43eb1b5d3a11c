"""Train with PyTorch in several processes, which talk through gloo on the loopback interface.

    python by_pytorch.py FOLDER

reads the calls and the problem that `side_by_side.by_peer` wrote there, and saves `<case>.<rank>.npz` for each.
"""

import datetime
import json
import os
import sys
from pathlib import Path
from unittest import mock

import numpy as np
import torch
from torch import distributed
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, post_localSGD_hook, powerSGD_hook
from torch.distributed.algorithms.model_averaging import averagers, hierarchical_model_averager
from torch.distributed.optim import PostLocalSGDOptimizer, ZeroRedundancyOptimizer

NAMES = {
    "DDP": torch.nn.parallel.DistributedDataParallel,
    "SGD": torch.optim.SGD,
    "AdamW": torch.optim.AdamW,
    "StepLR": torch.optim.lr_scheduler.StepLR,
    "clip_grad_norm_": torch.nn.utils.clip_grad_norm_,
    "ZeroRedundancyOptimizer": ZeroRedundancyOptimizer,
    "PostLocalSGDOptimizer": PostLocalSGDOptimizer,
    "PeriodicModelAverager": averagers.PeriodicModelAverager,
    "HierarchicalModelAverager": hierarchical_model_averager.HierarchicalModelAverager,
    "PostLocalSGDState": post_localSGD_hook.PostLocalSGDState,
    "post_localSGD_hook": post_localSGD_hook.post_localSGD_hook,
    "PowerSGDState": powerSGD_hook.PowerSGDState,
    "powerSGD_hook": powerSGD_hook.powerSGD_hook,
    "fp16_compress_hook": default_hooks.fp16_compress_hook,
}
"""Names that the calls may use, besides `net`, its `params`, `pair`, and the results of earlier calls."""


def network(start):
    """Return the tanh network whose parameters are `start`: weight, bias, weight, ..."""
    layers = []
    for weight, bias in zip(start[::2], start[1::2], strict=True):
        layer = torch.nn.Linear(*weight.T.shape, dtype=torch.float64)
        layer.load_state_dict({"weight": torch.tensor(weight), "bias": torch.tensor(bias)})
        layers += [layer, torch.nn.Tanh()]
    return torch.nn.Sequential(*layers[:-1])


def flat(net):
    """Return a copy of all parameters, as one vector."""
    return torch.nn.utils.parameters_to_vector(net.parameters()).detach().numpy()


def read(folder):
    """Return the calls of each case, the first parameters, and inputs and targets [steps, workers, batch, ...]."""
    with np.load(folder / "problem.npz") as file:
        inputs, targets, *start = file.values()
    return json.loads((folder / "calls.json").read_text()), start, torch.tensor(inputs), torch.tensor(targets)


def train(calls, net, inputs, targets, pair):
    """Return this rank's parameters before each step, [steps, d]. `calls` has an expression for each role."""
    made = NAMES | {"net": net, "model": net, "params": list(net.parameters()), "pair": pair}
    for role, call in calls.items():
        if role != "clip":
            made[role] = eval(call, made)
    views = []
    for batch, target in zip(inputs, targets, strict=True):
        views.append(flat(net))
        made["optimizer"].zero_grad()
        torch.nn.functional.mse_loss(made["model"](batch), target).backward()
        if "clip" in calls:
            eval(calls["clip"], made)
        made["optimizer"].step()
        if "scheduler" in calls:
            made["scheduler"].step()
        if "averager" in calls:
            made["averager"].average_parameters(made["params"])
    return np.stack(views)


def keeping(function, results):
    """Return `function`, which also appends what it returns to `results`."""

    def call(*arguments, **keywords):
        results.append(function(*arguments, **keywords))
        return results[-1]

    return call


def work(rank, folder):
    """Take part in all cases, one after the other."""
    cases, start, inputs, targets = read(folder)
    distributed.init_process_group(
        "gloo", (folder / "store").as_uri(), datetime.timedelta(minutes=2), world_size=inputs.shape[1], rank=rank
    )
    pair, _ = distributed.new_subgroups(2)
    for name, calls in cases.items():
        net, drawn = network(start), []
        with mock.patch("torch.randn", keeping(torch.randn, drawn)):  # only PowerSGD draws: its first Q, [1, in, rank]
            views = train(calls, net, inputs[:, rank], targets[:, rank], pair)
        np.savez(folder / f"{name}.{rank}.npz", views, *(factor[0] for factor in drawn))
    distributed.destroy_process_group()


if __name__ == "__main__":
    os.environ["GLOO_SOCKET_IFNAME"] = "lo0" if sys.platform == "darwin" else "lo"
    torch.set_num_threads(1)
    place = Path(sys.argv[1]).resolve()
    # Forked processes need not import PyTorch again.
    torch.multiprocessing.start_processes(work, (place,), nprocs=read(place)[2].shape[1], start_method="fork")
