"""Compile the loop of `elastic-jax train` for an H100, and count what a step does; see `thunks`.

    python tests/gpu_compiler/gpu_counts.py local_sgd "swarm_sgd --problem cnn"

Each argument is a variant with flags of `train`. The problem is an MLP with 4.35 million parameters unless they name
another. Options of the compiler come from XLA_FLAGS. Nothing is executed, so these are counts and not times.
"""

import shlex
import sys
import tempfile
from pathlib import Path
from unittest import mock

import jax
import thunks
import tyro

from elastic_jax import _engine, devices
from elastic_jax._core import platforms
from elastic_jax._engine import gpu_compiler, jax_internals
from elastic_jax.benchmarks import rows
from elastic_jax.cli.train import Train
from elastic_jax.run import _footprint

MLP = "--problem mlp --problem-set widths=(2048,2048)"


def counted(compile_with, depth=lambda: 1):
    """Return the counts of a step of the program `compile_with(options)`, and its text."""
    with tempfile.TemporaryDirectory() as folder:
        compiled = compile_with({"xla_dump_to": folder})
        text, buffers = compiled.as_text(), compiled.memory_analysis()
        counts = thunks.Tally(text).of_step(thunks.read(Path(folder)), depth())
    results = buffers.output_size_in_bytes - buffers.alias_size_in_bytes
    counts["memory"] = buffers.argument_size_in_bytes + results + buffers.temp_size_in_bytes
    return counts, text


def of_train(command):
    """Return the same for a variant with flags; "share" is the part of a device's state that is copied."""
    words = shlex.split(f"--algorithm {command} {'' if '--problem ' in command else MLP} --dry-run")
    flags, mesh = tyro.cli(Train, args=words), None
    if flags.num_devices:
        with mock.patch.object(jax, "devices", return_value=jax_internals.spare_cpu_devices(flags.num_devices)):
            mesh = devices.make_mesh(devices_per_worker=flags.devices_per_worker)
    with (
        platforms.tracing_for("gpu"),
        mock.patch.object(Train, "mesh", return_value=mesh),
        mock.patch.object(gpu_compiler, "compile_for", wraps=gpu_compiler.compile_for) as spy,
    ):
        prepared, _ = flags.prepared()
        algorithm, params, data = prepared.algorithm, prepared.params, prepared.problem.data
        given = {name: prepared.start.keywords[name] for name in ("mesh", "metrics", "seeds")} | {"chip": "H100"}
        counts, text = counted(
            lambda options: _footprint.compile_loop(algorithm, params, data, options=options, **given),
            depth=lambda: 1 + bool(spy.call_args.args[1].args[0].apart),
        )
    counts["share"] = counts["copied"] / _footprint.bytes_per_device([spy.call_args.args[2][0].state], mesh)
    return counts, text


def of_row(row, chosen, problem, options):
    """Return the same for the arguments of `speed.of_row`, on an H200."""
    is_batched = row.seeds > 1 and options.get("seed_strategy") != "loop"
    with platforms.tracing_for("gpu"), _engine.switched(options.get("engine")), _engine.choices.trying(**chosen):
        built, algorithm = rows.build(row, **problem)
        params = jax.eval_shape(built.init, jax.random.key(0))
        given = {"seeds": row.seeds if is_batched else None, "chip": "H200"}
        return counted(lambda dump: _footprint.compile_loop(algorithm, params, built.data, options=dump, **given))


def as_text(counts):
    names = ("kernels", "launches", "waits", "computed", "copied", "share", "sorted", "memory")
    return ", ".join(f"{name} {counts[name]:.4g}" for name in names)


if __name__ == "__main__":
    for command in sys.argv[1:]:
        print(f"{command}: {as_text(of_train(command)[0])}", flush=True)
