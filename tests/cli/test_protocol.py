"""The usual protocol of papers as flags: rounds, the last epochs, the table, and what a rented machine shows."""

import json
import re
import shlex
from pathlib import Path

import numpy as np
import pytest
from commands import exit_status

from elastic_jax import run
from elastic_jax._reports import console

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("as_users_run")]

DIGITS = "--problem mlp --data digits --num-workers 4"


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def command(text):
    assert exit_status(*shlex.split(text), "--json", "out.json") == 0
    return json.loads(Path("out.json").read_text(encoding="utf-8"))


def test_rounds_of_local_epochs_are_counted_and_logged(monkeypatch, capsys):
    monkeypatch.setattr(console, "LOG_SECONDS", 0.0)
    split = "--problem-set split=dirichlet alpha=1 batch_size=64"
    command(f"train --algorithm FedNova {DIGITS} {split} --set local_epochs=2 --num-rounds 3 --run-dir run")
    assert re.search(r"^\d+ / \d+ steps", capsys.readouterr().err, re.MULTILINE)
    (row,) = command("compare run --x rounds")["runs"]
    assert row["totals"]["total_rounds"] == 3
    assert 6 <= row["totals"]["total_epochs"] <= 6 * (1 + 4 * 64 / 1400)  # the last batch of an epoch is filled up


def test_the_table_has_each_cells_step_size_and_the_mean_of_its_last_epochs():
    flags = f"{DIGITS} --num-steps 44 --measure worst_worker_accuracy --measure-last-epochs 2 --num-seeds 2"
    over = "--problem-set split=dirichlet --over alpha=1,0.5 --cell gossip_sgd@alpha=0.5:step_size=0.003"
    command(f"sweep --algorithm ddp,gossip_sgd {flags} {over} --mean-of-last 2 --run-dir sweep")
    _, values = run.read("sweep/alpha=0.5/best/gossip_sgd").history["worst_worker_accuracy"]
    assert ["0.003" in Path(f"sweep/alpha={alpha}/comparison.md").read_text("utf-8") for alpha in (1, 0.5)] == [0, 1]
    assert np.isnan(values[:, :-2]).all()
    lines = Path("sweep/table.tex").read_text(encoding="utf-8").splitlines()
    (line,) = (line for line in lines if line.startswith("gossip"))
    assert re.search(r"[\d.]+", line.split("&")[2])[0] == f"{100 * values[:, -2:].mean():.1f}"


def test_a_warm_up_and_decays_in_epochs():
    schedule = "join_schedules([linear_schedule(0,0.1,epoch),piecewise_constant_schedule(0.1,{epoch:0.1})],[epoch])"
    final = [
        command(f"train --algorithm ddp {DIGITS} --num-steps 40 --set 'step_size={text}' --run-dir {len(text)}")[
            "final"
        ]
        for text in (schedule, schedule.replace("epoch", "11"))  # 1,438 examples in steps of 4 × 32
    ]
    assert final[0] == final[1]


@pytest.mark.ci
def test_the_page_runs_and_shows_the_lines_of_its_example():
    root = Path(__file__).parents[2]
    page = (root / "docs/published_tables.md").read_text(encoding="utf-8")
    source = (root / "experiments/variants/relay_sgd.py").read_text(encoding="utf-8")
    assert all(line in source for line in re.findall(r"```python\n(.*?)```", page, re.DOTALL)[0].splitlines())
    Path("experiments").symlink_to(root / "experiments")
    for line in "".join(re.findall(r"```sh\n(.*?)```", page, re.DOTALL)).replace("\\\n", "").splitlines():
        assert exit_status(*shlex.split(line)[1:]) == 0
    assert len(list(Path("runs").glob("*/table.tex"))) == 2


@pytest.mark.parametrize(("max_points", "written"), [(2000, [0, 10, 20, 29]), (2, [0, 20, 29])])
def test_tensorboard_gets_the_curves(monkeypatch, max_points, written):
    monkeypatch.setattr("elastic_jax.cli._tensorboard.MAX_POINTS", max_points)
    protos = pytest.importorskip("tensorboardX.proto.event_pb2")
    command(f"train --algorithm ddp {DIGITS} --num-steps 30 --tensorboard --run-dir run")
    (file,) = Path("run/tensorboard").iterdir()
    content, losses = file.read_bytes(), {}
    while content:  # a record is its length, a checksum, an event and another checksum
        end = 12 + int.from_bytes(content[:8], "little")
        event, content = protos.Event.FromString(content[12:end]), content[end + 4 :]
        losses.update((event.step, value.simple_value) for value in event.summary.value if value.tag == "loss")
    steps, values = run.read("run").history["loss"]
    stored = dict(zip(steps.tolist(), values.ravel().tolist(), strict=True))
    assert losses == pytest.approx({step: stored[step] for step in written})


@pytest.mark.parametrize(
    ("words", "named"),
    [
        ("train --algorithm fedavg --num-rounds 2 --num-steps 5", "--num-rounds"),
        ("train --algorithm ddp --measure-last-epochs 2", "measure_last_epochs = 2"),
        ("train --algorithm fedavg --set local_epochs=1 period=2", "local_epochs = 1"),
        ("sweep --algorithm ddp,gossip_sgd --over batch_size=2,4 --cell ddp@batch_size=3:step_size=1", "batch_size=2"),
    ],
)
def test_a_mistake_is_named(words, named, capsys):
    assert exit_status(*f"{words} {DIGITS}".split()) == 2
    assert named in capsys.readouterr().err
