"""Greedy decoding, BLEU, and claims of the experiment on translation that follow the numbers."""

import builtins
import csv
import dataclasses
import json
from types import SimpleNamespace

import contract
import documented
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from claim_rules import is_met
from numpy.testing import assert_array_equal

from elastic_jax import figures
from elastic_jax.problems import bleu, decoding, sequences, transformer
from elastic_jax.problems.sequences import END, PADDING
from experiments import translation
from experiments.parts.experiment import Results
from experiments.translation import LARGE_BATCH

pytestmark = pytest.mark.slow


# decoding


def model(*, is_tied=True):
    """A transformer of two layers, or one, with parameters, float64, drawn so that sentences differ."""
    sizes = {"width": 12, "num_heads": 3, "num_layers": 1 + is_tied, "hidden_width": 20, "is_tied": is_tied}
    problem = transformer.build(num_workers=2, **sizes)
    rng = np.random.default_rng(19 if is_tied else 4)
    shapes = jax.eval_shape(problem.init, jax.random.key(0))

    def draw(path, leaf):
        name = path[-1].key
        spread = 0.7 if name in ("kernel", "embedding") else 0.1
        return jnp.asarray((name == "scale") + rng.normal(0, spread, leaf.shape))

    params = jax.tree_util.tree_map_with_path(draw, shapes)
    return params, problem.init.keywords["module"]


SOURCES = sequences.reversal(num_test=50).test_inputs


@pytest.mark.parametrize("is_tied", [True, False])
def test_decoding_is_the_argmax_of_the_whole_model_step_by_step(is_tied):
    """The reference has no caches or loops on the device; groups of 16 leave a remainder of 2."""
    params, module = model(is_tied=is_tied)
    found = decoding.greedy(params, SOURCES, module=module, max_length=9, batch_size=16)
    written = np.full((len(SOURCES), 9), PADDING, np.int32)
    apply = jax.jit(lambda targets: transformer.flax_modules.apply(module, {"params": params}, SOURCES, targets))
    for place in range(9):
        logits = np.array(apply(jnp.asarray(written))[:, place])
        logits[:, [PADDING, sequences.START]] = -np.inf
        has_ended = (written[:, :place] == END).any(axis=1)
        written[:, place] = np.where(has_ended, PADDING, logits.argmax(axis=1))
    assert_array_equal(found, written)
    assert len(np.unique(found, axis=0)) > 10


def test_a_translation_does_not_depend_on_its_group():
    """Others end earlier or later; some never do. Without ends the test above would not have seen what they do."""
    params, module = model(is_tied=False)
    whole = decoding.greedy(params, SOURCES, module=module, max_length=9, batch_size=16)
    some = decoding.greedy(params, SOURCES[20:25], module=module, max_length=9, batch_size=16)
    assert_array_equal(some, whole[20:25])
    assert len(set(sequences.lengths(whole).tolist())) > 3
    assert 0 < (whole == END).any(axis=1).mean() < 1
    assert decoding.greedy(params, SOURCES[:0], module=module, max_length=9).shape == (0, 9)


def test_wrong_arguments_of_decoding_are_named():
    params, module = model()
    for wrong, error, message in (
        ({"max_length": 0}, ValueError, "max_length = 0"),
        ({"batch_size": 0}, ValueError, "batch_size = 0"),
        ({"module": 3}, TypeError, "module = 3"),
        ({"sources": np.zeros(3, np.int32)}, ValueError, r"sources has shape \[3\]"),
        ({"sources": np.zeros((3, 2))}, ValueError, "dtype float64"),
    ):
        given = {"sources": SOURCES, "module": module, "max_length": 9, **wrong}
        with pytest.raises(error, match=message):
            decoding.greedy(params, given.pop("sources"), **given)


# scores

REFERENCES = ["Öffnet die ausgewählte Tabelle, damit Sie sie ändern können.", "Wählen Sie Extras – Optionen."]
SENTENCES = ["Opens the selected table so you can change it.", "Choose Tools - Options."]


def test_references_score_100_and_copies_next_to_nothing():
    assert bleu.corpus_bleu(REFERENCES, REFERENCES) == pytest.approx(100)
    assert bleu.corpus_bleu(SENTENCES, REFERENCES) < 10
    assert 10 < bleu.corpus_bleu([REFERENCES[0], SENTENCES[1]], REFERENCES) < 100
    assert bleu.corpus_bleu(REFERENCES[::-1], REFERENCES) < 10
    assert "tok:13a" in bleu.signature()


def test_bleu_is_the_formula_of_its_authors():
    """Three of four words in a row: (3/4 · 2/3 · 1/2 · 1/(2 · 1))^(1/4), smoothed at 0, without a brevity penalty."""
    expected = 100 * (3 / 4 * 2 / 3 * 1 / 2 * 1 / 2) ** (1 / 4)
    assert bleu.corpus_bleu(["a b c x"], ["a b c d"]) == pytest.approx(expected)


def test_wrong_texts_are_named():
    with pytest.raises(ValueError, match="outputs has 1 texts, references 2"):
        bleu.corpus_bleu(["a"], ["a", "b"])
    with pytest.raises(ValueError, match=r"same number.*>= 1"):
        bleu.corpus_bleu([], [])
    with pytest.raises(TypeError, match=r"^outputs = 'a' .*list"):
        bleu.corpus_bleu("a", ["a"])
    with pytest.raises(TypeError, match=r"^references = \[3\] .*list"):
        bleu.corpus_bleu(["a"], [3])


def test_a_missing_package_is_named(monkeypatch):
    real = builtins.__import__

    def without(name, *rest):
        if name.startswith("sacrebleu"):
            raise ImportError(name)
        return real(name, *rest)

    monkeypatch.setattr(builtins, "__import__", without)
    with pytest.raises(ImportError, match="pip install sacrebleu"):
        bleu.corpus_bleu(["a"], ["a"])


# the experiment

NOISE = np.array([-0.1, 0.0, 0.1])


SOURCE = {"way": translation.SOURCE, "bleu": 5.0}


def trained(way, *, mean=25.0, worker=25.0, copies=4.0):
    """Three seeds."""
    return {
        "way": way,
        "multiplier": 1.0,
        "step_size": 0.1,
        "copies": np.full(3, copies),
        "test_loss": 3 + NOISE,
        "bleu": mean + NOISE,
        "bleu_of_worker": worker + NOISE[::-1],
        "gradients": np.arange(5.0)[None],
        "loss": np.linspace(4, 2, 5)[None] + NOISE[:, None],
    }


def claims(*rows, source=SOURCE):
    """On these ways."""
    return list(translation.claims(Results([*rows, source]), translation.Config()))


@pytest.mark.parametrize(
    ("other", "failing"),
    [
        ({}, set()),
        ({"mean": 9.0, "worker": 9.0}, {"that of the source itself", "that of large-batch Adam"}),
        ({"mean": 23.5, "worker": 23.5}, {"that of large-batch Adam"}),
        ({"worker": 23.5}, {"that of x"}),
        ({"copies": 16.0}, {"bits that a worker sends"}),
    ],
)
def test_what_a_way_costs_is_read_off_its_scores(other, failing):
    """The mean x and a single worker must translate as well as large-batch Adam, and the method must send less."""
    both = [trained(LARGE_BATCH, copies=16.0), trained("other", **other)]
    judged = [claim for claim in claims(*both) if claim.claim.startswith("other")]
    assert len(judged) == 4
    for claim in judged:
        assert is_met(claim) != any(f"minus {part}" in claim.claim or part in claim.claim[:40] for part in failing), (
            claim
        )
    (alone,) = claims(both[0])
    assert is_met(alone)
    assert alone.measured == pytest.approx(20)
    assert not claims(both[0], source=SOURCE | {"bleu": 21.0})[0].holds


def test_all_is_written(tmp_path):
    config = translation.Config(corpus=translation.REVERSAL)
    results = Results([trained(LARGE_BATCH), trained("other"), SOURCE])
    with figures.paper():
        figures.save(translation.plot(results, config), tmp_path / "figure.png")
    assert (tmp_path / "figure.png").stat().st_size > 10_000
    results.save(tmp_path / "points.csv")
    with (tmp_path / "points.csv").open(encoding="utf-8") as file:
        lines = list(csv.DictReader(file))
    assert len(lines) == 2 * 3 * 5 + 1
    assert {line["bleu"] for line in lines[:5]} == {"24.9"}
    (table,) = translation.table(results, config)
    assert {len(line) for line in table.lines} == {len(table.headings)}


TINY = translation.Config(
    corpus=translation.REVERSAL,
    width=8,
    num_heads=2,
    num_layers=1,
    hidden_width=8,
    num_workers=2,
    batch_size=4,
    num_steps=6,
    warm_up=2,
    num_test=9,
    num_points=3,
    num_samples=2,
    checkpoint_every=3,
    num_seeds=2,
)


@pytest.fixture
def users_rules():
    """JAX as it comes: Adam of optax mixes integers and floats."""
    with jax.numpy_dtype_promotion("standard"):
        yield


def test_every_way_takes_as_many_gradients(users_rules):
    """The number of steps depends on how many workers are active in each."""
    problem = translation.build_problem(TINY, translation.load(TINY))
    params = jax.jit(problem.init)(jax.random.key(0))
    for name in translation.WAYS:
        program = translation.build(TINY, problem, name)
        active = translation.base.num_active(program.algorithm, params, problem.data)
        assert program.num_steps * active == TINY.num_steps * TINY.num_workers
        assert program.num_steps % TINY.num_points == 0


def test_each_way_has_its_own_best_step_size(tmp_path, monkeypatch):
    """It has the lowest loss at the end of short runs; a quantised swarm uses that of the unquantised one."""
    config = dataclasses.replace(TINY, ways=tuple(translation.WAYS), search_steps=4, step_size=1.0)
    best = {LARGE_BATCH: 2.0, translation.PLAIN_SWARM: 8.0}
    (tmp_path / "pieces").mkdir()
    tried = []

    def build(short, problem, name, *, step_size):
        assert (short.num_steps, short.warm_up) == (4, 1)
        tried.append((name, step_size))
        return abs(np.log(step_size / best[name]))

    def follow(config, problem, program, number):
        assert number == TINY.num_seeds
        return SimpleNamespace(history={"losses": (None, np.array([9.0] * 19 + [program]))})

    monkeypatch.setattr(translation, "build", build)
    monkeypatch.setattr(translation, "follow", follow)

    def step_sizes(config):
        return {name: translation.best_step_size(config, None, tmp_path, name) for name in config.ways}

    found = step_sizes(config)
    assert found == {**best, translation.SWARM: 8.0}
    assert len(tried) == len(set(tried)) == 3 + 5
    assert step_sizes(config) == found
    assert len(tried) == 8  # what was found is kept
    assert set(step_sizes(TINY).values()) == {TINY.step_size}


def test_only_the_swarm_without_quantiser_has_more_gradients():
    config = dataclasses.replace(TINY, ways=tuple(translation.WAYS), multipliers=(1.0, 1.5))
    assert translation.settings(config)[-2:] == [(translation.SWARM, 1.0), (translation.PLAIN_SWARM, 1.5)]
    assert len(translation.settings(config)) == 4
    assert len(translation.settings(dataclasses.replace(config, ways=TINY.ways))) == 2


def test_large_batch_adam_is_adam_on_the_mean_gradient(key, users_rules):
    """Three steps by hand, with the schedule of the configuration."""

    def oracle(keys, views, targets, workers):
        return jnp.zeros(len(workers)), views - targets[workers]

    def start(key):
        return jnp.zeros(2, jnp.float32)

    targets = jnp.array([[1.0, 4.0], [3.0, -2.0]], jnp.float32)
    problem = translation.base.Problem(oracle, start, targets, None, None, None, 2)
    config = dataclasses.replace(TINY, warm_up=3)
    algorithm = translation.build(config, problem, LARGE_BATCH).algorithm
    state, x, first, second = algorithm.init(key, problem.init(key)), np.zeros(2), np.zeros(2), np.zeros(2)
    for t in range(3):
        state, _ = algorithm.step(key, state, (3 - t) * targets)
        grad = x - (3 - t) * np.array([2.0, 1.0])
        first, second = 0.9 * first + 0.1 * grad, 0.98 * second + 0.02 * grad**2
        corrected = first / (1 - 0.9 ** (t + 1)), second / (1 - 0.98 ** (t + 1))
        x = x - config.step_size * t / 3 * corrected[0] / (corrected[1] ** 0.5 + 1e-9)
    np.testing.assert_allclose(algorithm.global_params(state), x, rtol=1e-5)
    assert np.all(x != 0)


def test_a_run_is_kept_and_shows_what_it_translates(tmp_path, monkeypatch, users_rules):
    """The second run trains nothing; the answer contains sentences, references and translations."""
    answer = contract.checked(translation, TINY, tmp_path / "run")
    written = json.loads((tmp_path / "run/answer.json").read_text(encoding="utf-8"))
    assert documented.lacking("reproduce translation", written) == []
    assert len(written["samples"]) == 2
    source, reference = (written["samples"][0][side] for side in ("source", "reference"))
    assert source.split() == reference.split()[::-1]
    assert set(written["samples"][0]["outputs"]) == set(TINY.ways)
    assert written["score"].startswith("nrefs:1")
    assert written["table"].count("\n| ") > len(TINY.ways)
    assert not answer.claims[0].holds  # six steps teach nothing
    monkeypatch.setattr(translation, "train", pytest.fail)
    again = translation.main(TINY, size="tiny", run_dir=tmp_path / "run")
    assert again.claims == answer.claims


def test_a_cut_sentence_is_scored_as_it_is():
    assert translation.as_numbers(np.array([[5, 4, END, 0], [7, 8, 9, 3]])) == ["5 4", "7 8 9 3"]


@pytest.mark.slow
def test_weights_are_not_written_as_text_except_where_an_earlier_version_began_so(tmp_path, as_users_run):
    problem = translation.build_problem(TINY, translation.load(TINY))
    program = translation.build(TINY, problem, translation.PLAIN_SWARM)
    earlier = {name: program.measured[name] for name in ("losses", "copies")}
    earlier["worker"] = translation.metrics.metric(translation.first_view, program.num_steps)
    translation.follow(TINY, problem, program, 0, run_dir=tmp_path / "old_0", metrics=earlier, num_steps=4)
    old, new = (translation.train(TINY, problem, lambda: program, tmp_path / name, 0) for name in ("old", "new"))
    np.testing.assert_equal(old, new)
    assert set(translation.run.read(tmp_path / "new_0").history) == {"losses", "copies"}
