"""Write the pages of the API reference, one per topic and one per variant."""

from __future__ import annotations

import ast
import importlib
import inspect
import operator
from pathlib import Path
from types import ModuleType
from typing import Any

import docstrings

from elastic_jax import algorithms, base

TOPICS: dict[str, tuple[str, ...]] = {
    "Presets": ("presets",),
    "Your own loop": ("own_loop", "recorder", "proofs_check.implementations"),
    "Contract": ("base", "stacked", "keys", "routes", "invariants"),
    "Runs and sweeps": ("run", "metrics", "optimizers", "comparisons", "tables", "figures", "bands", "stability"),
    "Problems and models": (
        *(
            "problems.supervised",
            "problems.classification",
            "problems.normalization",
            "problems.augmentation",
            "problems.quadratic",
        ),
        *("problems.logistic", "problems.nonconvex_logistic", "problems.log_cosh", "problems.mlp", "problems.cnn"),
        *(
            "problems.lenet",
            "problems.resnet",
            "problems.wide_resnet",
            "problems.vgg",
            "problems.transformer",
            "problems.language_model",
            "oracles",
            "data",
        ),
    ),
    "Simulated time": ("clocks", "links", "schedules", "deadlines", "planning"),
    "Delays, drops and crashes": ("delays", "drops", "crashes", "members", "barriers", "reads", "compensations"),
    "Compressors": ("compressors",),
    "Graphs and mixings": ("topologies", "mixings", "shares", "periods"),
    "Devices": ("devices", "processes", "dry_run", "costs"),
    "Laws and live checks": ("laws", "proofs_check.live", "proofs_check.live.own_loop"),
}
"""{topic: modules}, without the prefix `elastic_jax.`."""
DETAILS = {
    "elastic_jax._engine.packing": "Shards without padding",
    "elastic_jax.run._reading": "Batches of the active workers",
    "proofs_check.evidence": "Evidence for verdicts",
    "proofs_check.own": "Your own statements",
    "proofs_check.recorded": "Recorded runs",
    "proofs_check.worst_cases.bounds": "Worst cases of bounds",
    "proofs_check.worst_cases.stalls": "Stalls",
    "tools.accelerator": "Checks on an accelerator",
}
"""{module: title}: only their docstrings are shown, and their names are not offered to programs."""

FIRST_NAMES: dict[str, str] = {
    "Methods": "presets.ddp presets.diloco presets.fedavg algorithms.local_sgd.build algorithms.gossip_sgd.build "
    "algorithms.parameter_server_sgd.build own_loop.as_optax",
    "Models and data": "problems.supervised.build oracles.from_loss data.load data.batches",
    "Training": "run.run run.sweep run.side_by_side run.load_params devices.make_mesh devices.request_cpu_devices",
    "Metrics": "metrics.objective metrics.test_accuracy metrics.total_bits metrics.total_seconds "
    "metrics.distance_in_updates",
    "The system": "compressors.top_k compressors.qsgd delays.uniform topologies.ring clocks.exponential links.link "
    "planning.plan",
    "Results": "comparisons.read comparisons.compare comparisons.draw tables.save figures.paper",
    "Checks": "proofs_check.live.check_run proofs_check.live.own_loop.checked proofs_check.implementations.check_job "
    "recorder.Recorder",
    "Your own variant": "base.Algorithm base.bind base.info stacked.worker_mean stacked.broadcast",
}
"""{heading: the names that the guides use most}, with which the reference opens."""

FOLDER = Path(__file__).parents[1] / "reference"


def write() -> None:
    """Write all pages into `reference/`."""
    topics = {_slug(topic): _topic(topic, modules) for topic, modules in TOPICS.items()}
    variants = {name: _variant(name, module) for name, module in algorithms.variants().items()}
    details = {_slug(title): f"{_titled(title, '=')}\n.. automodule:: {name}\n" for name, title in DETAILS.items()}
    pages = details | topics | variants | {"index": _index(list(topics))}
    for name, text in pages.items():
        write_page(FOLDER / f"{name}.rst", text)


def write_page(page: Path, text: str) -> None:
    """Write a page if its text has changed; otherwise, Sphinx would build it again."""
    page.parent.mkdir(exist_ok=True)
    if not page.exists() or page.read_text(encoding="utf-8") != text:
        page.write_text(text, encoding="utf-8")


def page_of(file: str) -> Path | None:
    """Return the page that documents a file of the repository, e.g. 'elastic_jax/delays.py', or None."""
    module = file.removesuffix(".py").removesuffix("/__init__").replace("/", ".")
    name = module.rpartition(".")[2]
    if module in DETAILS:
        return FOLDER / f"{_slug(DETAILS[module])}.rst"
    if name in algorithms.variants():
        return FOLDER / f"{name}.rst"
    topics = [topic for topic, modules in TOPICS.items() if module.removeprefix("elastic_jax.") in modules]
    return FOLDER / f"{_slug(topics[0])}.rst" if topics else None


def _index(topics: list[str]) -> str:
    families = {f"{family.capitalize()} variants": list(names) for family, names in algorithms.families().items()}
    lists = [
        f".. toctree::\n   :maxdepth: 1\n   :caption: {caption}\n\n" + "".join(f"   {name}\n" for name in names)
        for caption, names in {"Modules": topics, "Details": list(map(_slug, DETAILS.values())), **families}.items()
    ]
    opening = "These are the names that the guides use most. The pages below have all others.\n"
    tables = [f".. rubric:: {heading}\n\n{_summaries(names.split())}" for heading, names in FIRST_NAMES.items()]
    return "\n".join([_titled("API reference", "="), opening, *tables, *lists])


def _summaries(names: list[str]) -> str:
    """Return a table that links each name, and shows the first line of its docstring."""
    lines = [".. list-table::", "   :widths: 2 3", ""]
    for name in names:
        home, _, attribute = (name if name.startswith("proofs_check") else f"elastic_jax.{name}").rpartition(".")
        module = operator.attrgetter(home.partition(".")[2])(importlib.import_module(home.partition(".")[0]))
        [summary] = docstrings.converted((inspect.getdoc(getattr(module, attribute)) or "").splitlines()[:1])
        shown = f"proofs_check.{attribute}" if name.startswith("proofs_check") else name.removeprefix("own_loop.")
        lines += [f"   * - :py:obj:`{shown} <{module.__name__}.{attribute}>`", f"     - {summary}"]
    return "\n".join(lines) + "\n"


def _topic(topic: str, modules: tuple[str, ...]) -> str:
    parts = [_titled(topic, "=")]
    for name in modules:
        full = name if name.startswith("proofs_check") else f"elastic_jax.{name}"
        parts += [_titled(full, "-"), f".. automodule:: {full}\n", *_members(importlib.import_module(full))]
    return "\n".join(parts)


def _variant(name: str, module: ModuleType) -> str:
    full = module.__name__
    return "\n".join(
        [
            _titled(name, "="),
            f".. automodule:: {full}\n",
            f".. figure:: curves/{name}.svg\n\n   Default arguments, a noisy quadratic, 8 workers; mean of 10 runs.\n",
            f".. autofunction:: {full}.build\n",
            f".. autoclass:: {full}.State\n   :members:\n   :exclude-members: __new__, __init__\n",
        ]
    )


def members(module: ModuleType) -> dict[str, str]:
    """{name: kind} of the functions and classes of a module; of `base` also of the marks for fields of a `State`."""
    kinds: dict[str, Any] = {"function": inspect.isfunction, "class": inspect.isclass}
    imported = _only_imported(module)
    names = [name for name in getattr(module, "__all__", vars(module)) if name not in imported]
    found = {
        name: kind
        for name, value in ((name, getattr(module, name)) for name in names)
        for kind, is_kind in kinds.items()
        if is_kind(value) and name == value.__name__ and not name.startswith("_")  # no aliases
    }
    marks = [name for name, value in vars(module).items() if hasattr(value, "__metadata__")] if module is base else []
    return found | dict.fromkeys(marks, "data")


def _only_imported(module: ModuleType) -> set[str]:
    """Return the names that a module imports for its own use. `import x as x` offers x, as it does to type checkers."""
    lines = [node for node in ast.parse(inspect.getsource(module)).body if isinstance(node, ast.ImportFrom)]
    return {alias.asname or alias.name for line in lines for alias in line.names if alias.asname != alias.name}


def _members(module: ModuleType) -> list[str]:
    """Return directives for what the module offers."""
    options = {"class": "   :members:\n   :exclude-members: __new__, __init__\n"}
    return [
        f".. auto{kind}:: {module.__name__}.{name}\n{options.get(kind, '')}" for name, kind in members(module).items()
    ]


def _titled(title: str, line: str) -> str:
    return f"{title}\n{line * len(title)}\n"


def _slug(topic: str) -> str:
    return topic.lower().replace(",", "").replace(" ", "_")
