"""Measure what it costs to watch a job and to describe it, and store the rows in docs/measurements.

    python -m tools.recorder_cost [watch] [describe]

`watch` needs PyTorch and transformers, and downloads DistilGPT-2. `describe` needs 6 GB of disk for a while.
"""

import importlib
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy as np

from elastic_jax.recorder import Recorder
from tools import store_benchmarks

NUM_WORKERS, NUM_TENSORS, NUM_ENTRIES = 8, 128, 32
JOBS = {"diloco": "DiLoCo --set period=20", "gossip": "gossip_sgd --set", "ddp": "DDP --set"}
"""{job: its method}."""
STEP_SIZE = 0.01


def time_watching(folder: Path, num_pairs: int = 30) -> None:
    """Train two copies of DistilGPT-2 in turn, of which one is watched."""
    torch, transformers = (importlib.import_module(name) for name in ("torch", "transformers"))
    models = [transformers.GPT2LMHeadModel.from_pretrained("distilbert/distilgpt2").train() for _ in range(2)]
    optimizers = [torch.optim.AdamW(model.parameters(), 5e-5) for model in models]
    Recorder(folder, rank=0, num_workers=1).watch(models[1], optimizers[1])
    seconds = np.zeros((2 + num_pairs, 2))
    for pair, times in enumerate(seconds):
        tokens = torch.randint(50257, (4, 64))
        for side in (0, 1)[:: 1 if pair % 2 else -1]:
            started_at = time.perf_counter()
            optimizers[side].zero_grad()
            models[side](tokens, labels=tokens).loss.backward()
            optimizers[side].step()
            times[side] = time.perf_counter() - started_at
    plain, watched = np.median(seconds[2:], axis=0)
    print(f"A step of DistilGPT-2 on 4 × 64 tokens: {plain:.3f} s, and {watched / plain:.3f} times that if watched.")

    # That difference is within the noise. The hooks cost the same on a narrow model, whose steps are short.
    config = transformers.GPT2Config(n_layer=6, n_embd=12, vocab_size=64, bos_token_id=0, eos_token_id=0)
    models = [transformers.GPT2LMHeadModel(config) for _ in range(2)]
    optimizers = [torch.optim.AdamW(model.parameters()) for model in models]
    Recorder(folder / "narrow", rank=0, num_workers=1).watch(models[1], optimizers[1])
    seconds = np.zeros((10 * num_pairs, 2))
    for times in seconds:
        for side in (0, 1):
            started_at = time.perf_counter()
            optimizers[side].zero_grad()
            models[side](tokens % 64, labels=tokens % 64).loss.backward()
            optimizers[side].step()
            times[side] = time.perf_counter() - started_at
    added = float(np.diff(np.median(seconds, axis=0))[0])
    print(f"On as many narrow tensors, it adds {1e3 * added:.1f} ms: {100 * added / plain:.2f} % of that step.")
    row = {"step (s)": f"{plain:.3f}", "ratio if watched": f"{watched / plain:.3f}", "added (ms)": f"{1e3 * added:.1f}"}
    store_benchmarks.store_rows("watching", [{"model": "DistilGPT-2, 4 × 64 tokens", **row}])


def write_job(folder: Path, job: str, num_steps: int, *, with_grads: bool) -> None:
    """Write what `watch` would for SGD on random gradients into `watched`, and what `record` would into `grads`."""
    random = np.random.default_rng(0)
    anchor = random.standard_normal(NUM_TENSORS * NUM_ENTRIES, np.float32)
    rows: np.ndarray = np.tile(anchor, (NUM_WORKERS, 1))
    momentum = 0 * anchor
    tensors = {f"layer{number}": {"shape": [NUM_ENTRIES], "dtype": "float32"} for number in range(NUM_TENSORS)}
    watchers, recorders = (
        [Recorder(folder / name, rank=rank, num_workers=NUM_WORKERS) for rank in range(NUM_WORKERS)]
        for name in ("watched", "grads")
    )
    for t in range(num_steps):
        own = random.standard_normal(rows.shape, np.float32)
        applied = np.tile(own.mean(0), (NUM_WORKERS, 1)) if job == "ddp" else own
        after = rows - STEP_SIZE * applied
        for rank in range(NUM_WORKERS):
            watchers[rank]._write_step(tensors, [rows[rank], after[rank], applied[rank], own[rank]], {})
            if with_grads:
                recorders[rank]._write("grads", tensors, [rows[rank], own[rank]], {})
        rows = (np.roll(after, 1, 0) + after + np.roll(after, -1, 0)) / 3 if job == "gossip" else after
        if job == "diloco" and t % 20 == 19:
            change = (anchor - rows).mean(0)
            momentum = 0.9 * momentum + change
            anchor = anchor - 0.7 * (change + 0.9 * momentum)
            rows = np.tile(anchor, (NUM_WORKERS, 1))


def time_check(folder: Path, flags: str, expected: str) -> float:
    """Return the median seconds of `elastic-jax check` as a process, whose output must have a phrase."""
    command = [sys.executable, "-m", "elastic_jax.cli", "check", str(folder), *flags.split()]
    seconds = []
    for _ in range(3):
        started_at = time.perf_counter()
        output = subprocess.run(command, check=True, capture_output=True, encoding="utf-8").stdout
        seconds.append(time.perf_counter() - started_at)
        if expected not in output:
            raise RuntimeError(f"check {folder} does not say {expected!r}:\n{output}")
    return statistics.median(seconds)


def time_describing() -> None:
    """Describe each job at two lengths, and replay the gradients of the shorter one."""
    rows = []
    for job, method in JOBS.items():
        described: list[float] = []
        for num_steps in (1000, 10_000):
            with tempfile.TemporaryDirectory() as folder:
                write_job(Path(folder), job, num_steps, with_grads=not described)
                if not described:
                    flags = f"--algorithm {method} optimizer=sgd({STEP_SIZE})"
                    replayed = time_check(Path(folder, "grads"), flags, "Passed")
                described.append(time_check(Path(folder, "watched"), "", f"--algorithm {method.split()[0]}"))
        short, long = described
        seconds = {"1,000 steps (s)": short, "their replay (s)": replayed, "10,000 steps (s)": long}
        rows.append({"job": job} | {heading: f"{value:.2f}" for heading, value in seconds.items()})
        print(rows[-1])
    store_benchmarks.store_rows("describing", rows)


if __name__ == "__main__":
    if "watch" in (sys.argv[1:] or ["watch"]):
        with tempfile.TemporaryDirectory() as scratch:
            time_watching(Path(scratch))
    if "describe" in (sys.argv[1:] or ["describe"]):
        time_describing()
