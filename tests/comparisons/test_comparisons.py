"""Runs are compared by what they spend, in figures and tables that can go into a paper."""

import csv
import itertools
import json
import logging
from pathlib import Path

import numpy as np
import optax
import pytest
from commands import exit_status
from matplotlib import colors, pyplot as plt
from wording import says

from elastic_jax import bands, comparisons, figures, tables
from elastic_jax._core import closures
from elastic_jax._migrations import records
from elastic_jax.comparisons import _settings
from elastic_jax.run import StoredRun, Sweep

STEPS = np.arange(0, 101, 10)
NOISE = np.array([0.02, 0.08, 0.4, 1.0, 3.5])[:, None]
"""Relative values of five seeds, with mean 1."""


def stored(values, *, bits=1e6, config=None, metric="loss"):
    """Return a run with these values [S, 11] whose seeds all send `bits` in a step."""
    sent = np.broadcast_to(bits * (STEPS + 1.0), np.shape(values))
    history = {metric: (STEPS, np.asarray(values, float)[..., None]), "total_bits": (STEPS, sent[..., None])}
    return StoredRun(Path("run"), config or {}, history)


FALLING = stored(NOISE * 10.0 ** (-STEPS / 25))
CHEAP = stored(NOISE * 10.0 ** (-STEPS / 50), bits=1e4)


def shading(axis):
    """Return all heights of the shaded bands of an axis."""
    return np.concatenate([path.vertices[:, 1] for each in axis.collections for path in each.get_paths()])


def test_a_band_on_a_logarithmic_axis_is_that_of_the_logarithm():
    """The mean stays, and both ends are the same factor away; other bands are unchanged."""
    plain = bands.of_mean(NOISE)
    fitted = bands.of_logarithm(plain)
    assert plain.low < 0 < fitted.low
    assert fitted.middle == plain.middle
    assert fitted.high / fitted.middle == pytest.approx(fitted.middle / fitted.low)
    close = 1 + 1e-4 * NOISE
    np.testing.assert_allclose(bands.of_logarithm(bands.of_mean(close)).high, bands.of_root_mean(close).high ** 2)
    ratio = bands.of_positive(np.sum, NOISE)
    assert bands.of_logarithm(ratio) == ratio
    below_zero = bands.of_mean(-NOISE)
    assert bands.of_logarithm(below_zero) == below_zero


@pytest.mark.parametrize("is_first", [True, False])
def test_bands_do_not_reach_the_frame_of_a_logarithmic_axis(is_first):
    """The order in which a curve is drawn and its axis becomes logarithmic makes no difference."""
    with figures.paper():
        figure, axes = figures.panels(1, 1, height=2.0)
        axis = axes[0, 0]
        if is_first:
            axis.set_yscale("log")
        figures.draw(axis, STEPS, bands.of_mean(FALLING.history["loss"][1][..., 0]), color="black")
        assert (shading(axis).min() > 0) == is_first
        axis.set_yscale("log")
        figures.plain_decades(axis)
        expected = bands.of_logarithm(bands.of_mean(NOISE[:, 0]))
        assert shading(axis).max() == pytest.approx(expected.high)
        assert shading(axis).min() == pytest.approx(expected.low * 1e-4)
        assert axis.get_ylim()[0] > 0.2 * shading(axis).min()
        plt.close(figure)


@pytest.mark.slow
def test_axes_are_logarithmic_where_runs_differ_much():
    with figures.paper():
        figure = comparisons.draw({"a": FALLING, "b": CHEAP})
        steps, bits = figure.axes
        assert (steps.get_xscale(), bits.get_xscale(), bits.get_yscale()) == ("linear", "log", "log")
        assert min(shading(steps).min(), shading(bits).min()) > 0
        (alone,) = comparisons.draw({"a": FALLING, "b": FALLING}, x="bits").axes
        assert alone.get_xscale() == "linear"
        (forced,) = comparisons.draw({"a": FALLING}, x="steps", log="x").axes
        assert (forced.get_xscale(), forced.get_yscale()) == ("log", "linear")
        (negative,) = comparisons.draw({"a": stored([-STEPS, -STEPS])}, x="steps", log="xy").axes
        assert (negative.get_xscale(), negative.get_yscale()) == ("log", "linear")
        plt.close("all")


def test_a_sweep_has_bands_above_zero():
    """Both panels are logarithmic: the last values, and the curve of the best point."""
    values = np.array([1.0, 0.1, 0.001])[:, None, None] * NOISE * np.array([1.0, 0.05, 0.01])
    points = tuple({"step_size": size} for size in (0.1, 0.3, 1.0))
    sweep = Sweep(points, {"objective": (np.array([0, 5, 9]), values)}, None, 10, 5, 1, 0.0, 0.0)
    with figures.paper():
        ends, curves = comparisons.draw_sweep(sweep).axes
        assert ends.get_yscale() == curves.get_yscale() == "log"
        assert min(shading(ends).min(), shading(curves).min()) > 0
        plt.close("all")


def test_what_is_spent_until_a_value_and_the_value_after_an_amount():
    """Values are interpolated, and it is clear which run does not get there."""
    line = 1.0 - STEPS / 200  # 0.5 at step 100
    runs = {"long": stored([line, line]), "short": stored([line, line], bits=1e5), "lost": stored([line * np.nan] * 2)}
    rows = comparisons.compare(runs, "loss", after=[("bits", 2e7)], reach=[("loss", 0.9), ("loss", 0.1)])
    after, until = ([getattr(row, name) for row in rows] for name in ("after", "reach"))
    found = [float(each["loss", "bits", 2e7].middle) for each in after]
    np.testing.assert_allclose(found, [0.9, np.nan, np.inf])
    assert [float(each["loss", 0.9]["steps"].middle) for each in until] == pytest.approx([20, 20, np.inf])
    assert [float(each["loss", 0.9]["bits"].middle) for each in until] == pytest.approx([2e7, 2e6, np.inf])
    assert until[0]["loss", 0.1]["bits"].middle == np.inf
    assert until[0]["loss", 0.9]["seconds"] is None
    text = tables.as_markdown(comparisons.table(rows))
    assert "| Mbit to loss 0.9 | Mbit to loss 0.1 |" in text
    assert "| long | 101 | 101 | 0.5 [0.5, 0.5] | 0.9 [0.9, 0.9] | 20 [20, 20] | not reached |" in text
    assert "| 0.5 [0.5, 0.5] | ended before | 2 [2, 2] | not reached |" in text
    assert "| diverged | diverged | not reached | not reached |" in text


def test_a_loss_is_interpolated_in_its_logarithm():
    """It is exact for exponential decay, and ≈ marks a crossing between measurements that are far apart."""
    decay = 10.0 ** (-STEPS / 25)
    (row,) = comparisons.compare(
        {"a": stored([decay] * 2)}, after=[("steps", 5)], reach=[("loss", 0.5), ("loss", 2e-4)]
    )
    assert row.reach["loss", 0.5]["steps"].middle == pytest.approx(25 * np.log10(2))
    assert row.after["loss", "steps", 5].middle == pytest.approx(10**-0.2)
    assert row.rough == {("loss", 0.5): (0, 10)}
    shown = tables.as_markdown(comparisons.table([row], x="bits"))
    assert "| ≈7.5 | 92.5 [92.5, 92.5] |" in shown


def test_a_latex_table_has_the_power_of_ten_in_its_heading():
    """Symmetric bands are written as ±, with as many digits as the band determines."""
    cells = [bands.Band(*map(np.array, (x, x - half, x + half))) for x, half in [(4.81e-4, 7.6e-5), (5.18e-5, 7.8e-6)]]
    latex = tables.as_latex([tables.Column("loss", cells)])
    assert "\\shortstack[r]{loss \\\\ ($\\times 10^{-5}$)}" in latex
    assert "\n$48 \\pm 8$ \\\\\n$5.2 \\pm 0.8$ \\\\\n" in latex
    wide = tables.as_latex([tables.Column("loss", [*cells, bands.Band(*map(np.array, (26.0, 18.4, 36.5)))])])
    assert "$0.00048 \\pm 0.00008$" in wide
    assert "$(5.2 \\pm 0.8) \\cdot 10^{-5}$" in wide
    assert "$26 \\, [18, 36]$" in wide


def test_an_accuracy_is_reached_from_below():
    run = stored([STEPS / 100] * 2, metric="accuracy")
    (row,) = comparisons.compare({"a": run}, "accuracy", reach=[("accuracy", 0.75)])
    assert row.reach["accuracy", 0.75]["steps"].middle == pytest.approx(75)


def test_the_direction_of_a_goal_does_not_depend_on_the_curves():
    def steps(metric, *goal):
        runs = {"learns": stored([STEPS / 100] * 2, metric=metric), "fails": stored([-STEPS / 1e4] * 2, metric=metric)}
        return [
            row.reach[metric, 0.5]["steps"].middle for row in comparisons.compare(runs, metric, reach=[(metric, *goal)])
        ]

    assert steps("test_accuracy", 0.5) == steps("reward", ">=", 0.5) == pytest.approx([50, np.inf])
    assert steps("reward", "<=", 0.5) == [0, 0]
    with pytest.raises(ValueError, match="reward>=VALUE"):
        steps("reward", 0.5)


@pytest.mark.parametrize(
    ("optimizer", "parts", "size"),
    [
        (optax.sgd(0.1), [], "0.1"),
        (optax.adam(0.001, b1=0.8), [{"part": "scale_by_adam", "b1": 0.8}], "0.001"),
        (optax.chain(optax.clip(2.0), optax.sgd(0.3)), [{"part": "clip", "max_delta": 2.0}], "0.3"),
        (optax.inject_hyperparams(optax.sgd)(learning_rate=0.2), None, "0.2"),
        (optax.MultiSteps(optax.sgd(0.4), 2).gradient_transformation(), None, "0.4"),
        (optax.adam(optax.constant_schedule(0.5)), [{"part": "scale_by_adam"}], "0.5"),
        (
            optax.sgd(optax.cosine_decay_schedule(0.1, 50)),
            [],
            "cosine_decay_schedule(decay_steps=50, init_value=0.1)",
        ),
    ],
)
def test_the_step_size_inside_an_optimizer_is_found(optimizer, parts, size):
    found = closures.transforms(optimizer)
    assert _settings.step_size({"optimizers": {"optimizer": found}}) == size
    if parts is not None:
        assert [part for part in found if not _settings._is_rate(part)] == parts


def test_a_captured_variable_without_a_value_is_left_out():
    """An optimiser of the user may define some of its functions only later."""

    def update(updates, state, params=None):
        return (later if params is None else updates), state

    found = closures.transforms(
        optax.chain(optax.GradientTransformation(optax.identity().init, update), optax.sgd(0.2))
    )
    assert _settings.step_size({"optimizers": {"optimizer": found}}) == "0.2"
    later = None


def test_the_step_size_of_a_run_of_train_is_found():
    flags = {"algorithm": "local_sgd", "set": ["period=8", "optimizer=adam(0.001)"], "step_size": None}
    assert _settings.step_size(records.upgraded({"algorithm": {}, "config": flags})) == "0.001"
    assert _settings.step_size({"config": flags | {"set": []}, "arguments": {"step_size": 0.1}}) == "0.1"
    assert _settings.step_size({"config": flags | {"set": ["optimizer=removed(0.1)"]}}) == ""


NAMES = ["=1+1", "a_b & 50 % | τ", "-0.5"]


def test_tables_show_text_literally_in_every_form(tmp_path):
    """Bands are written as ± where they are symmetric, and CSV files have all digits."""
    estimates = [bands.of_mean([1 / 3, 1 / 2, 1 / 3]), bands.Band(*map(np.array, (2.0, 1.0, 4.0))), None]
    columns = [tables.Column("run", NAMES), tables.Column("loss", estimates), tables.Column("steps", [1, 2.5, np.nan])]
    latex = tables.save(columns, tmp_path / "new/t.tex").read_text()
    assert "\\begin{tabular}{@{}lrr@{}}\n\\toprule\nrun & loss & steps \\\\\n\\midrule" in latex
    assert "=1+1 & $0.39 \\pm 0.24$ & $1$ \\\\" in latex
    assert "a\\_b \\& 50 \\% \\textbar{} \\ensuremath{\\tau} & $2.0 \\, [1.0, 4.0]$ & $2.5$ \\\\" in latex
    assert "-0.5 & -- & -- \\\\" in latex
    markdown = tables.save(columns, tmp_path / "t.md").read_text()
    assert "| a_b \\& 50 % \\| τ | 2 [1, 4] | 2.5 |" in markdown
    with tables.save(columns, tmp_path / "t.csv").open(newline="") as file:
        rows = list(csv.reader(file))
    assert rows[0] == ["run", "loss", "loss low", "loss high", "steps"]
    assert [row[0] for row in rows[1:]] == ["'=1+1", "a_b & 50 % | τ", "-0.5"]
    assert float(rows[1][1]) == estimates[0].middle
    assert rows[3][1:] == [""] * 4


SEEN_AS = {
    "in colour": np.eye(3),
    "with protanopia": [
        [0.152286, 1.052583, -0.204868],
        [0.114503, 0.786281, 0.099216],
        [-0.003882, -0.048116, 1.051998],
    ],
    "with deuteranopia": [
        [0.367322, 0.860646, -0.227968],
        [0.280085, 0.672501, 0.047413],
        [-0.01182, 0.04294, 0.968881],
    ],
}
"""Matrices for linear RGB by Machado, Oliveira and Fernandes (2009), for complete colour blindness."""


@pytest.mark.parametrize("matrix", SEEN_AS.values(), ids=SEEN_AS)
def test_curves_can_be_distinguished_without_colour(matrix):
    """The first seven curves differ in their pattern, or by 9 of the 100 units of CIE lightness."""
    curves = figures.CURVES[:7]
    srgb = np.array([colors.to_rgb(curve["color"]) for curve in curves])
    linear = np.where(srgb <= 0.04045, srgb / 12.92, ((srgb + 0.055) / 1.055) ** 2.4)
    luminance = np.clip(linear @ np.transpose(matrix), 0, 1) @ [0.2126, 0.7152, 0.0722]
    lightness = np.where(luminance > 0.008856, 116 * np.cbrt(luminance) - 16, 903.3 * luminance)
    for one, other in itertools.combinations(range(7), 2):
        if curves[one]["linestyle"] == curves[other]["linestyle"]:
            assert abs(lightness[one] - lightness[other]) >= 9


@pytest.mark.slow
@pytest.mark.parametrize("font", figures.FONTS)
def test_fonts_have_every_character_of_a_name(font, tmp_path, caplog):
    name = '_a{b}_c <d> |e| \\f ~^" $5 τ = 8 – 50 % é'
    with figures.paper("column", font=font), caplog.at_level(logging.WARNING):
        figure = comparisons.draw({name: FALLING}, x="steps")
        files = figures.save_twice(figure, tmp_path / "figure")
    assert [record.getMessage() for record in caplog.records] == []
    assert b"/Type3" not in files[1].read_bytes()


@pytest.mark.slow
def test_compare_writes_figure_table_and_record(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    for name in ("runs/a", "runs/b"):
        Path(name).mkdir(parents=True)
        Path(name, "config.json").write_text('{"run": {}}')
        lines = [f"{step},0,loss,0,{1 - step / 4}" for step in range(3)]
        Path(name, "metrics.csv").write_text("\r\n".join(["step,seed,metric,entry,value", *lines, ""]))
    options = ["--x", "steps", "--label", "our method", "SGD", "--reach", "0.75", "--after", "steps=2"]
    assert exit_status("compare", "runs", *options, "--table", "t.tex", "--table", "t.csv", "--json", "c.json") == 0
    assert "a is 'our method'" in capsys.readouterr().out
    record = json.loads(Path("c.json").read_text())
    assert [run["name"] for run in record["runs"]] == ["our method", "SGD"]
    assert record["runs"][0]["after"] == [
        {"metric": "loss", "what": "steps", "amount": 2.0, "value": 0.5, "low": None, "high": None}
        | {"is_rough": False, "between": None}
    ]
    assert record["runs"][0]["reach"][0]["steps"]["value"] == 1
    assert record["runs"][0]["reach"][0]["bits"] is None
    assert record["tables"] == ["t.tex", "t.csv"]
    assert "our method & $0.5$ & $0.5$ & $1$" in Path("t.tex").read_text()
    assert "our method,3,0.5," in Path("t.csv").read_text()
    assert exit_status("compare", "runs", "--columns", "loss", "name", "--table", "t.md") == 0
    assert Path("t.md").read_text().startswith("| loss | run |\n")
    capsys.readouterr()
    for words, message in {
        ("--label", "one"): "--label 'one'; … 2 … a, b",
        ("--table", "t.xls"): "'.xls' is unknown",
        ("--columns", "los"): "column = 'los' … 'loss'",
        ("--reach", "x"): "--reach 'x' … METRIC=VALUE",
        ("--after", "bytes=1"): "`after` = 'bytes' … 'bits'",
        ("--x", "seconds"): "seconds … measured in a, b",
    }.items():
        assert exit_status("compare", "runs", *words) == 2
        assert says(capsys.readouterr().err, message)
