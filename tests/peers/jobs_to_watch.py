"""Real jobs in four processes, of PyTorch, torchft, transformers and accelerate. Each gets a folder."""

import contextlib
import os
import warnings
from pathlib import Path

import recorded_jobs
import torch
import torch.distributed as dist
from accelerate import Accelerator
from accelerate.local_sgd import LocalSGD
from recorded_jobs import N
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.nn.parallel import DistributedDataParallel
from torchft import local_sgd
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainerCallback, TrainingArguments

from elastic_jax.recorder import Recorder

NUM_STEPS = 41


def network(middle=torch.nn.Tanh):
    torch.manual_seed(0)
    net = torch.nn.Sequential(torch.nn.Linear(32, 32), middle(), torch.nn.Linear(32, 32))
    torch.manual_seed(1 + dist.get_rank())
    return net


def loss_of(model):
    inputs = torch.randn(16, 32)
    return torch.nn.functional.cross_entropy(model(inputs), inputs.argmax(1))


def watch(name, model, optimizer):
    return Recorder(name, rank=dist.get_rank(), num_workers=N).watch(model, optimizer)


def train(name, model, optimizer, context=None, *, clip=None, after_step=lambda _: None):
    # before the context adds its hooks in some jobs, and after in the others
    is_first = len(name) % 2
    if is_first:
        watch(name, model, optimizer)
    with context or contextlib.nullcontext():
        if not is_first:
            watch(name, model, optimizer)
        for step in range(NUM_STEPS):
            optimizer.zero_grad()
            loss_of(model).backward()
            if clip:
                torch.nn.utils.clip_grad_norm_(model.parameters(), clip)
            optimizer.step()
            after_step(step)


def add_without_dividing(_, bucket):
    return dist.all_reduce(bucket.buffer(), async_op=True).get_future().then(lambda done: done.value()[0])


def ddp_jobs():
    for name, clip in (("ddp_clipped", 0.01), ("ddp_sum", None), ("ddp_sum_clipped", 0.01)):
        model = DistributedDataParallel(network())
        if "sum" in name:
            model.register_comm_hook(None, add_without_dividing)
        train(name, model, torch.optim.SGD(model.parameters(), 0.05), clip=clip)

    model = DistributedDataParallel(network())
    optimizer = torch.optim.SGD(model.parameters(), 0.05)
    optimizer.register_step_pre_hook(lambda *_: torch.nn.utils.clip_grad_value_(model.parameters(), 0.005))
    train("clipped_entries", model, optimizer)
    model = DistributedDataParallel(network())
    model.register_comm_hook(None, default_hooks.fp16_compress_hook)
    train("fp16_hook", model, torch.optim.SGD(model.parameters(), 0.05))
    model = DistributedDataParallel(network())
    clamp = model.module[0].weight.data.clamp_
    train("clamped", model, torch.optim.SGD(model.parameters(), 0.05), after_step=lambda _: clamp(-0.05, 0.05))

    model = DistributedDataParallel(network(lambda: torch.nn.BatchNorm1d(32)))
    train("batch_norm", model, torch.optim.AdamW(model.parameters()))
    model = DistributedDataParallel(network())
    train("zero", model, ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW))

    net = network()
    net[0].requires_grad_(requires_grad=False)
    model = DistributedDataParallel(net)  # which will never average the gradients of that layer
    train(
        "unfrozen", model, torch.optim.AdamW(net.parameters()), after_step=lambda step: net[0].requires_grad_(step >= 9)
    )


def sharded_jobs():
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("copies", "shards"))
    model = fully_shard(network(), mesh=init_device_mesh("cpu", (N,)))
    train("fsdp", model, torch.optim.AdamW(model.parameters()))

    model = fully_shard(network(), mesh=mesh["shards"])

    def average(step):
        for param in model.parameters() if step % 5 == 4 else ():
            dist.all_reduce(local := param.detach().to_local(), group=mesh["copies"].get_group())
            local /= 2

    train("fsdp_local", model, torch.optim.AdamW(model.parameters()), after_step=average)


def torchft_local_sgd():
    net = network()
    optimizer = torch.optim.AdamW(net.parameters())
    train("torchft_local", net, optimizer, local_sgd.LocalSGD(recorded_jobs.manager(), net, optimizer, 10))


class Watch(TrainerCallback):
    """The callback of the manual."""

    def on_train_begin(self, args, state, control, model, optimizer, **_):  # noqa: ARG002
        """Watch the optimiser that the trainer has made."""
        Recorder("trainer", rank=args.process_index, num_workers=args.world_size).watch(model, optimizer)


def trainer():
    torch.manual_seed(0)
    model = GPT2LMHeadModel(
        GPT2Config(vocab_size=64, n_positions=16, n_embd=16, n_layer=1, n_head=2, bos_token_id=0, eos_token_id=0)
    )
    rows = [{"input_ids": ids, "labels": ids} for ids in torch.randint(64, (256, 16))]
    settings = {
        "max_steps": 12,
        "learning_rate": 0.003,
        "weight_decay": 0.1,
        "warmup_steps": 4,
        "gradient_accumulation_steps": 2,
    }
    args = TrainingArguments(
        "output", use_cpu=True, ddp_backend="gloo", save_strategy="no", report_to=[], disable_tqdm=True, **settings
    )
    Trainer(model, args, train_dataset=rows, callbacks=[Watch()]).train()


def accelerate_local_sgd():
    """`LocalSGD` counts micro-batches, so its 8 are 4 steps."""
    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
    net = network()
    model, optimizer = accelerator.prepare(net, torch.optim.AdamW(net.parameters()))
    watch("accelerate", model, optimizer)
    with LocalSGD(accelerator=accelerator, model=model, local_sgd_steps=8, enabled=True) as averaging:
        for _ in range(2 * NUM_STEPS):
            with accelerator.accumulate(model):
                accelerator.backward(loss_of(model))
                optimizer.step()
                optimizer.zero_grad()
                averaging.step()


def work(rank):
    os.environ.update(
        RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE=str(N), LOCAL_WORLD_SIZE=str(N), MASTER_ADDR="127.0.0.1"
    )
    warnings.filterwarnings("error", "The recording in")
    dist.init_process_group("gloo", Path("store").resolve().as_uri(), rank=rank, world_size=N)
    for name, make in recorded_jobs.JOBS.items():
        train(name, *make(network()))
    for job in (ddp_jobs, sharded_jobs, torchft_local_sgd, accelerate_local_sgd, trainer):
        job()
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    recorded_jobs.launch(work)
