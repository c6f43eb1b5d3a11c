"""Keep imports of moved modules working under their former names, with a warning."""

import importlib
import itertools
import sys
import warnings
from collections.abc import Callable, Sequence
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType

from elastic_jax import _namespaces

PACKAGE = "elastic_jax"
HOMES = {
    "base": "fields step_keys",
    "benchmarks.grid": "benchmarks.ideal",
    "benchmarks.rates": "benchmarks.events",
    "cli._benchmarks": "cli.benchmarking cli.beside_peers",
    "cli._runs": "cli.proofs cli.training",
    "cli._sweeps": "cli.sweeping",
    "cli.check": "cli.new",
    "cli.compare": "cli.plot",
    "cli.flags": "cli.distributed",
    "cli.prove": "cli.tighten",
    "clocks": (
        "clocks.checks clocks.clock clocks.closed_forms clocks.distributions clocks.in_a_row clocks.order_statistics "
        "clocks.recorded clocks.speeds clocks.staleness"
    ),
    "compressors.compressor": "compressors.contracted compressors.scopes",
    "compressors.entrywise": (
        "compressors.powers compressors.quantizers compressors.selection compressors.signs compressors.sparsifiers"
    ),
    "compressors.lattice": "compressors.packing compressors.rotation compressors.shared_bits",
    "data.dataset": "data.parts",
    "dry_run": "cli.planning",
    "laws": "laws.contract laws.messages laws.precision laws.steps",
    "mixings": (
        "mixings.colouring mixings.corrected_spread mixings.drawn mixings.fixed mixings.matcha mixings.measured "
        "mixings.mixing mixings.spread"
    ),
    "run._checkpoints": "run.apart run.checkpoints run.worker_checksums",
    "run._dry_runs": "run.planned",
    "run._folder": "run.differences run.records run.run_folder",
    "run._history": "run.history run.measurements",
    "run._launch": "run.launching",
    "run._loop": "run.execution run.feed run.loop run.together",
    "run._program": "run.buffers run.chunks run.program",
    "run._results": "run.outcome run.stored run.sweep_result",
    "run._sweeps": "run.sweeps",
    "schedules": (
        "schedules.assigning schedules.evaluation schedules.jobs schedules.recorded schedules.schedule "
        "schedules.waiting"
    ),
    "shares": "shares.directed shares.drawn shares.shares shares.spread",
    "topologies": "topologies.exchange topologies.graphs topologies.spectra topologies.topology topologies.weights",
    "_core.*": "arguments by_name convolutions descriptions jax_internals products registry texts traces",
    "_methods.*": "bounds duals exchanges meetings",
    "_reports.*": "console provenance",
}
"""{present module: former modules whose contents it has}; `*` stands for the former name."""
PRIVATE = {
    "_core.captured": "_core.closures",
    "_core.collectives": "_engine.collectives",
    "_core.compiled_programs": "_core.compilation_cache",
    "_core.compiled_text": "_engine.hlo_text",
    "_core.convolutions": "_engine.convolutions",
    "_core.crossings": "_metrics.crossings",
    "_core.dataflow": "_engine.dataflow",
    "_core.files": "_io.files",
    "_core.fixed_values": "_engine.constant_propagation",
    "_core.jax_internals": "_engine.jax_internals",
    "_core.kernels": "_engine.kernels",
    "_core.lanes": "_engine.batching",
    "_core.linearity": "_engine.linearity",
    "_core.moved": "_compat.moved",
    "_core.nccl_tests": "_io.nccl_tests",
    "_core.nonzeros": "_core.sparse_matrices",
    "_core.numerals": "_io.numerals",
    "_core.rows_read": "_engine.rows_read",
    "_core.shuffles": "_engine.shuffles",
    "_core.text_blocks": "_io.text_blocks",
    "_core.texts": "_io.texts",
    "_core.traces": "_io.csv_tables",
    "_core.units": "_io.units",
    "_core.work": "_engine.hlo_cost",
    "_methods.channels": "algorithms.asynchronous._channels",
    "_methods.cosines": "algorithms.synchronous._dct",
    "_methods.curvature": "_metrics.curvature",
    "_methods.exchanges": "algorithms.decentralized._exchanges",
    "_methods.fragments": "algorithms.local._fragments",
    "_methods.gradient_groups": "algorithms.local._gradient_groups",
    "_methods.hooks": "algorithms.synchronous._hooks",
    "_methods.meetings": "algorithms.decentralized._meetings",
    "_methods.noise": "_metrics.noise",
    "_methods.outer_momentum": "_metrics.outer_momentum",
    "_methods.packing": "_engine.packing",
    "_methods.rounds": "_metrics.rounds",
    "_methods.servers": "algorithms.local._servers",
    "_methods.timing": "_metrics.timing",
    "oracles.forward_pass": "_engine.forward_pass",
    "run._checkpoints": "run._storage.checkpointing",
    "run._folder": "run._storage.run_folder",
    "run._history": "run._storage.measurements",
    "run._old_rules": "_compat.old_rules",
}
"""{former name: present name} of private modules.

A user's copy of a variant may import these modules.
"""
_FORMER = {former: home.replace("*", former) for home, all_former in HOMES.items() for former in all_former.split()}
MOVED = {former: PRIVATE.get(home, home) for former, home in _FORMER.items()} | PRIVATE
BESIDE = {
    "proofs_check.consistency.declared_bound": "proofs_check.theory.consistency.definition",
    "proofs_check.theory.consistency.declared_bound": "proofs_check.theory.consistency.definition",
    "proofs_check.page.refutations": "proofs_check.worst_cases.refutations",
    "proofs_check.worst_cases.bounds.kinds": "proofs_check.kinds",
    "proofs_check.tightness.kinds": "proofs_check.kinds",
    "proofs_check.own.saved": "proofs_check.worst_cases.saved",
    "proofs_check.tables": "proofs_check.page.tables",
    "proofs_check.tightness.ledger": "proofs_check.worst_cases.ledger",
    "proofs_check.tightness": "proofs_check.worst_cases.bounds",
}
"""{former name: present name} of modules and packages outside the library.

The first entry that fits a name counts.
"""
ELSEWHERE = {
    "_engine.jax_internals": "_engine.jaxprs _engine.xla",
    "cli.train": "cli.flags cli.sweep",
    "laws": "laws._contract laws._global_step laws._messages laws._precision",
    "mixings": "_core.sparse_matrices",
    "run._loop": "_methods.start run._execution run._feed run._first_lanes run._peers run._start",
    "schedules": "schedules._assigning schedules._groups schedules._recorded schedules._waiting",
    "shares": "_core.sparse_matrices",
    "run": "run._launch run._dry_runs run._program",
    "run._storage.checkpointing": "_compat.old_checkpoints",
    "run._storage.run_folder": (
        "_compat.format_1 _core.descriptions run._storage.comparison run._storage.optimizer_trials "
        "run._storage.run_records"
    ),
    "topologies": "_core.products",
}
"""{module: further modules with names that it used to have}."""

RENAMED = {
    "Core": "LoopCarry",
    "MOST_TOLD": "MAX_REPR_LENGTH",
    "PATIENCE": "SHOW_AFTER_SECONDS",
    "carried_on": "update_running",
    "names_apart": "separately_evaluated",
    "one_of_each": "pick_one_per_pair",
    "own": "bundled_package",
    "programs_held_up": "intercept_calls",
    "quick_jit": "jit_fast_compile",
}
"""{former name of a function or constant in one of these modules: its present name}."""


def present(module: str) -> str:
    """Return a library module's present full name, given its former or present name.

    The given name is without the package.
    """
    return f"{PACKAGE}.{MOVED.get(module, module)}"


def _present_name_outside_library(module: str) -> str | None:
    """Return the present name of a module or submodule listed in `BESIDE`, or None."""
    homes = (home + module.removeprefix(old) for old, home in BESIDE.items() if f"{module}.".startswith(f"{old}."))
    return next(homes, None)


def former_names(module: str) -> Callable[[str], object]:
    """Return a module `__getattr__` that finds names that became private or moved."""

    def get(name: str) -> object:
        homes = [] if name.startswith("_") else ELSEWHERE.get(module.removeprefix(f"{PACKAGE}."), "").split()
        owners = [sys.modules[module], *(importlib.import_module(f"{PACKAGE}.{home}") for home in homes)]
        for owner, candidate in itertools.product(owners, (f"_{name}", name, RENAMED.get(name, name))):
            if not name.startswith("__") and candidate in vars(owner):
                return vars(owner)[candidate]
        raise AttributeError(f"module {module!r} has no attribute {name!r}")

    return get


class Finder(MetaPathFinder):
    """Finds the modules in `MOVED`, with a warning that names their present place."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Return the spec of a moved module or of its former parent, or else None."""
        if _present_name_outside_library(fullname):
            return ModuleSpec(fullname, Former())
        package, _, name = fullname.partition(".")
        if package != PACKAGE or not name:
            return None
        if name in MOVED:
            return ModuleSpec(fullname, Former())
        if not any(former.startswith(f"{name}.") for former in MOVED):
            return None
        spec = PathFinder.find_spec(fullname, path, target)
        if spec is not None and spec.submodule_search_locations is None:
            spec.submodule_search_locations = []  # Python searches for submodules only in packages
        return spec


class Former(Loader):
    """Loads the present module under the name of the former one."""

    def exec_module(self, module: ModuleType) -> None:
        """Replace `module` in `sys.modules`, where the import system looks it up."""
        former = module.__name__
        home = _present_name_outside_library(former) or present(former.removeprefix(f"{PACKAGE}."))
        warnings.warn(f"{former} has moved to {home}", DeprecationWarning, stacklevel=2)
        sys.modules[former] = importlib.import_module(home)
        for around in (home, former.rpartition(".")[0]):
            sys.modules[around].__class__ = Package


class Package(_namespaces.Package):
    """The parent of a former module: a package, or the module that has its contents now."""

    def __getattr__(self, name: str) -> object:
        """Return the attribute that had this name in the former module."""
        return former_names(self.__name__)(name)

    def __setattr__(self, name: str, value: object) -> None:
        """Set an attribute, unless a former submodule would replace a function.

        Python does that on import if the submodule has the function's name.
        """
        if not (isinstance(value, ModuleType) and callable(vars(self).get(name))):
            super().__setattr__(name, value)
