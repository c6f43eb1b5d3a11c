"""`elastic-jax reproduce`: find an experiment by its paper, change it, plan it, and read its answer."""

import dataclasses
import json
import re
from pathlib import Path

import documented
import numpy as np
import pytest
from commands import exit_status
from matplotlib import pyplot
from wording import says

import experiments
from elastic_jax import bands, costs, data, dry_run, figures
from elastic_jax._reports.console import page
from experiments import swarm_against_others, swarm_spread
from experiments.parts import catalogue, hidden, judging, pages, papers, settings
from experiments.parts.answer import Answer
from experiments.parts.experiment import Results, experiment
from experiments.parts.judging import FAILS, HOLDS, PAPER, UNDECIDED, Claim

pytestmark = pytest.mark.slow


ROOT = Path(__file__).parents[2]
STORED = pages.read_answers(ROOT)
SMALL = swarm_against_others.SIZES["small"]


def listed(tmp_path, *words):
    assert exit_status("reproduce", *words, "--json", tmp_path / "list.json") == 0
    return json.loads((tmp_path / "list.json").read_text())


@pytest.mark.parametrize("name", ["SwarmSGD", "swarm-sgd", "1910.12308", "https://arxiv.org/abs/1910.12308v4"])
def test_a_paper_lists_its_experiments_with_the_main_one_first(name, tmp_path, capsys):
    [paper] = listed(tmp_path, name)["papers"]
    assert paper["experiments"][0]["name"] == "swarm_against_others"
    assert paper["experiments"][0]["minutes"] == round(STORED["swarm_against_others"]["seconds"] / 60)
    assert "As accurate as large batches" in capsys.readouterr().out


def test_the_list_has_every_experiment(tmp_path):
    found = listed(tmp_path, "--list")
    assert documented.lacking("reproduce --list", found) == []
    assert {each["name"] for paper in found["papers"] for each in paper["experiments"]} == {*experiments.names()}
    for paper in papers.PAPERS:
        assert papers.find(paper.title) == [paper]
        assert all(paper.experiments.values()), "the main experiment has no row"


@pytest.mark.parametrize("name", experiments.names())
def test_the_cost_of_size_paper_is_that_of_its_configuration(name):
    planned = catalogue.read()[name]["paper"] or {}
    assert planned.get("config") == catalogue.checksum(name), f"run python -m experiments.parts.catalogue {name}"


def test_the_catalogue_is_that_of_the_stored_answers():
    assert catalogue.of_answers(STORED) == catalogue.read(), "run `make docs`"


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("SwarmSDG", "did you mean 'SwarmSGD'"),
        ("2101.00001", "'2101.00001'; elastic-jax reproduce --list"),
        ("--smoke", r"experiment .*missing"),
        ("swarm_spread --list --smoke", "--list runs nothing"),
        ("SGD --smoke", "may mean .*Cooperative SGD or SwarmSGD"),
        ("SwarmSGD --set num_worker=4", "did you mean num_workers"),
        ("SwarmSGD --set num_workers", "needs a value"),
        ("SwarmSGD --set num_workers=4.5", r"num_workers=4.5 .*one or more.*integer"),
        ("SwarmSGD --set num_workers=4,0", "at least 1"),
        ("SwarmSGD --set num_seeds=1", "at least 2, since"),
        ("SwarmSGD --set epochs=nan", "be a number"),
        ("SwarmSGD --set epochs=inf", "must be finite"),
        ("SwarmSGD --set is_searched=2", "true or false"),
        ("SwarmSGD --set dataset=a network.dataset=b", "network.dataset twice"),
        ("SwarmSGD --dry-run --accelerator 24GB", r"'24GB' .* a100.* 24GB,80TFLOPS"),
    ],
)
def test_a_mistake_is_named_before_anything_is_written(words, message, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    assert exit_status("reproduce", *words.split()) == 2
    assert re.search(message, capsys.readouterr().err)
    assert not [*tmp_path.iterdir()]


def test_the_help_of_an_experiment_lists_its_fields(capsys):
    assert exit_status("reproduce", "SwarmSGD", "--help") == 0
    assert re.search(r"network.dataset +│ digits +│ fashion_mnist +│ cifar10 +│ Name of", capsys.readouterr().out)


def test_fields_are_changed_by_their_short_names():
    config = settings.changed(SMALL, ["num_workers=4", "dataset=mine.npz", "depth=20", "num-test=None", "epochs=1e1"])
    changes = {"num_workers": (4,), "network.dataset": "mine.npz", "network.depth": 20, "network.num_test": None}
    assert settings.differences(config, SMALL) == {**changes, "epochs": 10.0}


@pytest.mark.parametrize("name", experiments.names())
def test_every_field_has_a_meaning_and_reads_the_value_that_is_shown(name):
    sizes = experiments.experiment(name).SIZES
    assert [line[0] for line in settings.lines(sizes) if len(line[-1].split()) < 2] == []
    for config in sizes.values():
        shown = {key: settings.as_text(field.value) for key, field in settings.of(config).items()}
        again = settings.of(settings.changed(config, [f"{key}={text}" for key, text in shown.items()]))
        assert {key: settings.as_text(field.value) for key, field in again.items()} == shown


@pytest.mark.parametrize("name", experiments.names())
def test_a_list_takes_the_names_of_all_sizes_and_refuses_others_before_anything_runs(name):
    sizes = experiments.experiment(name).SIZES
    for key, *shown, _ in settings.lines(sizes):
        for config in sizes.values():
            if settings.of(config)[key].kind != tuple[str, ...] or key == "datasets":
                continue
            for text, other in zip(shown, sizes.values(), strict=True):
                if text != "–":
                    changed = settings.changed(config, [f"{key}={text}"])
                    assert settings.of(changed)[key].value == settings.of(other)[key].value
            with pytest.raises(ValueError, match=rf"--set {key} .*'swam'; "):
                settings.changed(config, [f"{key}=swam"])


def test_other_changes_and_another_content_of_a_file_get_another_folder(tmp_path):
    assert (settings.label({}), settings.label({"num_workers": (4,)})) == ("", "-num_workers=4")
    file, labels = tmp_path / "my data.npz", set()
    for content in (b"first", b"second"):
        file.write_bytes(content)
        labels.add(settings.label({"network.dataset": str(file)}))
    assert len(labels) == 2
    assert all(re.fullmatch(r"[\w=,.-]{,50}", label) for label in labels)


@pytest.mark.parametrize(
    ("rule", "band", "verdict"),
    [
        (judging.at_least(-1, "middle"), (0.25, -5.3, 5.8), UNDECIDED),
        (judging.at_least(-1, "middle"), (0.25, -0.5, 1.0), HOLDS),
        (judging.at_most(0, "low"), (0.25, -5.3, 5.8), UNDECIDED),
        (judging.at_most(1, "low").simultaneous, (1.0, 0.99, 1.01), HOLDS),
        (judging.at_most(1, "low"), (0.15, 0.02, 1.26), UNDECIDED),
        (judging.at_least(0, "high"), (0.25, 0.1, 0.4), HOLDS),
        (judging.above(0), (0.25, -5.3, 5.8), UNDECIDED),
        (judging.above(0), (-0.25, -0.4, -0.1), FAILS),
        (judging.near(0, within=0.01), (0.25, -5.3, 5.8), UNDECIDED),
        (judging.near(-1e-5, within=1e-7), (-1.1e-5, -1.2e-5, -1e-5), HOLDS),
        (judging.near(1, within=0.5), (1.2, 1.0, 1.4), HOLDS),
        (judging.near_by_share(2, 0.05), (2.4, 1.9, 2.9), UNDECIDED),
    ],
)
def test_a_claim_that_holds_only_by_a_wide_band_is_undecided(rule, band, verdict):
    assert judging.claim("text", bands.Band(*map(np.asarray, band)), rule).verdict == verdict


def test_the_rule_of_every_stored_claim_with_a_band_is_understood():
    """Else a wide band would go unnoticed. The two other forms require the whole band."""
    held = (each for answer in STORED.values() for each in answer["claims"] if each["holds"])
    by_text = (each for each in held if (each.get("least"), each.get("most")) == judging.NO_LIMITS)
    rules = {each["expected"] for each in by_text if each["low"] != each["high"]}
    known = (judging.LIMIT, judging.VALUE, re.compile(r"within ± .*with the interval|before the end"))
    assert [rule for rule in rules if not any(form.match(rule) for form in known)] == []


def told(capsys, size, config, change=lambda claims: claims):
    claims = change(
        [
            Claim(**each | {"source": PAPER} | {key: each[key] or 0 for key in ("measured", "low", "high")})
            for each in STORED["swarm_against_others"]["claims"]
        ]
    )
    answer = Answer.of_run(swarm_against_others.QUESTION, size, config, claims, 1.0, "")
    answer.tell(page(), Path("folder"))
    return answer, " ".join(capsys.readouterr().out.split())


def test_the_output_ends_with_the_answer_and_names_known_failures(capsys):
    answer, text = told(capsys, "small", SMALL)
    assert "1 fails (as known" in text
    assert text.endswith(swarm_against_others.ANSWER)
    assert (text.count("known to fail"), text.count("FAILS"), answer.status) == (1, 1, 1)
    assert PAPER in {claim.source for claim in answer.claims}


def test_a_new_failure_is_not_called_known_and_does_not_get_the_stored_answer(capsys):
    _, text = told(capsys, "small", SMALL, lambda claims: [dataclasses.replace(claims[0], holds=False), *claims[1:]])
    assert (text.count("known to fail"), text.count("FAILS")) == (1, 2)
    assert says(text, "2 fail (1 known). … stored run")


def test_a_changed_run_is_not_charged_to_the_paper(capsys):
    answer, text = told(capsys, "small", settings.changed(SMALL, ["num_workers=4"]))
    assert says(text, "size small: num_workers=4. … not count")
    assert ({claim.source for claim in answer.claims}, answer.known_to_fail) == ({judging.OURS}, ())


@pytest.mark.parametrize(
    ("name", "given", "counts"),
    [
        ("incomplete_outer_gradients", "text=data/c4.txt", True),
        ("low_communication_training", "text=c4.txt", True),
        ("translation", "corpus=data/wmt17/", True),
        ("translation", "corpus=wmt17/mine.tsv", False),
        ("incomplete_outer_gradients", "text=not_c4.txt", False),
        ("incomplete_outer_gradients", "text=c4.txt period=2", False),
        ("pipeline_delay", "text=c4.txt", False),
    ],
)
def test_only_the_corpus_of_the_paper_counts_for_it(name, given, counts, capsys, tmp_path):
    script = experiments.experiment(name)
    config = settings.changed(script.SIZES["paper"], given.split())
    claim = judging.Claim.exact("ratio", "< 1", 0.5, holds=True, source=PAPER)
    answer = Answer.of_run(script.QUESTION, "paper", config, [claim], 1.0, "")
    answer.tell(page(), tmp_path)
    assert answer.changes
    assert (answer.claims[0].source == PAPER) == counts
    assert ("the result counts" in " ".join(capsys.readouterr().out.split())) == counts


def test_size_smoke_judges_nothing(capsys):
    answer, text = told(capsys, "smoke", swarm_against_others.SIZES["smoke"])
    assert answer.status == 0
    assert not re.search("FAILS|holds", text)


def test_a_change_that_a_claim_cannot_follow_loses_nothing_else(tmp_path):
    def compare(results, _):
        return [results.only(n=64)]

    results = Results([{"n": 4, "loss": np.ones(2)}])
    main = experiment(swarm_spread.QUESTION, lambda *_: results, claims=compare, plot=compare)
    with pytest.warns(UserWarning, match=r"(claims|figure) cannot.*num_workers"):
        main(settings.changed(swarm_spread.SIZES["small"], ["num_workers=4"]), size="small", run_dir=tmp_path / "a")
    assert {"points.csv", "table.md", "answer.json"} <= {path.name for path in (tmp_path / "a").iterdir()}
    with pytest.raises(LookupError):
        main(swarm_spread.SIZES["small"], size="small", run_dir=tmp_path / "b")


@pytest.mark.ci
def test_the_main_experiment_of_a_paper_runs_with_own_data(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    digits = data.load("digits")
    np.savez("mine.npz", **dict(zip(("x_train", "y_train", "x_test", "y_test"), digits[1:5], strict=True)))
    changes = ("num_workers=4", "dataset=mine.npz", "ways=large batch,SGP,swarm", "multipliers=1", "num_seeds=2")
    assert exit_status("reproduce", "SwarmSGD", "--smoke", "--set", *changes, "--json", "answer.json") == 0
    assert json.loads(Path("answer.json").read_text())["changes"]["network.dataset"] == "mine.npz"
    assert capsys.readouterr().out.strip().endswith("use --size small.")
    assert len([*Path("runs").glob("swarm_against_others-smoke-dataset=mine.npz*/figure.png")]) == 1


@pytest.mark.parametrize(("whole", "name"), [(1, "test_accuracy"), (100, "accuracy")])
def test_bands_of_accuracies_end_at_0_and_100_per_cent(whole, name):
    values = whole * np.array([0.05, 0.95])
    assert bands.of_metric(name, values)[1:] == (0, whole)
    assert bands.of_metric("loss", values).high > whole


def test_any_accelerator_is_given_by_memory_and_rate(monkeypatch):
    for name in ("XLA_CLIENT_MEM_FRACTION", "XLA_PYTHON_CLIENT_MEM_FRACTION"):
        monkeypatch.delenv(name, raising=False)
    assert costs.accelerator("1.2TB/s, 275 TFLOPS, 32GiB, TPU")[1:] == ("tpu", 275e12, 275e12, 1.2e12, 2**35)
    assert costs.accelerator("24GB,80TFLOPS,tpu").usable_memory == 24e9
    assert costs.accelerator("H100").usable_memory == 60e9
    monkeypatch.setenv("XLA_PYTHON_CLIENT_MEM_FRACTION", ".90")
    assert costs.accelerator("24GB,80TFLOPS").usable_memory == 0.9 * 24e9
    for text in ("24GB,0TFLOPS", "24GB,16GB,80TFLOPS", "24,80", "24GB,80TFLOPS,fast", ""):
        with pytest.raises(ValueError, match="accelerator = "):
            costs.accelerator(text)


@pytest.mark.parametrize(("share", "status", "words"), [(0.7, 0, "It fits"), (0.8, 1, "MEM_FRACTION=0.8 or more")])
def test_a_dry_run_allows_for_the_memory_that_jax_takes_and_shows_its_progress(
    share, status, words, capsys, monkeypatch
):
    def work():
        dry_run.recorder().programs.append(dry_run.Planned("mine", 1, costs.Cost(), share * 80e9))
        while "1 in" not in capsys.readouterr().err:
            pass

    monkeypatch.setattr(dry_run, "TOLD_EVERY", 0.01)
    assert dry_run.report(work, name="it", accelerator="h100")[1] == status
    assert words in " ".join(capsys.readouterr().out.split())


@pytest.mark.parametrize("name", sorted({*data.names()} - {"digits"}))
def test_only_a_dry_run_does_without_a_data_set(name, tmp_path, capsys):
    dry_run.report(lambda: data.dataset.check(data.load(name, tmp_path)), name="it", accelerator="h100")
    assert f"machine: {name}." in capsys.readouterr().out
    with pytest.raises(FileNotFoundError, match="data fetch"):
        data.load(name, tmp_path)


@pytest.mark.realdata
@pytest.mark.parametrize("name", ["mnist", "fashion_mnist", "cifar10", "help_en_de"])
def test_random_data_have_the_shapes_of_the_real_ones(name, tmp_path):
    real = data.load(name)
    with dry_run.recording(costs.accelerator("h100")):
        random = data.load(name, tmp_path)
    assert [(each.shape, each.dtype) for each in random[1:5]] == [(each.shape, each.dtype) for each in real[1:5]]


def test_a_curve_that_lies_under_another_is_named():
    with figures.paper():
        figure, [[axis]] = figures.panels(1, 1, height=2)
        for label, factor, style in (("first", 1, "-"), ("second", 1.001, "-"), ("third", 2, "-"), ("fourth", 2, ":")):
            axis.plot([1, 2, 3], factor * np.array([1e-6, 1e-3, 1]), style, label=label)
        axis.set(yscale="log", title="loss")
        hidden.tell(figure)
        pyplot.close(figure)
    assert axis.get_title() == "loss\n“first” lies under “second”"


def test_a_hidden_curve_without_a_label_is_named_as_in_the_legend():
    with figures.paper():
        figure, [[left, right]] = figures.panels(1, 2, height=2)
        for number, label in enumerate(("first", "second")):
            left.plot([1, 2, 3], [number, 2, 3], color=figures.COLORS[number], label=label)
            right.plot([1, 2, 3], [1, 2, 3], color=figures.COLORS[number])
        hidden.tell(figure)
        pyplot.close(figure)
    assert (left.get_title(), right.get_title()) == ("", "“first” lies under “second”")


def test_a_verdict_does_not_depend_on_the_words_of_its_rule():
    values, rule = np.array([0.5, 1.0, 2.0]), judging.at_least(1, "high")
    worded = [judging.claim("", values, rule._replace(text=text)) for text in (">= 1", "no smaller than one", "<= 9")]
    without_rule = [Claim("", text, 1.1, 0.5, 2.0, True) for text in (">= 1", "at least 1")]
    assert {each.verdict for each in (*worded, *without_rule)} == {judging.UNDECIDED}
