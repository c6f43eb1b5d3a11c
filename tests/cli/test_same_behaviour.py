"""Commands that do the same job read the same texts, and report the same numbers."""

import dataclasses
import inspect
import json
import sys
from pathlib import Path

import jax
import jax.numpy as jnp
import pytest
from commands import exit_status

from elastic_jax import laws, oracles
from elastic_jax._core import by_name, registry
from elastic_jax.cli import _inputs
from elastic_jax.laws.cases import Case
from elastic_jax.laws.examples import synchronous
from experiments.parts import settings

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("as_users_run")]

CLIENTS = """
import jax.numpy as jnp
from elastic_jax import base, oracles

def build(*, num_workers, is_shifted=False, size="small"):
    scale = {"small": 1.0}[size]
    data = base.Shards(scale * jnp.array([[0.0] * 9, [10.0] * 9]) + bool(is_shifted), jnp.array([9, 1]))
    oracle = oracles.from_loss(lambda x, batch: jnp.mean((x - batch) ** 2) / 2, batch_size=1)
    return base.Problem(oracle, lambda key: jnp.zeros(()), data, lambda x, data: x, lambda x: {}, base.Constants(), 2)
"""
"""Nine examples at 0 and one at 10; the "objective" is x itself."""
FEDAVG = ("--algorithm", "FedAvg", "--num-workers", 2, "--num-steps", 200, "--json", "out.json")
COMMANDS = [("train",), ("sweep", "--over", "step-size=0.1,0.2")]


@pytest.fixture(autouse=True)
def in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    Path("two_clients.py").write_text(CLIENTS, encoding="utf-8")
    yield
    for name in ("two_clients", "changed_sgd"):
        sys.modules.pop(name, None)


def record():
    return json.loads(Path("out.json").read_text(encoding="utf-8"))


def final_x(*command, problem="./two_clients.py"):
    assert exit_status(*command, *FEDAVG, "--problem", problem) == 0
    return round(record()["final"]["objective"] if command[0] == "train" else record()["best"]["value"], 3)


@pytest.mark.parametrize("command", COMMANDS)
def test_federated_presets_weight_clients_by_their_examples(command, capsys):
    assert final_x(*command, "--problem-set", "is_shifted=false") == 1
    assert "worker_weights" in capsys.readouterr().out
    assert final_x(*command, "--problem-set", "is_shifted=false", problem="two_clients.py") == 1
    assert final_x(*command, "--set", "worker_weights=None", "--run-dir", "equal") == 5


@pytest.mark.parametrize("command", COMMANDS)
def test_a_stored_run_continues_with_equal_weights_only_if_they_are_named(command, monkeypatch, capsys):
    command = (*command, "--run-dir", "stored")
    with monkeypatch.context() as earlier:
        earlier.setattr(_inputs, "sizes_as_weights", lambda *_, **__: {})
        assert final_x(*command) == 5
    assert exit_status(*command, *FEDAVG, "--problem", "./two_clients.py") == 2
    assert "worker_weights=None" in capsys.readouterr().err
    assert final_x(*command, "--set", "worker_weights=None") == 5


@pytest.mark.parametrize("command", COMMANDS)
def test_an_error_in_a_users_build_shows_only_the_users_lines(command, capsys):
    assert exit_status(*command, *FEDAVG, "--problem", "two_clients.py", "--problem-set", "size=huge") == 2
    error = capsys.readouterr().err
    assert "KeyError: 'huge'" in error
    assert "two_clients.py, line 6: scale =" in error
    assert error.count(".py") == 1


@pytest.mark.parametrize(
    ("kind", "default", "text", "value"),
    [
        *((bool, True, text, False) for text in ("false", "False", "FALSE", "no", "off")),
        (bool, False, "yes", True),
        (int, 1, "1e3", 1000),
        (float, 1.0, "1/64", 1 / 64),
        (str, "a", "1.10", "1.10"),
        (str, "a", "false", "false"),
        (str, "a", "'b'", "b"),
        (int | None, None, "none", None),
        (tuple[int, ...], (1, 2), "32", (32,)),
        (tuple[int, ...], (1, 2), "(3, 4)", (3, 4)),
        (tuple[bool, ...], (True,), "true,false", (True, False)),
    ],
)
def test_all_commands_read_a_value_by_its_annotation_or_default(kind, default, text, value):
    def annotated(my_value: kind): ...
    def with_default(my_value=default): ...

    config, given = dataclasses.make_dataclass("Config", [("my_value", kind, default)])(), [f"my-value={text}"]
    values = [by_name.assignments(given, flag="--set", of=[each])["my_value"] for each in (annotated, with_default)]
    assert repr([*values, settings.changed(config, given).my_value]) == repr([value] * 3)


def test_unclear_assignments_are_refused():
    for texts, words in ((["flag=flase"], "true or false"), (["flag=true", "flag=false"], "twice")):
        with pytest.raises(ValueError, match=words):
            by_name.assignments(texts, flag="--set", of=[lambda flag=True: flag])


def write_variant(around_step):
    """Write the synchronous example with another `step`, which can call the example's."""
    text = f"""{inspect.getsource(synchronous)}
import functools
usual = step

@functools.wraps(usual)
def step(key, state, data, **given):
    new, info = usual(key, state, data, **given)
    return {around_step}
"""
    Path("changed_sgd.py").write_text(text, encoding="utf-8")


def test_a_sweep_gives_equal_budgets_or_says_that_they_differ(capsys):
    write_variant("usual(key, new, data, **given)")
    flags = (
        "--problem quadratic --num-workers 4 --num-steps 20 --over ddp.step_size=0.1 --final-seeds 1 --json out.json"
    )
    members = "local_sgd.members=trace([[True,True,False,False]])"
    assert exit_status("sweep", "--algorithm", "ddp,changed_sgd.py,local_sgd", *flags.split(), "--set", members) == 0
    spent = [(each["num_steps"], each["totals"]["total_gradients"]) for each in record()["comparison"]["runs"]]
    assert spent == [(20, 80), (10, 80), (20, 40)]
    assert capsys.readouterr().out.count("not equal") == 1


@pytest.mark.parametrize(("other", "is_right"), [("100.0", True), ("101.0", False), ("whole", False)])
def test_some_messages_may_be_sent_whole(other, is_right, monkeypatch):
    choice = "jax.random.bernoulli(base.split_key(key).schedule), whole := 8.0 * stacked.num_bytes(new.params)"
    write_variant(f"new, info._replace(bits_sent=0 * info.bits_sent + jnp.where({choice}, {other}))")
    module = registry.from_user("changed_sgd.py")
    build = module.build
    monkeypatch.setattr(module, "build", lambda *a, **k: build(*a, **k)._replace(message_bits=lambda _: 100))
    with jax.enable_x64(True):
        if is_right:
            laws.law_bits(Case("changed", module))
        else:
            with pytest.raises(AssertionError, match="not multiples of 100"):
                laws.law_bits(Case("changed", module))


def test_a_masked_mean_in_micro_batches_is_refused_unless_it_is_allowed():
    def gradient(**allowed):
        oracle = oracles.from_loss(lambda x, mask: jnp.sum(mask * x**2) / jnp.sum(mask), num_microbatches=2, **allowed)
        return oracle(jax.random.split(jax.random.key(0), 1), jnp.ones(1), jnp.ones((1, 4)), jnp.arange(1))[1]

    with pytest.raises(ValueError, match="Weighted"):
        gradient()
    assert gradient(allow_faults="unweighted_microbatches") == 2  # all parts have the same total
