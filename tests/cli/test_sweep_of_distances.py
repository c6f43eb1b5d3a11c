"""`sweep` with a distance as its metric has the distance and its bounds in its record, its table and its figure."""

import csv
import json

import pytest
from commands import exit_status

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("as_users_run")]

FLAGS = "sweep --problem quadratic --num-steps 40 --json out.json --run-dir out --algorithm"


def points_of(flags, folder, monkeypatch):
    monkeypatch.chdir(folder)
    assert exit_status(*f"{FLAGS} {flags}".split()) == 0
    points = json.loads((folder / "out.json").read_text(encoding="utf-8"))["points"]
    rows = csv.DictReader((folder / "out/sweep.csv").read_text(encoding="utf-8").splitlines())
    assert [row["bound"] for row in rows] == [str(point["bound"] or "") for point in points]
    assert (folder / "out/sweep.png").stat().st_size > 10_000
    return points


@pytest.mark.ci
def test_b_and_its_bounds_are_those_of_train(tmp_path, monkeypatch):
    """With a period of 2, a view misses a single step, so that the route's bound is attained."""
    flags = "local_sgd --over period=2,8 --over step_size=0.05,0.1 --metric consistency_constant"
    short, _, _, long = points_of(flags, tmp_path, monkeypatch)
    assert short["value"] == pytest.approx(short["bound"], rel=1e-4)
    assert short["value"] < long["value"] < long["bound"] < long["declared_bound"]
    train = "train --problem quadratic --num-steps 40 --algorithm local_sgd --set period=8 --prove --run-dir one"
    assert exit_status(*train.split()) == 0
    answer = json.loads((tmp_path / "one/proofs.json").read_text(encoding="utf-8"))["consistency"]
    assert (long["value"], long["declared_bound"]) == pytest.approx((answer["constant"], answer["bound"]), rel=1e-4)


@pytest.mark.ci
def test_several_variants_give_one_table(tmp_path, monkeypatch, capsys):
    """Each row is what a sweep of that variant alone gives; a variant needs no --over."""
    monkeypatch.chdir(tmp_path)
    flags = f"{FLAGS} local_sgd,late=delayed_sgd --over local_sgd.period=2,8 --metric consistency_constant"
    assert exit_status(*flags.split()) == 0
    printed = capsys.readouterr().out
    points = json.loads((tmp_path / "out.json").read_text(encoding="utf-8"))["points"]
    rows = csv.DictReader((tmp_path / "out/sweep.csv").read_text(encoding="utf-8").splitlines())
    assert (
        [row["algorithm"] for row in rows] == [point["algorithm"] for point in points] == [*["local_sgd"] * 2, "late"]
    )
    assert printed.count("┏") == 1
    for point in points:
        assert 0 < point["value"] < point["declared_bound"]
        assert f"{point['declared_bound']:.3g}" in printed

    (tmp_path / "alone").mkdir()
    (alone,) = points_of("delayed_sgd --metric consistency_constant", tmp_path / "alone", monkeypatch)
    assert alone | {"algorithm": "late"} == points[2]
    assert exit_status(*flags.split(), "--dry-run") == 0


def test_the_distance_in_updates_of_adam_is_about_the_delay(tmp_path, monkeypatch):
    """Small steps of Adam nearly repeat each other."""
    flags = "delayed_sgd --num-workers 1 --set optimizer=adam(1e-3) --over delays=constant(1),constant(4) --num-seeds 2"
    points = points_of(f"{flags} --metric distance_in_updates", tmp_path, monkeypatch)
    for point, delay in zip(points, (1, 4), strict=True):
        assert 0.9 * delay < point["value"] <= point["bound"] * 1.0001 < delay


def test_a_variant_without_a_route_has_only_its_declared_bound(tmp_path, monkeypatch):
    (point,) = points_of("scaffold_sgd --over period=4 --metric consistency_constant", tmp_path, monkeypatch)
    assert point["bound"] is None
    assert 0 < point["value"] < point["declared_bound"]


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("local_sgd --set optimizer=adam(0.1)", "distance_in_updates"),
        ("local_sgd,gossip_sgd --widen", "not tuned"),
    ],
)
def test_what_has_no_b_is_refused(flags, message, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    assert exit_status(*f"{FLAGS} {flags} --over period=2,8 --metric consistency_constant".split()) == 2
    assert message in " ".join(capsys.readouterr().err.split())
