"""The queue, in the order of value: is it right, which form is fastest, the rows and their rivals, the papers."""

from collections.abc import Iterator
from importlib.util import find_spec

from elastic_jax._engine import choices
from elastic_jax.benchmarks import rows
from elastic_jax.benchmarks.rows import Row
from tools.accelerator import candidates, commands, pack
from tools.accelerator.job import Job

DEVICE = Job("device", 40, ".device:about")
DEFAULTS = candidates.Candidate()
ON_CPU = {"JAX_PLATFORMS": "cpu"}
DETERMINISTIC = "--xla_gpu_deterministic_ops=true"
ONE_REGION = {"XLA_PYTHON_CLIENT_PREALLOCATE": "true", "XLA_PYTHON_CLIENT_MEM_FRACTION": "0.05"}
"""An allocator that grows gives an array a whole new region, such as 256 MiB for 160 MB, and counts all of it."""
SECONDS = {"ResNet-20": 60, "VGG-11": 45, "LeNet": 30, "GPT-2": 70, "WRN-16-4": 50, "CNN": 30}
"""{model: planned seconds of a job that times it}."""
WITH_SCORES = 72
"""Gigabytes of GPT-2 if its attention writes the scores."""
RIVALS = {"in turn, eager": (False, False), "in turn, compiled": (False, True), "vmap, compiled": (True, True)}
"""{form of PyTorch: whether it is mapped, and whether it is compiled}."""
SIMULATORS = {"FedJAX": ("fedjax", {}), "pfl-research": ("pfl", ON_CPU)}
"""{simulator: its package, and the environment of its jobs}."""
UNRACED = (Row("WRN-16-4", "local SGD", 16, 32), Row("CNN", "gossip", 16, 32))
"""Networks that are not in the race, on which the table of choices is confirmed."""


def queue(size: str) -> list[Job]:
    """Return all jobs at the size "full" or "small"; those that need PyTorch only if it is installed."""
    has_torch = find_spec("torch") is not None
    return [*_right(size, has_torch), *_race(size), *_rows(size), *(_rivals(size) if has_torch else ()), *_papers(size)]


def _right(size: str, has_torch: bool) -> Iterator[Job]:
    yield Job("right: the README's first command", 50, ".commands:first_of_readme")
    for model in commands.RESUMED:
        yield Job(f"right: resuming, {model}", 100, ".commands:resume", (model, "", None))
        yield Job(f"right: resuming, {model}, deterministic", 100, ".commands:resume", (model, DETERMINISTIC, 0))
    yield Job("right: variants", 60, ".agreement:variants", (size,))
    for model in ("resnet", "language_model", "cnn", "lenet"):
        yield Job(f"right: {model}", 120 if model == "resnet" else 60, ".agreement:model", (size, model))
    for name, cases in {
        "four families": ("asynchronous", "local", "gossip", "top-k"),
        "quantisers": ("quantised swarm", "quantised"),
        "Muon, a CNN, bfloat16": ("Muon", "CNN", "bfloat16"),
    }.items():
        yield Job(f"right: --prove, {name}", 80, ".features:proofs", cases)
    yield Job("right: as_optax", 20, ".features:own_loop")
    yield Job("right: memory", 30, ".memory:states", (size,), ONE_REGION, gigabytes=8)
    yield Job("right: a worker on several devices", 60, ".meshes:two_axes", (size,))
    if has_torch:
        yield Job("right: the recorder", 40, ".commands:recorded_job")


def _timing(name: str, row: Row, size: str, candidate: candidates.Candidate = DEFAULTS) -> Job:
    has_scores = row.model == "GPT-2" and candidate.chosen.get("attention", choices.TABLE["gpu"].attention) == "xla"
    gigabytes = WITH_SCORES if has_scores else _gigabytes(row)
    return Job(name, SECONDS[row.model], ".speed:of_row", (row.at(size), *candidate), gigabytes=gigabytes)


def _gigabytes(row: Row) -> float:
    return {"GPT-2": 40, "VGG-11": 4}.get(row.model, 2 + row.num_examples / 5000)


def _race(size: str) -> Iterator[Job]:
    for row, names in candidates.RACES.items():
        for name in names:
            candidate = candidates.CANDIDATES[name]
            chosen = candidates.START._replace(**candidate.chosen)._asdict()
            yield _timing(f"race: {row.name}: {name}", row, size, candidate._replace(chosen=chosen))
    for name, chosen in candidates.EVALUATIONS.items():
        yield Job(f"race: evaluation: {name}", 40, ".speed:of_evaluation", (candidates.EVALUATED.at(size), chosen))


def _rows(size: str) -> Iterator[Job]:
    for row in (*rows.ROWS, *UNRACED):
        yield _timing(f"row: {row.name}", row, size)
    for row in UNRACED:
        yield _timing(f"plain: {row.name}", row, size, candidates.Candidate(options={"engine": False}))
        yield _timing(f"without patches: {row.name}", row, size, candidates.Candidate(candidates.START._asdict()))
    yield Job(f"proved: {rows.RESNET.name}", 100, ".speed:with_checks", (rows.RESNET.at(size),))
    for row in (rows.RESNET, rows.LENET, rows.GPT):
        job = _timing(f"deterministic: {row.name}", row, size)
        gigabytes = WITH_SCORES if row == rows.GPT else job.gigabytes  # the flag turns off cuDNN's attention
        yield job._replace(environment={"XLA_FLAGS": DETERMINISTIC}, gigabytes=gigabytes)
    yield Job("floor: copy", 30, ".speed:of_copy", (size,))
    for row in dict.fromkeys(row.as_one_model() for row in rows.ROWS):
        yield _timing(f"floor: {row.name}", row, size)
    for count in (1, 4, 16):
        row = rows.RESNET._replace(num_workers=count).at(size)
        yield Job(f"part: ResNet-20, {count} × 32, gradients alone", 50, ".speed:of_gradients", (row,))
    server = rows.RESNET._replace(method="server")
    yield Job(f"part: {server.name}, without gradients", 30, ".speed:without_gradients", (server.at(size),))
    yield Job("estimates of dry runs", 80, ".estimates:check_estimates", (size,))


def _rivals(size: str) -> Iterator[Job]:
    for form, (is_mapped, is_compiled) in reversed(RIVALS.items()):
        for row in rows.ROWS:
            # Workers in turn also take their seeds in turn, and asynchronous steps have too few workers to map.
            if row.num_active == row.num_workers if is_mapped else row.seeds == 1:
                seconds = SECONDS[row.model] * (2 if is_compiled else 0.5)
                arguments = row.at(size), is_mapped, is_compiled
                yield Job(
                    f"PyTorch: {row.name}: {form}",
                    seconds,
                    ".rivals.training:of_row",
                    arguments,
                    ON_CPU,
                    _gigabytes(row),
                )
    for simulator, (package, environment) in SIMULATORS.items():
        if find_spec(package) or (pack.SIMULATORS / package).exists():
            for row in (row for row in rows.ROWS if row.method == "FedAvg" and row.seeds == 1):
                yield Job(
                    f"{simulator}: {row.name}", 25, ".rivals.simulators:of_row", (row.at(size), simulator), environment
                )


def _papers(size: str) -> Iterator[Job]:
    name = "how_many_to_wait_for"
    yield Job(f"paper: {name}", 90, ".commands:reproduce", (name, "paper" if size == "full" else "smoke", 300))
    yield Job("paper: a row of relay_sgd", 150, ".published:relay_row", (size,))
    if size == "full":
        for folder in sorted(pack.FOLDER.glob("data/*")):
            for split in ("dirichlet", "iid", "1_class", "2_classes", "3_classes"):
                arguments = "niid_bench", "small", 480, f"--set datasets={folder.name} splits={split}", 4
                yield Job(f"paper: niid_bench, {folder.name}, {split}", 130, ".commands:reproduce", arguments)
