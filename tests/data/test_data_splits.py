"""Splits and host-fed batches: each worker gets its own examples and no others."""

import itertools
import sys
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from hypothesis import given, settings, strategies as st

from elastic_jax import data, oracles
from elastic_jax.oracles import batches
from elastic_jax.problems import logistic, supervised

pytestmark = [pytest.mark.slow, pytest.mark.ci]


no_deadline = settings(deadline=None, max_examples=60)

cases = st.tuples(
    st.sampled_from(["iid", "by_label", "dirichlet_equal", "in_order"]),
    st.integers(1, 60),
    st.integers(1, 60),
    st.integers(1, 7),
    st.floats(1e-3, 1e6),
    st.integers(0, 2**64),
).map(lambda case: (case[0], case[1], min(case[2], case[1]), *case[3:]))


def split_of(case):
    split, num_examples, num_workers, num_labels, alpha, seed = case
    labels = np.random.default_rng(seed).integers(0, num_labels, num_examples)
    return {
        "num_workers": num_workers,
        "split": split,
        "labels": labels,
        "alpha": alpha if split == "dirichlet_equal" else None,
        "seed": seed,
    }


@no_deadline
@given(cases)
def test_every_example_belongs_to_exactly_one_worker(case):
    """For all arguments, the parts are disjoint, cover everything, and are not empty."""
    parts = data.partition(case[1], **split_of(case))
    assert len(parts) == case[2]
    assert min(map(len, parts)) >= 1
    np.testing.assert_array_equal(np.sort(np.concatenate(parts)), np.arange(case[1]))


@no_deadline
@given(cases)
def test_equal_arguments_give_equal_partitions(case):
    again = [data.partition(case[1], **split_of(case)) for _ in range(2)]
    for first, second in zip(*again, strict=True):
        np.testing.assert_array_equal(first, second)


@no_deadline
@given(cases)
def test_sizes_differ_by_at_most_one(case):
    sizes = [len(part) for part in data.partition(case[1], **split_of(case))]
    assert max(sizes) - min(sizes) <= 1


@pytest.mark.parametrize("seed", [0, 1])
def test_in_order_cuts_the_examples_into_consecutive_parts(seed):
    parts = data.partition(8, num_workers=3, split="in_order", seed=seed)
    assert [part.tolist() for part in parts] == [[0, 1, 2], [3, 4, 5], [6, 7]]


@no_deadline
@given(cases.filter(lambda case: case[0] == "by_label"))
def test_by_label_gives_consecutive_labels_to_each_worker(case):
    """No worker has a smaller label than the worker before it."""
    arguments = split_of(case)
    labels = [arguments["labels"][part] for part in data.partition(case[1], **arguments)]
    for before, after in itertools.pairwise(labels):
        assert before.max() <= after.min()


@pytest.mark.parametrize("split", ["dirichlet", "dirichlet_balanced"])
def test_a_split_is_drawn_again_and_then_refused_but_never_filled(split):
    labels = np.arange(600) % 6
    draw = partial(data.partition, 600, split=split, labels=labels, alpha=0.2)
    first = draw(num_workers=6)
    smallest = min(map(len, first))
    again = draw(num_workers=6, min_size=smallest + 1)
    assert all(map(np.array_equal, first, draw(num_workers=6, min_size=smallest)))
    assert min(map(len, again)) > smallest + 1
    np.testing.assert_array_equal(np.sort(np.concatenate(again)), np.arange(600))
    with pytest.raises(ValueError, match=r"without examples.*'dirichlet_equal'"):
        draw(num_workers=300)


def test_a_balanced_split_gives_a_full_worker_no_later_label():
    labels = np.arange(2000) % 10
    for part in data.partition(2000, num_workers=5, split="dirichlet_balanced", labels=labels, alpha=0.1):
        counts = np.bincount(labels[part], minlength=10)
        assert not counts[np.cumsum(counts) - counts >= 400].any()


@pytest.mark.parametrize(("alpha", "low", "high"), [(0.001, 0.85, 1), (0.1, 0.5, 0.75), (1e3, 0.1, 0.15)])
def test_equal_shards_are_as_skewed_as_alpha_says_and_favour_no_class(alpha, low, high):
    labels = np.arange(60_000) % 10
    parts = data.partition(len(labels), num_workers=200, split="dirichlet_equal", labels=labels, alpha=alpha)
    counts = np.stack([np.bincount(labels[part], minlength=10) for part in parts])
    assert low < counts.max(axis=1).mean() / 300 <= high
    assert np.bincount(counts.argmax(axis=1)).max() <= 30


def test_owners_split_a_data_set_unless_a_split_is_named():
    digits = data.load("digits")
    owned = digits._replace(workers=(np.arange(len(digits.train_targets)) >= 5).astype(np.int32))
    assert logistic.build(num_workers=2, dataset=owned).data.sizes[0] == 5  # less than a batch
    assert logistic.build(num_workers=2, dataset=owned, split="iid").data.sizes[0] == 721


def shares(alpha, seed=0, num_workers=4, num_labels=5, per_label=1000):
    """Return the share of each label that each worker holds: float[num_workers, num_labels]."""
    labels = np.repeat(np.arange(num_labels), per_label)
    parts = data.partition(
        len(labels), num_workers=num_workers, split="dirichlet", labels=labels, alpha=alpha, seed=seed
    )
    return np.stack([np.bincount(labels[part], minlength=num_labels) for part in parts]) / per_label


def test_dirichlet_ranges_from_one_worker_per_label_to_iid():
    """As alpha -> 0, one worker has all examples of a label.

    As alpha -> infinity, each worker has 1/n of each label.
    """
    assert shares(1e-3, num_labels=12).max(axis=0).min() > 0.98
    np.testing.assert_allclose(shares(1e6), 0.25, atol=0.003)
    assert len(set(shares(1e-3, num_labels=30).argmax(axis=0).tolist())) == 4


def test_dirichlet_shares_have_the_moments_of_the_distribution():
    """Var p_i = (n - 1) / (n² (n α + 1)) holds to 10 % over 2,000 draws."""
    for alpha in (0.3, 2.0):
        drawn = np.concatenate([shares(alpha, seed, per_label=200) for seed in range(400)], axis=1)
        assert drawn.mean() == pytest.approx(0.25)
        assert drawn.var() == pytest.approx(3 / (16 * (4 * alpha + 1)), rel=0.1)


@pytest.mark.parametrize("split", ["iid", "by_label", "dirichlet"])
def test_the_seed_matters(split):
    alpha = 1.0 if split == "dirichlet" else None
    labels = np.arange(200) % 4
    parts = [data.partition(200, num_workers=5, split=split, labels=labels, alpha=alpha, seed=seed) for seed in (0, 1)]
    assert any(not np.array_equal(a, b) for a, b in zip(*parts, strict=True))


def test_iid_shards_are_random():
    """The data may be sorted, so shards must not be consecutive: each worker's mean label is that of all examples."""
    labels = np.repeat(np.arange(10), 1000)
    for part in data.partition(10_000, num_workers=10, seed=3):
        assert abs(labels[part].mean() - 4.5) < 0.4


@settings(deadline=None, max_examples=25)
@given(cases)
def test_shards_hold_each_example_once_and_are_padded_with_their_beginning(case):
    """The real examples form the partition. Padding repeats a worker's own shard in order."""
    examples = {"number": np.arange(case[1], dtype=np.int32), "image": np.zeros((case[1], 2, 1), np.uint8)}
    parts = data.partition(case[1], **split_of(case))
    shards = data.shard(examples, **split_of(case))
    numbers, sizes = np.asarray(shards.examples["number"]), np.asarray(shards.sizes)
    assert shards.sizes.dtype == jnp.int32
    assert shards.examples["image"].dtype == jnp.uint8
    assert numbers.shape == (case[2], max(sizes))
    assert shards.examples["image"].shape == (*numbers.shape, 2, 1)
    for part, row, size in zip(parts, numbers, sizes, strict=True):
        np.testing.assert_array_equal(row[:size], part)
        np.testing.assert_array_equal(row, part[np.arange(len(row)) % size])


def test_an_oracle_on_shards_only_uses_each_workers_own_examples(key):
    """The loss is the number of the drawn example, which must belong to the worker that reports it."""
    labels = np.arange(50) % 3
    split = {"num_workers": 4, "split": "dirichlet", "labels": labels, "alpha": 0.3, "seed": 7}
    parts = data.partition(50, **split)
    shards = data.shard({"number": np.arange(50.0)}, **split)
    oracle = oracles.from_loss(_number, batch_size=1)
    seen = [set() for _ in parts]
    views, workers = jnp.zeros((4, 1)), jnp.arange(4, dtype=jnp.int32)
    evaluate = jax.jit(oracle)
    for step in range(60):
        keys = jax.random.split(jax.random.fold_in(key, step), 4)
        for worker, loss in enumerate(evaluate(keys, views, shards, workers)[0]):
            seen[worker].add(int(loss))
    for part, numbers in zip(parts, seen, strict=True):
        assert numbers <= set(part.tolist())
        assert len(numbers) >= min(len(part), 5)


def _number(params, batch):
    return batch["number"][0] + 0.0 * params[0]


@pytest.mark.parametrize(
    ("changes", "error", "message"),
    [
        ({"num_workers": 11}, ValueError, r"num_workers = 11 .* in \[1, 10\]"),
        ({"num_workers": 0}, ValueError, "num_workers = 0"),
        ({"num_workers": 2.0}, TypeError, "num_workers = 2.0"),
        ({"split": "label"}, ValueError, r"split = 'label' .*'by_label'"),
        ({"split": "by_label"}, ValueError, "labels = None with split = 'by_label'"),
        ({"split": "dirichlet", "labels": np.zeros(10, int)}, ValueError, "alpha = None"),
        ({"split": "dirichlet", "labels": np.zeros(10, int), "alpha": 0.0}, ValueError, "alpha = 0.0"),
        ({"split": "dirichlet", "labels": np.zeros(9, int), "alpha": 1.0}, ValueError, r"shape \[9\]"),
        ({"split": "dirichlet", "labels": np.zeros(10), "alpha": 1.0}, ValueError, "dtype float64"),
        ({"alpha": 1.0}, ValueError, r"alpha = 1.0 .*split = 'iid'"),
        ({"seed": -1}, ValueError, "seed = -1"),
        ({"min_size": 6}, ValueError, r"min_size = 6 .* in \[1, 5\]"),
    ],
)
def test_wrong_arguments_are_named(changes, error, message):
    with pytest.raises(error, match=message):
        data.shard(np.arange(10), **{"num_workers": 2, **changes})


def test_leaves_of_different_lengths_are_refused():
    with pytest.raises(ValueError, match=r"examples\['a'\] .*\[3\], examples\['b'\] .*\[4\]"):
        data.shard({"a": np.zeros(3), "b": np.zeros(4)}, num_workers=1)
    for empty in ((), np.zeros((0, 3)), np.float32(1)):
        with pytest.raises(ValueError, match="examples"):
            data.shard(empty, num_workers=1)


def numbers(count=40):
    return {"number": np.arange(count), "image": np.arange(count, dtype=np.uint8)[:, None]}


def test_fed_batches_come_from_the_workers_own_shard():
    """All numbers in row i are in shard i, 300 batches cover the shard, and pairs of input and target stay together."""
    split = {"num_workers": 5, "split": "dirichlet", "labels": np.arange(40) % 3, "alpha": 0.5, "seed": 2}
    parts = data.partition(40, **split)
    feed = data.batches(numbers(), batch_size=3, **split)
    seen = [set() for _ in parts]
    for _ in range(300):
        batch = next(feed)
        assert batch["number"].shape == (5, 3)
        assert batch["image"].dtype == np.uint8
        np.testing.assert_array_equal(batch["number"], batch["image"][..., 0])
        for worker, row in enumerate(batch["number"]):
            seen[worker].update(row.tolist())
    assert seen == [set(part.tolist()) for part in parts]


def test_fed_batches_are_drawn_uniformly_with_replacement():
    """Each of 4 examples gets 1/4 of 8,000 draws to within 5 standard deviations, and repeats within a batch."""
    feed = data.batches(np.arange(4), num_workers=1, batch_size=8, seed=1)
    drawn = np.concatenate([next(feed)[0] for _ in range(1000)])
    counts = np.bincount(drawn, minlength=4)
    assert np.abs(counts - 2000).max() < 5 * np.sqrt(8000 * 3 / 16)


def test_a_feed_that_starts_at_t_continues_with_batch_t():
    feed = data.batches(numbers(), num_workers=4, batch_size=2, seed=5)
    whole = [next(feed)["number"] for _ in range(7)]
    rest = data.batches(numbers(), num_workers=4, batch_size=2, seed=5, start=4)
    for expected in whole[4:]:
        np.testing.assert_array_equal(next(rest)["number"], expected)
    assert len({batch.tobytes() for batch in whole}) == 7
    other = data.batches(numbers(), num_workers=4, batch_size=2, seed=6)
    assert any(not np.array_equal(next(other)["number"], batch) for batch in whole)


def test_a_data_set_feeds_its_training_pairs():
    digits = data.load("digits")
    inputs, targets = next(data.batches(digits, num_workers=10, batch_size=4, split="by_label", alpha=None, seed=0))
    assert inputs.shape == (10, 4, 8, 8, 1)
    for worker in range(10):  # 1,442 images in shards of about 144, so a worker has at most two neighbouring labels
        assert set(targets[worker].tolist()) <= {worker - 1, worker, worker + 1}


def test_a_memory_map_is_not_copied(tmp_path):
    """The feed returns what is written to the file after the feed was created."""
    rows = np.memmap(tmp_path / "rows", np.uint8, mode="w+", shape=(100, 8))
    feed = data.batches(rows, num_workers=2, batch_size=2)
    rows[:] = 9
    np.testing.assert_array_equal(next(feed), np.full((2, 2, 8), 9))


def test_invalid_arguments_are_refused_before_the_first_batch():
    with pytest.raises(ValueError, match="batch_size = 0"):
        data.batches(numbers(), num_workers=2, batch_size=0)
    with pytest.raises(ValueError, match="start = -1"):
        data.batches(numbers(), num_workers=2, batch_size=1, start=-1)
    with pytest.raises(ValueError, match="num_workers = 41"):
        data.batches(numbers(), num_workers=41, batch_size=1)


class Loader:
    """A `DataLoader` of 10 examples in batches, whose sampler adds 100 in each epoch."""

    def __init__(self, batch_size):
        """Begin with epoch 0."""
        self.batch_size, self.sampler, self.epoch = batch_size, self, 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __iter__(self):
        examples = np.arange(10) + 100 * self.epoch
        return ({"number": examples[start : start + self.batch_size]} for start in range(0, 10, self.batch_size))


def test_batches_of_a_loader_are_dealt_to_workers():
    """Epochs follow each other without their incomplete last batch."""
    feed = data.torch_batches(Loader(4), num_workers=2)
    drawn = [next(feed)["number"].tolist() for _ in range(3)]
    assert drawn == [[[0, 1], [2, 3]], [[4, 5], [6, 7]], [[100, 101], [102, 103]]]


def test_each_worker_can_have_a_loader():
    """A worker begins its next epoch when its own loader ends."""
    feed = data.torch_batches([Loader(5), [{"number": np.arange(5)}]], num_workers=2)
    firsts = [next(feed)["number"][:, 0].tolist() for _ in range(3)]
    assert firsts == [[0, 0], [5, 0], [100, 0]]


@pytest.mark.parametrize(
    ("loader", "num_workers", "message"),
    [
        (Loader(4), 0, "num_workers = 0"),
        (Loader(4), 3, r"loader .* 4 examples.*num_workers = 3"),
        ([Loader(4)], 2, r"loader .* 1 loaders.*num_workers = 2"),
        ([Loader(4), Loader(5)], 2, r"loader\[1\]\['number'\] .*5.* loader\[0\]"),
        (iter([np.ones(2)]), 1, r"loader = .* a DataLoader"),
        (np.ones((0, 2)), 1, r"loader .*full batch.*epoch 0"),
        ({"text": ["a", "b"]}.items(), 1, r"batch of loader.*numbers"),
    ],
)
def test_unusable_loaders_are_refused(loader, num_workers, message):
    with pytest.raises((TypeError, ValueError), match=message):
        next(data.torch_batches(loader, num_workers=num_workers))


def test_tokens_of_any_tokenizer_become_windows():
    """Targets are one token later, and every window is in exactly one part."""
    found = data.from_tokens(np.arange(4001), num_tokens=4001, length=10)
    np.testing.assert_array_equal(found.train_inputs + 1, found.train_targets)
    assert found.test_inputs.shape == (16, 10)
    assert sorted(np.concatenate([found.train_inputs, found.test_inputs]).ravel()) == list(range(4000))
    for tokens, message in (
        (np.arange(4001), r" 0 to 3\d\d\d;.*\[0, 99\]"),
        (np.ones(9), "vector of int"),
    ):
        with pytest.raises(ValueError, match=message):
            data.from_tokens(tokens, num_tokens=100, length=10)


class Source:
    """A user-defined source, which creates examples on demand."""

    def __len__(self):
        return 21

    def __getitem__(self, index):
        return {"number": np.int32(index), "image": np.full((2, 2, 1), index, np.uint8)}


@pytest.mark.parametrize("num_threads", [0, 2])
def test_grain_uses_each_example_once_per_epoch_in_a_new_order(num_threads):
    """The rows of worker i are epochs of shard i."""
    pytest.importorskip("grain", reason="the extra `grain` is not installed")
    parts = data.partition(21, num_workers=3, seed=4)
    feed = iter(data.grain_batches(Source(), num_workers=3, batch_size=7, seed=4, num_threads=num_threads))
    epochs = [next(feed) for _ in range(4)]
    for epoch in epochs:
        assert epoch["image"].shape == (3, 7, 2, 2, 1)
        assert epoch["image"].dtype == np.uint8
        np.testing.assert_array_equal(epoch["number"], epoch["image"][..., 0, 0, 0])
        for part, row in zip(parts, epoch["number"], strict=True):
            np.testing.assert_array_equal(np.sort(row), np.sort(part))
    assert len({epoch["number"].tobytes() for epoch in epochs}) == 4


def test_grain_resumes_from_a_saved_state():
    pytest.importorskip("grain", reason="the extra `grain` is not installed")
    arguments = {"num_workers": 3, "batch_size": 4, "seed": 1, "num_threads": 1}
    feed = iter(data.grain_batches(Source(), **arguments))
    for _ in range(3):
        next(feed)
    state = feed.get_state()
    expected = [next(feed)["number"] for _ in range(3)]
    fresh = iter(data.grain_batches(Source(), **arguments))
    fresh.set_state(state)
    for batch in expected:
        np.testing.assert_array_equal(next(fresh)["number"], batch)


def test_without_grain_the_error_names_the_extra(monkeypatch):
    monkeypatch.setitem(sys.modules, "grain", None)
    with pytest.raises(ImportError, match="pip install grain"):
        data.grain_batches(Source(), num_workers=3, batch_size=4)


def test_a_source_without_a_length_is_refused():
    with pytest.raises(TypeError, match=r"source .*generator"):
        data.grain_batches((i for i in range(3)), num_workers=1, batch_size=1)


class Unread:
    """Like a PyTorch `Dataset`: it has a length, but no index is out of range."""

    def __len__(self):
        return 4

    def __getitem__(self, index):
        return np.full(3, index), 1


@pytest.mark.parametrize(
    "use",
    [
        lambda source: data.batches(source, num_workers=2, batch_size=1),
        lambda source: data.from_tokens(source, num_tokens=3),
        lambda source: supervised.build(init=abs, loss=max, examples=source, num_workers=2),
        lambda source: supervised.build(init=abs, loss=max, dataset=source, num_workers=2),
        lambda source: data.torch_batches(source, num_workers=2),
    ],
    ids=["batches", "from_tokens", "examples", "dataset", "torch_batches"],
)
def test_a_data_set_that_is_not_read_yet_is_refused_with_the_remedy(use):
    with pytest.raises(TypeError, match=r"DataLoader\(dataset, batch_size="):
        use(Unread())


def test_a_batch_for_all_workers_is_refused_with_the_remedy():
    with pytest.raises(ValueError, match=r" 8 .*data\.torch_batches\(loader, num_workers=4\)"):
        batches.check(np.zeros((8, 2)), batch_size=None, num_workers=4)


def test_the_split_of_fedavg_gives_each_client_two_parts_of_one_class_each():
    labels = np.arange(6000) % 10
    parts = data.partition(6000, num_workers=100, split="two_classes", labels=labels)
    assert np.array_equal(np.sort(np.concatenate(parts)), np.arange(6000))
    counts = [tuple(np.unique(labels[part], return_counts=True)[1]) for part in parts]
    assert set(counts) == {(30, 30), (60,)}
    assert counts.count((30, 30)) > 80


@pytest.mark.parametrize(("split", "k"), [("1_class", 1), ("2_classes", 2), ("3_classes", 3)])
def test_each_worker_has_k_classes_and_its_owners_share_a_class_equally(split, k):
    labels = np.arange(1200) % 10
    parts = data.partition(1200, num_workers=12, split=split, labels=labels, seed=1)
    counts = np.stack([np.bincount(labels[part], minlength=10) for part in parts])
    assert sorted(np.concatenate(parts)) == list(range(1200))
    assert (np.count_nonzero(counts, axis=1) == k).all()
    assert all(np.ptp(column[column > 0]) <= 1 for column in counts.T)
