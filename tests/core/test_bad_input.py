"""Every public function refuses a bad number, name or part by its name and value, before anything is compiled."""

import functools
import importlib
import inspect
import pkgutil

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from expected_errors import rejects
from hypothesis import given, settings, strategies as st
from test_arguments import ABOVE_ZERO, NOT_A_PART, not_an_integer

from elastic_jax import data, devices, metrics, oracles, problems, processes, run, stability
from elastic_jax.algorithms import synchronous_sgd
from elastic_jax.problems import (
    augmentation,
    bleu,
    classification,
    decoding,
    finite_sum,
    language_model,
    logistic,
    normalization,
    quadratic,
    sequences,
    supervised,
    transformer,
)
from elastic_jax.run import _launch

pytestmark = pytest.mark.slow


NOT_A_FUNCTION = st.integers() | st.text(max_size=3) | st.lists(st.integers(), max_size=2)
NOT_A_FLAG = st.none() | st.integers() | st.text(max_size=3) | st.floats()
SHORT_NAMES = ("iid", "map")
"""Valid names that are short enough for Hypothesis to generate."""
NOT_A_NAME = (
    st.none()
    | st.integers()
    | st.text(max_size=3).filter(lambda text: text not in SHORT_NAMES)
    | st.lists(st.text(max_size=2), max_size=2)
)
NOT_A_COUNT = not_an_integer(1)
NOT_A_SEED = not_an_integer(0) | st.none()
NOT_INTEGERS = st.integers() | st.floats() | st.text(max_size=3) | st.none() | st.sampled_from([np.ones(2), {1: 2}])
NOT_FINITE = st.sampled_from([float("nan"), float("inf"), 10**400, True, "0.5", 1j])
BELOW_ZERO = NOT_FINITE | st.floats(max_value=0, exclude_max=True) | st.integers(max_value=-1)
NOT_A_KEY = NOT_A_PART | st.none() | st.sampled_from([np.zeros(2, np.uint32), jax.random.split(jax.random.key(0), 3)])
NOT_A_MAPPING = st.integers() | st.text(max_size=3) | st.lists(st.integers(), max_size=2)
NOT_A_PATH = st.integers() | st.floats() | st.lists(st.text(max_size=2), max_size=2) | st.just(__file__)

QUADRATIC = quadratic.build(num_workers=4, dim=3)
RUN = {
    "algorithm": synchronous_sgd.build(QUADRATIC.oracle, num_workers=4),
    "params": jnp.zeros(3),
    "data": QUADRATIC.data,
    "num_steps": 3,
    "key": jax.random.key(0),
    "progress": False,
}
"""Valid arguments of a run."""

IN_ORACLES = {
    "batch_size": NOT_A_COUNT,
    "takes_key": NOT_A_FLAG,
    "strategy": NOT_A_NAME,
    "chunk": NOT_A_COUNT,
    "num_microbatches": not_an_integer(1) | st.none(),
    "mesh": NOT_A_PART,
    "allow_faults": st.integers() | st.none() | st.just("noise"),
}
FUNCTIONS = [
    *((oracles.from_loss, {"loss": print}, *row) for row in {"loss": NOT_A_FUNCTION, **IN_ORACLES}.items()),
    *(
        (oracles.from_value_and_grad, {"value_and_grad": print}, *row)
        for row in {"value_and_grad": NOT_A_FUNCTION, **IN_ORACLES}.items()
    ),
    *((oracles.from_grad, {"grad": print}, *row) for row in {"grad": NOT_A_FUNCTION, **IN_ORACLES}.items()),
    (oracles.check_data, {"oracle": oracles.from_grad(print), "data": ()}, "num_workers", NOT_A_COUNT | st.none()),
    (oracles.time_strategies, {"params": (), "data": (), "num_workers": 2}, "oracle", NOT_A_PART | st.none()),
    (
        oracles.time_strategies,
        {"oracle": oracles.from_grad(print), "params": (), "data": ()},
        "num_workers",
        NOT_A_COUNT | st.none(),
    ),
    (devices.request_cpu_devices, {}, "num_devices", NOT_A_COUNT | st.none()),
    (devices.make_mesh, {}, "num_devices", NOT_A_COUNT | st.integers(min_value=5)),
    (
        processes.start,
        {},
        "coordinator",
        st.integers() | st.sampled_from(["", "host", "host:", ":80", "host:0", "host:x"]),
    ),
    (processes.start, {"coordinator": "host:80"}, "num_processes", NOT_A_COUNT),
    (
        processes.start,
        {"coordinator": "host:80", "num_processes": 2},
        "process",
        st.integers(min_value=2) | not_an_integer(0),
    ),
    *(
        (function, {name: jnp.zeros(4)}, "mesh", NOT_A_PART | st.none())
        for function, name in (
            (devices.shardings, "state"),
            (devices.place, "state"),
            (devices.place_data, "data"),
            (devices.place_own, "data"),
            (devices.replicate, "tree"),
        )
    ),
    *(
        (run.run, {**RUN, **more}, name, values)
        for name, values, more in (
            ("algorithm", NOT_A_PART | st.none(), {}),
            ("num_steps", NOT_A_COUNT | st.none() | st.integers(min_value=2**31 - 1), {}),
            ("key", NOT_A_KEY, {}),
            ("seeds", NOT_A_COUNT | st.integers(min_value=2**31), {}),
            ("share_schedule", NOT_A_FLAG, {}),
            ("seed_strategy", NOT_A_NAME, {}),
            ("metrics", NOT_A_MAPPING, {}),
            ("chunk", NOT_A_COUNT, {}),
            ("check", NOT_A_NAME, {}),
            ("on_divergence", NOT_A_NAME, {}),
            ("on_change", NOT_A_NAME, {}),
            ("share_batches", NOT_A_FLAG, {}),
            ("mesh", NOT_A_PART, {}),
            ("run_dir", NOT_A_PATH, {}),
            ("checkpoint_every", NOT_A_COUNT, {"run_dir": "never made"}),
            ("config", NOT_A_MAPPING, {}),
            ("config_defaults", NOT_A_MAPPING, {}),
            ("progress", NOT_A_FLAG, {}),
            ("engine", NOT_A_FLAG.filter(lambda value: value is not None), {}),
            ("donate_params", NOT_A_FLAG, {}),
            ("watch", NOT_A_FUNCTION, {}),
        )
    ),
    *(
        (run.footprint, {each: RUN[each] for each in ("algorithm", "params", "data")}, *row)
        for row in {"algorithm": NOT_A_PART | st.none(), "mesh": NOT_A_PART, "metrics": NOT_A_MAPPING}.items()
    ),
    (devices.make_mesh, {}, "devices_per_worker", NOT_A_COUNT | st.none() | st.integers(min_value=5)),
    (devices.own_workers, {"mesh": devices.make_mesh(2)}, "num_workers", NOT_A_COUNT | st.none()),
    (devices.own_workers, {"num_workers": 2}, "mesh", NOT_A_PART | st.none()),
    (language_model.load, {}, "name", st.integers() | st.floats()),
    (language_model.load, {"name": "gcide"}, "root", st.integers() | st.floats()),
    (language_model.load, {"name": None}, "num_subwords", not_an_integer(8) | st.integers(min_value=2**16 + 1)),
    (language_model.load, {"name": None}, "length", NOT_A_COUNT | st.none()),
    (run.seed_key, {"seed": 0}, "key", NOT_A_KEY),
    (augmentation.crop_and_flip, {"images": jnp.zeros((1, 2, 2, 1))}, "key", NOT_A_KEY),
    (
        augmentation.crop_and_flip,
        {"key": jax.random.key(0), "images": jnp.zeros((1, 2, 2, 1))},
        "padding",
        not_an_integer(0),
    ),
    (run.seed_key, {"key": RUN["key"]}, "seed", NOT_A_SEED | st.integers(min_value=2**31)),
    (run.seed_key, {"key": RUN["key"], "seed": 0}, "share_schedule", NOT_A_FLAG),
    (metrics.metric, {"every": 1}, "measure", NOT_A_FUNCTION | st.none()),
    *(
        (
            make,
            {"measure": print, "problem": QUADRATIC, "batch_size": 1},
            "every",
            NOT_A_COUNT | st.none() | st.integers(min_value=2**31),
        )
        for make in vars(metrics).values()
        if inspect.isfunction(make) and "every" in inspect.signature(make).parameters
    ),
    *(
        (make, {"every": 1}, "problem", NOT_A_PART | st.none())
        for make in (
            metrics.objective,
            metrics.weighted_objective,
            metrics.grad_norm_sq,
            metrics.evaluate,
            metrics.test_accuracy,
            metrics.worker_accuracy,
            metrics.client_accuracy,
            metrics.curvature,
        )
    ),
    *(
        (make, {"problem": QUADRATIC, "every": 1}, "summary", NOT_A_NAME)
        for make in (metrics.worker_accuracy, metrics.client_accuracy)
    ),
    (metrics.starting_at, {"measured": metrics.loss(1)}, "step", not_an_integer(0) | st.none()),
    (metrics.starting_at, {"step": 0}, "measured", NOT_A_PART | st.none()),
    (metrics.curvature, {"problem": QUADRATIC, "every": 1}, "num_iterations", NOT_A_COUNT | st.none()),
    (metrics.critical_batch_size, {"every": 1}, "batch_size", NOT_A_COUNT | st.none()),
    (metrics.coprime_interval, {}, "algorithm", NOT_A_PART | st.none()),
    (metrics.promised_state_bytes, {"params": jnp.zeros(3)}, "algorithm", NOT_A_PART | st.none()),
    *((metrics.total_seconds, {"every": 1}, name, NOT_A_PART) for name in ("clock", "link")),
    (stability.largest_step_size, {}, "build", NOT_A_FUNCTION | st.none()),
    (stability.largest_step_size, {"build": synchronous_sgd.build}, "num_workers", NOT_A_COUNT | st.none()),
    (
        stability.largest_step_size,
        {"build": synchronous_sgd.build},
        "curvatures",
        st.integers() | st.floats() | st.sampled_from([(), (0.0,) * 8, (1.0,) * 7, (float("nan"),) * 8]),
    ),
]

WINDOWS = sequences.chain(num_train=40, num_test=4)
IMAGES = data.Dataset(
    "images",
    np.zeros((40, 4, 4, 1), np.float32),
    np.arange(40, dtype=np.int32) % 2,
    np.zeros((4, 4, 4, 1), np.float32),
    np.zeros(4, np.int32),
    2,
)
SENTENCES = sequences.reversal(num_train=40, num_test=4)
IN_PROBLEMS = {
    "num_workers": NOT_A_COUNT | st.none(),
    "dataset": NOT_A_PART,
    "batch_size": NOT_A_COUNT | st.integers(min_value=41),
    "num_calibration": NOT_A_COUNT | st.none(),
    "split": NOT_A_NAME,
    "alpha": ABOVE_ZERO | st.floats(min_value=1e6, exclude_min=True),
    "seed": NOT_A_SEED,
    **{
        name: IN_ORACLES[name]
        for name in ("strategy", "chunk", "num_microbatches", "mesh", "takes_key", "allow_faults")
    },
    "module": NOT_A_PART,
    **dict.fromkeys(("num_examples", "dim", "num_heads", "num_layers", "hidden_width"), NOT_A_COUNT | st.none()),
    **dict.fromkeys(("num_words", "max_length", "num_train", "num_test"), NOT_A_COUNT | st.none()),
    **dict.fromkeys(("widen_factor", "block_size"), NOT_A_COUNT | st.none()),
    "num_classes": not_an_integer(2) | st.none(),
    "reg": BELOW_ZERO | st.none(),
    "noise": BELOW_ZERO | st.none(),
    "init_scale": BELOW_ZERO | st.none(),
    "radius": ABOVE_ZERO,
    "low_curvature": ABOVE_ZERO | st.none(),
    "high_curvature": ABOVE_ZERO | st.floats(max_value=0.1, exclude_max=True),
    "curvature_spread": BELOW_ZERO | st.floats(min_value=1),
    "centre_spread": BELOW_ZERO | st.none(),
    "label_smoothing": BELOW_ZERO | st.floats(min_value=1, exclude_min=True),
    "weight_decay": BELOW_ZERO,
    **dict.fromkeys(
        ("is_tied", "is_bfloat16", "intercept", "is_augmented", "is_rematerialized", "is_scanned"), NOT_A_FLAG
    ),
    "is_standardized": NOT_A_FLAG,
    "dropout": BELOW_ZERO | st.floats(min_value=1) | st.none(),
    "length": NOT_A_COUNT | st.none(),
    "positions": NOT_A_NAME,
    "norm": NOT_A_NAME,
    **dict.fromkeys(("channels", "widths", "head"), NOT_INTEGERS),
    "depth": NOT_A_COUNT | st.sampled_from([0, 4, 9, 17, 18, 21]),
    "width": NOT_A_COUNT | st.none(),
    **dict.fromkeys(("init", "loss"), NOT_A_FUNCTION | st.none()),
    **dict.fromkeys(("measure", "test_measure", "prepare"), NOT_A_FUNCTION),
    "constants": NOT_A_PART,
}
"""{parameter of a problem: values that every problem that has it must refuse}."""
MADE_BY_CODE = {"num_examples", "dim", "num_classes"}
"""Parameters of synthetic data, which are ignored if a data set is given."""


def valid(build, name):
    """Return valid arguments for all parameters but `name`, with little data to keep it fast."""
    takes = inspect.signature(build).parameters
    dataset = SENTENCES if "is_tied" in takes else WINDOWS if "positions" in takes else IMAGES
    given = {"num_workers": 2, "dataset": dataset, "batch_size": 2}
    given |= {
        "depth": 8 if "width" in takes else 16,
        "module": nn.Dense(2),
        "init": print,
        "loss": print,
        "split": "dirichlet",
        "alpha": 1.0,
    }
    given |= {"split": "iid", "alpha": None} if name in MADE_BY_CODE else {}
    left_out = {name} | ({"dataset"} if name in MADE_BY_CODE else set())
    return {each: value for each, value in given.items() if each in takes and each not in left_out}


BUILDS = {
    **{name: problems.problem(name).build for name in problems.names()},
    "supervised": supervised.build,
    "classification": classification.from_module,
    "chain": sequences.chain,
    "copying": sequences.copying,
    "reversal": sequences.reversal,
}
FUNCTIONS += [
    (
        build,
        valid(build, name),
        name,
        IN_PROBLEMS[name] | (st.none() if takes.annotation in (int, "int") else st.nothing()),
    )
    for build in BUILDS.values()
    for name, takes in inspect.signature(build).parameters.items()
    if name in IN_PROBLEMS
]
NO_TEXTS = st.none() | st.integers() | st.text(max_size=3) | st.lists(st.integers(), min_size=1, max_size=2)
FUNCTIONS += [
    (bleu.corpus_bleu, {"references": ["a"]}, "outputs", NO_TEXTS),
    (bleu.corpus_bleu, {"outputs": ["a"]}, "references", NO_TEXTS),
    *(
        (decoding.greedy, {"params": {}, "sources": [[3]], "module": transformer.Transformer(5), "max_length": 4}, *row)
        for row in {"module": NOT_A_PART, "max_length": NOT_A_COUNT, "batch_size": NOT_A_COUNT}.items()
    ),
]
TREES = {
    "params",
    "data",
    "state",
    "tree",
    "views",
    "examples",
    "test_examples",
    "calibration",
    "frozen",
    "labels",
    "sources",
    "images",
}
"""Trees of arrays, and labels, which `test_bad_trees.py` and `problems/test_frozen.py` cover."""
CHECKS_AND_SHAPES = {
    devices.check_mesh,
    devices.check_divisible,
    metrics.check_measure,
    oracles.batch_size,  # takes any oracle
    oracles.chosen_strategy,
    oracles.check_loss,
    oracles.leaf_ranks,
    normalization.of_batch,  # takes any function of any tree
    supervised.compile_evaluation,  # takes any problem
    # what `build` has checked already
    finite_sum.examples,
    logistic.certified,
}


@pytest.fixture(scope="module", autouse=True)
def nothing_is_compiled():
    """Make runs fail before their first key and state, and problems before the search for their minimiser."""
    with pytest.MonkeyPatch.context() as patch:
        for module, name in (
            *((_launch, name) for name in ("seed_key", "start_lane", "execute")),
            (finite_sum, "minimise"),
        ):
            patch.setattr(module, name, None)
        for name in ("check", "has_batch_statistics"):  # cached, since a few models are checked hundreds of times
            patch.setattr(normalization, name, functools.cache(getattr(normalization, name)))
        yield


@pytest.mark.ci
@pytest.mark.parametrize(
    ("function", "others", "name", "values"),
    FUNCTIONS,
    ids=[f"{function.__module__}.{function.__name__}-{name}" for function, _, name, _ in FUNCTIONS],
)
@settings(deadline=None, max_examples=10)
@given(data=st.data())
def test_public_functions_reject(function, others, name, values, data):
    """Every parameter that is not a tree is refused with its name and value."""
    takes = inspect.signature(function).parameters
    value = data.draw(values)
    given_arguments = {**{each: other for each, other in others.items() if each in takes}, name: value}
    rejects(name, value, function, **given_arguments)


def public_functions():
    """Yield the functions of oracles, devices, run and metrics, and those of problems that have an "Args:" section."""
    names = [f"problems.{found.name}" for found in pkgutil.iter_modules(problems.__path__) if found.name[0] != "_"]
    for name in ["oracles", "devices", "run", "metrics", "stability", *names]:
        module = importlib.import_module(f"elastic_jax.{name}")
        for attribute, function in vars(module).items():
            is_own = inspect.isfunction(function) and function.__module__ == module.__name__
            is_judged = name not in names or "Args:\n" in (function.__doc__ or "") or function in BUILDS.values()
            if is_own and is_judged and not attribute.startswith("_"):
                yield function


PUBLIC = list(public_functions())


def unjudged(rows):
    """Return the parameters of public functions that are not in `rows`."""
    judged = {(function, name) for function, _, name, _ in rows}
    return [
        f"{function.__module__}.{function.__name__}-{name}"
        for function in PUBLIC
        if function not in CHECKS_AND_SHAPES
        for name in inspect.signature(function).parameters
        if name not in TREES and (function, name) not in judged and (function, name) != (oracles.check_data, "oracle")
    ]


def test_every_parameter_is_tested():
    """A new public function, or a new parameter of one, needs a row in `FUNCTIONS` with values that it refuses."""
    assert unjudged(FUNCTIONS) == []
    assert unjudged(FUNCTIONS[1:]) == ["elastic_jax.oracles.from_loss-loss"]
    assert len(PUBLIC) > 35


NAMES = [
    (oracles.from_loss, {"loss": print}, "strategy", "unroled", "unrolled"),
    (run.run, RUN, "check", "every_steps", "every_step"),
    (run.run, RUN, "on_divergence", "continu", "continue"),
    (run.run, RUN, "seed_strategy", "lop", "loop"),
    (problems.problem, {}, "name", "transfomer", "transformer"),
    (classification.from_module, valid(classification.from_module, "split"), "split", "by_labels", "by_label"),
    *(
        (build, valid(build, "norm"), "norm", "bach", "batch")
        for build in BUILDS.values()
        if "norm" in inspect.signature(build).parameters
    ),
]


@pytest.mark.parametrize(("function", "others", "name", "value", "closest"), NAMES)
def test_an_unknown_name_proposes_the_closest(function, others, name, value, closest):
    with pytest.raises(ValueError, match=rf" = {value!r} .*mean {closest!r}"):
        function(**{**others, name: value})


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"metrics": {"a": 5}}, r"^metrics\['a'\] = 5 "),
        ({"metrics": {"a.b": metrics.loss(1)}}, r"^metrics .*'a\.b'"),
        ({"metrics": {"a": metrics.Metric(3, 1)}}, r"^metrics\['a'\]\.measure = 3 "),
        ({"metrics": {"a": metrics.Metric(metrics.Running(3, print), 1)}}, r"^metrics\['a'\]\.measure\.start = 3 "),
        ({"metrics": {"a": metrics.Metric(metrics.Running(print, 3), 1)}}, r"^metrics\['a'\]\.measure\.update = 3 "),
        (
            {"metrics": {"a": metrics.Metric(metrics.Running(print, print, 3), 1)}},
            r"^metrics\['a'\]\.measure\.read = 3 ",
        ),
        ({"metrics": {"a": metrics.Metric(metrics.Total(3), 1)}}, r"^metrics\['a'\]\.measure\.per_step = 3 "),
        ({"metrics": {"a": metrics.Metric(print, 0)}}, r"^metrics\['a'\]\.every = 0 "),
        ({"metrics": {"a": metrics.metric(lambda _: "a", 1)}}, r"^measure\(moment\) is the str 'a'"),
        ({"metrics": {"a": metrics.metric(metrics.Total(lambda _: {}), 1)}}, r"^measure\.per_step\(moment\) = \{\}"),
        ({"checkpoint_every": 3}, r"^checkpoint_every = 3 needs a run_dir"),
        ({"mesh": devices.make_mesh(3)}, r"^num_workers = 4 .* 3 devices"),
        ({"mesh": devices.make_mesh(2), "seeds": 2, "seed_strategy": "vmap"}, r"^seed_strategy = 'vmap'"),
        ({"data": iter([QUADRATIC.data]), "check": "chunks"}, r"^check = 'chunks'"),
        ({"data": iter(())}, r"^data ended after 0 batches"),
    ],
)
def test_a_run_refuses_invalid_metrics_and_conflicting_arguments(given, message):
    """Each of the conflicting arguments would be valid on its own."""
    with pytest.raises((TypeError, ValueError), match=message):
        run.run(**{**RUN, **given})
