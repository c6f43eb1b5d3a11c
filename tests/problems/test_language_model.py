"""Text data sets, from the dictionary and from users' files, and the language model."""

import gzip
import math
from functools import partial

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from commands import exit_status

from elastic_jax import data, run
from elastic_jax.algorithms import outer_optimizer_sgd, synchronous_sgd
from elastic_jax.data import dictionary, subwords
from elastic_jax.problems import flax_modules, language_model, sequences

pytestmark = pytest.mark.slow


DATASET = sequences.chain(length=6, num_train=64, num_test=8)


@pytest.fixture(scope="module")
def text(tmp_path_factory):
    """Return a file of 3,000 lines with a small vocabulary."""
    pytest.importorskip("sentencepiece")
    rng, words = np.random.default_rng(0), ["sea", "salt", "ship", "shore", "café", "wind"]
    lines = [" ".join(rng.choice(words, 8)) for _ in range(3000)]
    path = tmp_path_factory.mktemp("text") / "own.txt"
    path.write_text("\n".join(lines), encoding="utf-8")
    return path


def test_windows_cover_the_text_and_targets_follow_the_inputs(text):
    """Consecutive inputs give the text without the held-out parts, and targets are shifted by one token."""
    found = data.load_text(text, num_subwords=40, length=10)
    dataset = found.dataset
    assert dataset.num_classes == len(found.subwords) == 40
    np.testing.assert_array_equal(dataset.train_inputs[:, 1:], dataset.train_targets[:, :-1])
    np.testing.assert_array_equal(dataset.train_inputs[1:16, 0], dataset.train_targets[:15, -1])
    begin = "".join(found.subwords.decode(dataset.train_inputs[:1]))
    assert text.read_text(encoding="utf-8").startswith(begin)
    assert len(dataset.test_inputs) / len(dataset.train_inputs) == pytest.approx(1 / 19, rel=0.1)
    fewer = data.load_text(text, num_subwords=40, length=10, num_train=50, num_test=7).dataset
    assert (len(fewer.train_inputs), len(fewer.test_inputs)) == (50, 7)
    assert found.characters_per_token > 1.5


def test_common_encodings_and_line_ends_give_the_same_text(text, tmp_path):
    """The text may have a byte-order mark, UTF-16, other line ends, or compression."""
    lines = text.read_text(encoding="utf-8")
    expected = data.load_text(text, num_subwords=40, length=10).dataset
    for name, content in {
        "marked": lines.encode("utf-8-sig"),
        "wide": lines.replace("\n", "\r\n").encode("utf-16"),
        "western": lines.encode("cp1252"),
        "packed": gzip.compress(lines.encode()),
    }.items():
        (tmp_path / f"{name}.txt").write_bytes(content)
        found = data.load_text(tmp_path / f"{name}.txt", num_subwords=40, length=10).dataset
        np.testing.assert_array_equal(found.train_inputs, expected.train_inputs, name)


@pytest.mark.parametrize("between", [" ", "海"], ids=["words", "without blanks"])
def test_a_text_in_one_line_has_similar_tokens_to_the_same_text_in_many(between, text, tmp_path):
    """SentencePiece skips lines of more than 4,192 bytes, which would be the whole text."""
    lines = text.read_text(encoding="utf-8").replace(" ", between).split("\n")
    (tmp_path / "lines.txt").write_text("\n".join(lines), encoding="utf-8")
    (tmp_path / "one.txt").write_text(between.join(lines), encoding="utf-8")
    expected, found = (data.load_text(tmp_path / name, num_subwords=40, length=10) for name in ("lines.txt", "one.txt"))
    assert found.characters_per_token == pytest.approx(expected.characters_per_token, rel=0.2)
    begins = ["".join(each.subwords.decode(each.dataset.train_inputs[:4])) for each in (found, expected)]
    assert begins[0][:20] == begins[1][:20]


def test_a_few_long_lines_do_not_change_the_tokens(text):
    """Stored runs resume with the tokens that they started with."""
    lines = text.read_text(encoding="utf-8").split("\n") * 5
    with_long = [*lines, "rare " * 1000]
    assert subwords.train(with_long, 40) == subwords.train(lines, 40)


def test_a_short_or_missing_text_is_named(text, tmp_path):
    with pytest.raises(ValueError, match=r"own.txt .*\d+ tokens, \d+ windows.* 5000.* 304"):
        data.load_text(text, num_subwords=40, length=5000)
    (tmp_path / "empty.txt").write_text("\n")
    with pytest.raises(ValueError, match=r"empty.txt is empty"):
        data.load_text(tmp_path / "empty.txt")
    with pytest.raises(FileNotFoundError, match=r"no file none.txt .*data fetch gcide"):
        data.load_text("none.txt", tmp_path)


def test_entries_of_the_dictionary_become_lines_without_their_sources(tmp_path, monkeypatch):
    """The text begins at the first heading, and wrapped lines are joined."""
    entries = (
        "00-database-info\n   Converted from a file.\n\n===\n\n"
        'Caloric \\Ca*lor"ic\\, a.\n   Of or pertaining to\n   caloric.\n   [1913 Webster]\n\n'
        " Begin file 2 of 26:  Letter B\n\n   {Caloric engine}, a kind of engine. [Obs.]\n      [WordNet 1.5]\n"
    )
    folder = tmp_path / "usr/share/dictd"
    folder.mkdir(parents=True)
    (folder / "gcide.dict.dz").write_bytes(gzip.compress(entries.encode()))
    with pytest.raises(ValueError, match=r" 96 bytes.* 25000000;"):
        dictionary.write(tmp_path, tmp_path)
    monkeypatch.setattr(dictionary, "MIN_BYTES", 10)
    dictionary.write(tmp_path, tmp_path)
    assert (tmp_path / dictionary.TEXT).read_text() == (
        'Caloric \\Ca*lor"ic\\, a. Of or pertaining to caloric.\n{Caloric engine}, a kind of engine. [Obs.]\n'
    )


def model(**sizes):
    """Return a function int[b, t] -> logits with random float64 parameters."""
    problem = language_model.build(num_workers=2, dataset=DATASET, batch_size=4, num_layers=2, **sizes)
    module = problem.init.keywords["module"]
    params = problem.init(jax.random.key(0))
    params = jax.tree.map(
        lambda leaf: leaf.astype(float) + 0.1 * jnp.sin(jnp.arange(leaf.size, dtype=float)).reshape(leaf.shape), params
    )
    return jax.jit(lambda tokens: flax_modules.apply(module, {"params": params}, tokens))


@pytest.mark.parametrize("positions", language_model.POSITIONS)
def test_attention_is_causal(positions):
    """Changing the last token only changes the last logits. Reordering earlier tokens changes them, too."""
    apply, tokens = model(positions=positions), jnp.asarray(DATASET.train_inputs[:3])
    logits, changed = apply(tokens), apply(tokens.at[:, -1].set(5))
    np.testing.assert_allclose(logits[:, :-1], changed[:, :-1], atol=1e-12)
    assert np.abs(logits[:, -1] - changed[:, -1]).max() > 1e-3
    swapped = apply(tokens[:, jnp.array([1, 0, 2, 3, 4, 5])])
    assert np.abs(logits[:, -1] - swapped[:, -1]).max() > 1e-6


def test_rotary_products_depend_on_the_distance_of_tokens():
    """Rotations keep the norm of each vector."""
    first, second = jax.random.normal(jax.random.key(0), (2, 8))
    queries, keys = (language_model.rotated(jnp.broadcast_to(row, (1, 9, 1, 8)))[0, :, 0] for row in (first, second))
    products = np.asarray(queries @ keys.T)
    for distance in range(-8, 9):
        assert np.ptp(np.diagonal(products, distance)) < 1e-12
    assert np.ptp(products) > 0.1
    np.testing.assert_allclose(jnp.sum(queries**2, axis=1), jnp.sum(first**2), rtol=1e-12)


@pytest.mark.parametrize(
    "given",
    [
        {},
        {"positions": "learnt"},
        {"is_bfloat16": True},
    ],
)
def test_it_learns_a_synthetic_language_optimally(given):
    """The loss falls from that of a random guess to the entropy of the next token, 0.802 nats."""
    problem = language_model.build(num_workers=2, dataset=sequences.chain(length=8), **given)
    algorithm = synchronous_sgd.build(problem.oracle, num_workers=2, optimizer=optax.sgd(0.5, momentum=0.9))
    with jax.numpy_dtype_promotion("standard"):  # needed by JAX's attention for bfloat16
        params = problem.init(jax.random.key(0))
        result = run.run(algorithm, params, problem.data, num_steps=250, key=jax.random.key(1), progress=False)
    entropy = -sum(p * math.log(p) for p in sequences.SUCCESSORS)
    assert {leaf.dtype for leaf in jax.tree.leaves(result.params)} == {jnp.dtype("float32")}
    assert abs(float(problem.evaluate(result.params)["test_loss"]) - entropy) < 0.04


def test_muon_is_an_inner_optimiser_of_diloco():
    """Each worker has a state of its own, with orthogonalised matrices."""
    problem = language_model.build(num_workers=2, dataset=sequences.chain(length=8))
    with jax.numpy_dtype_promotion("standard"):
        algorithm = outer_optimizer_sgd.build(
            problem.oracle, num_workers=2, optimizer=optax.contrib.muon(0.02), period=10
        )
        params = problem.init(jax.random.key(0))
        result = run.run(algorithm, params, problem.data, num_steps=100, key=jax.random.key(1), progress=False)
    assert float(problem.evaluate(result.params)["test_loss"]) < 0.95


def test_shards_can_be_sections_of_the_text():
    """With a split by label, each worker gets neighbouring sections."""
    numbered = DATASET._replace(train_inputs=np.sort(DATASET.train_inputs, axis=0))
    problem = language_model.build(num_workers=4, dataset=numbered, split="by_label", batch_size=4)
    firsts = [np.unique(np.asarray(rows)[:, 0]) for rows in problem.data.examples[0]]
    assert all(len(first) < len(np.unique(numbered.train_inputs[:, 0])) for first in firsts)


def test_a_users_text_can_be_given_on_the_command_line(text, tmp_path, capsys):
    """`--data` accepts any text file."""
    arguments = "--algorithm synchronous_sgd --problem language_model --num-steps 3 --num-workers 2"
    assert exit_status("train", *arguments.split(), "--data", text, "--run-dir", tmp_path / "run") == 0
    assert "test loss" in capsys.readouterr().out


def test_regression_is_refused_for_text(text, capsys):
    """`--regression` only applies to data sets whose targets can be labels or numbers."""
    arguments = "--algorithm synchronous_sgd --problem language_model --num-steps 3 --regression --data"
    assert exit_status("train", *arguments.split(), text) != 0
    assert "--regression does not apply" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("size", "num_tokens", "millions"), [("small", 4000, 0.7), ("medium", 8000, 14), ("large", 24_000, 150)]
)
def test_sizes_have_the_stated_number_of_parameters(size, num_tokens, millions):
    module = language_model.LanguageModel(num_tokens, **language_model.SIZES[size])
    shapes = jax.eval_shape(module.init, jax.random.key(0), jnp.zeros((1, 4), jnp.int32))
    assert sum(leaf.size for leaf in jax.tree.leaves(shapes)) / 1e6 == pytest.approx(millions, rel=0.1)


def stack_layers(params):
    """Return the tree of the scanned model with the numbers of one of two separate layers."""
    names = {name.removesuffix("_0") for name in params if name.endswith("_0")}
    layers = [{name: params[f"{name}_{number}"] for name in names} for number in range(2)]
    others = {name: value for name, value in params.items() if not name[-1].isdigit()}
    return others | {"layers": jax.tree.map(lambda *leaves: jnp.stack(leaves), *layers)}


def loss_and_grad(problem):
    batch = DATASET.train_inputs[:4], DATASET.train_targets[:4]
    return jax.jit(lambda params: problem.oracle.keywords["value_and_grad"](params, batch))


@pytest.mark.parametrize(("is_rematerialized", "is_scanned"), [(True, False), (False, True), (True, True)])
def test_rematerialised_and_scanned_layers_compute_the_same_function(is_rematerialized, is_scanned, key):
    """Separate layers also start from the same values; scanned ones each draw their own."""
    build = partial(language_model.build, num_workers=1, dataset=DATASET, width=8, hidden_width=12, num_layers=2)
    plain, other = build(), build(is_rematerialized=is_rematerialized, is_scanned=is_scanned)
    params, own = plain.init(key), other.init(key)
    arrange = stack_layers if is_scanned else lambda tree: tree
    chex.assert_trees_all_equal_shapes_and_dtypes(own, arrange(params))
    if is_scanned:
        assert np.abs(np.diff(own["layers"]["dense_in"]["kernel"], axis=0)).max() > 0.1
    else:
        chex.assert_trees_all_equal(own, params)
    params = jax.tree.map(lambda leaf: np.asarray(leaf, float), params)
    loss, grad = loss_and_grad(plain)(params)
    # JAX's attention computes its softmax in float32
    chex.assert_trees_all_close(loss_and_grad(other)(arrange(params)), (loss, arrange(grad)), rtol=0, atol=1e-6)


def test_rematerialised_layers_need_less_memory(key):
    def temporary_bytes(**given):
        problem = language_model.build(num_workers=1, num_layers=8, is_scanned=True, **given)
        batch = (jax.ShapeDtypeStruct((64, 16), jnp.int32),) * 2
        program = jax.jit(problem.oracle.keywords["value_and_grad"]).lower(jax.eval_shape(problem.init, key), batch)
        return program.compile().memory_analysis().temp_size_in_bytes

    assert temporary_bytes(is_rematerialized=True) < temporary_bytes() / 3


def test_invalid_sizes_are_named():
    with pytest.raises(ValueError, match=r"width = 10 .*multiple of 4.* 2 heads"):
        language_model.build(num_workers=2, width=10)
