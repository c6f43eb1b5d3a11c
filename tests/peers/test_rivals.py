"""The rivals of `make accelerator` do the arithmetic of our rows, in the same precision."""

import jax
import numpy as np
import pytest
from flax import traverse_util

from elastic_jax import base
from elastic_jax.benchmarks import rows

torch = pytest.importorskip("torch")

from tools.accelerator.rivals import methods, models, simulators, training  # noqa: E402

pytestmark = [
    pytest.mark.slow,
    pytest.mark.usefixtures("as_users_run"),
    pytest.mark.filterwarnings("ignore:There is a performance drop"),
]
NUM_STEPS = 2 * rows.PERIOD
WORKS = {(row.model, row.method): row.at("small")._replace(seeds=1, is_bfloat16=False) for row in rows.ROWS}


def flat(params):
    return models.flatten(traverse_util.flatten_dict(jax.device_get(params), sep="/"))[0]


def ours(row, batches=None):
    """Return the start, the end and the active workers of a run in which each worker repeats one batch."""
    problem, algorithm = rows.build(row, batch_size=None)
    dataset = rows.dataset(row)
    batches = batches or [
        leaf.reshape(row.num_workers, -1, *leaf.shape[1:])[:, : row.batch_size] for leaf in dataset[1:3]
    ]
    key = jax.random.key(0)
    start = problem.init(key)
    state, step, schedule = algorithm.init(key, start), jax.jit(algorithm.step), []
    for t in range(NUM_STEPS):
        state, info = step(base.step_key(key, t), state, tuple(batches))
        schedule.append(info.workers)
    return start, flat(algorithm.global_params(state)), np.array(schedule)


def distance(row, start, end, schedule, *, is_mapped, seeds=1):
    """Return how far the rival ends from us, relative to how far we have moved."""
    rival = training.Training(row._replace(seeds=seeds), start, is_mapped=is_mapped, is_compiled=False)
    rival.schedule = torch.tensor(schedule).long()
    rival.draw = lambda workers: (
        rows.PERIOD * row.batch_size * workers[:, None] + torch.arange(row.batch_size)
    ).repeat(seeds, 1, 1)
    for _ in range(NUM_STEPS):
        rival.step()
    return float((rival.method.global_params() - end).norm(dim=1).max() / (end - flat(start)).norm())


@pytest.mark.parametrize("work", WORKS, ids=", ".join)
def test_a_rival_ends_where_we_do(work):
    row = WORKS[work]
    run = ours(row)
    assert distance(row, *run, is_mapped=False) < 1e-3
    assert distance(row, *run, is_mapped=True, seeds=2) < 1e-3


def test_a_rival_that_leaves_out_work_is_noticed(monkeypatch):
    monkeypatch.setattr(methods.FedAvg, "exchange", methods.LocalSGD.exchange)
    row = WORKS["LeNet", "FedAvg"]
    assert distance(row, *ours(row), is_mapped=False) > 0.1


@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::SyntaxWarning")
@pytest.mark.parametrize(("simulator", "package"), [("FedJAX", "fedjax"), ("pfl-research", "pfl")])
def test_a_simulator_ends_where_we_do(simulator, package):
    """Each worker has copies of one example, so the order of its batches does not matter."""
    pytest.importorskip(package)
    row = WORKS["LeNet", "FedAvg"]
    shards = [
        np.repeat(leaf[: row.num_workers, None], rows.PERIOD * row.batch_size, 1) for leaf in rows.dataset(row)[1:3]
    ]
    start, end, _ = ours(row, shards)

    def watch(num_steps, params):
        if num_steps == NUM_STEPS:
            raise StopIteration(params if torch.is_tensor(params) else flat(params))

    with pytest.raises(StopIteration) as stopped:
        simulators.SIMULATORS[simulator](row, start, shards, watch)
    assert (stopped.value.value - end).norm() < 1e-3 * (end - flat(start)).norm()


class Products(torch.overrides.TorchFunctionMode):
    """Notes the dtype of each convolution and matrix product."""

    def __init__(self):
        """Begin with none."""
        super().__init__()
        self.dtypes = []

    def __torch_function__(self, function, types, args=(), kwargs=None):
        result = function(*args, **kwargs or {})
        number = {"conv2d": 1, "addmm": 1, "matmul": 1, "scaled_dot_product_attention": 2}.get(function.__name__, 0)
        self.dtypes += [str(args[0].dtype).removeprefix("torch.") for _ in range(number)]
        return result


@pytest.mark.parametrize("row", [rows.RESNET, rows.VGG, rows.LENET, rows.GPT], ids=lambda row: row.model)
def test_a_rival_multiplies_in_our_precision(row):
    from elastic_jax._engine import jaxprs

    row = row.at("small")
    problem, _ = rows.build(row)
    start, batch = problem.init(jax.random.key(0)), tuple(leaf[:2] for leaf in rows.dataset(row)[1:3])
    program = jax.make_jaxpr(problem.oracle.keywords["value_and_grad"].keywords["loss"])(start, batch).jaxpr
    products = [
        each for each in jaxprs.equations(program) if each.primitive.name in ("dot_general", "conv_general_dilated")
    ]
    rival = training.Training(row, start, is_mapped=False, is_compiled=False)
    with Products() as seen:
        rival.loss(flat(start), rival.inputs[:2], rival.targets[:2])
    assert seen.dtypes == [each.invars[0].aval.dtype.name for each in products]
