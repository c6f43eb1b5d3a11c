"""Examples in tables, and the section "Examples" of docs/input.md for each dtype."""

from types import SimpleNamespace

import numpy as np
import pytest

from elastic_jax import data, problems

TABLE = "size,Label,is_new,client\n" + "".join(
    f"{j}.5,{'dog' if j % 2 else 'cat'},{j < 3},{2 if j < 6 else 7}\n" for j in range(10)
)


@pytest.fixture
def load(tmp_path):
    def loaded(content, **options):
        with (path := tmp_path / "own").open("wb") as file:
            file.write(content.encode()) if isinstance(content, str) else np.savez(file, **content)
        return data.load(path, **options)

    return loaded


@pytest.mark.parametrize(
    "text", [TABLE, "\ufeffPets\r\n" + TABLE.replace(",", ";").replace(".", ","), TABLE.replace(",", "\t")]
)
def test_a_table_gives_features_classes_and_owners(load, text):
    dataset = load(text)
    assert dataset.train_inputs.tolist() == [[j + 0.5, j < 3] for j in range(8)]
    assert dataset.classes[dataset.test_targets].tolist() == ["cat", "dog"]
    assert dataset.workers.tolist() == [2] * 6 + [7] * 2
    assert len(load(text, with_test=False).workers) == 10
    tuning = data.for_validation(dataset)
    assert np.array_equal(tuning.workers == 2, tuning.train_inputs[:, 0] < 6)


@pytest.mark.parametrize("name", ["nonconvex_logistic", "mlp"])
def test_workers_get_the_rows_that_they_own(load, name):
    build, given = problems.problem(name).build, {"dataset": load(TABLE), "batch_size": 1}
    shards = build(num_workers=2, split="by_worker", **given).data
    assert (shards.sizes.tolist(), shards.examples[0][1, :2, 0].tolist()) == ([6, 2], [6.5, 7.5])
    with pytest.raises(ValueError, match="num_workers = 3; it must be 2"):
        build(num_workers=3, split="by_worker", **given)
    assert build(num_workers=2, **given).data.sizes.tolist() == [6, 2]


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (TABLE.replace("Label", "kind"), r"no heading.*--target"),
        (TABLE.replace("3.5", ""), r"line 5: size = '';.*number"),
        ("a,y\n1,0\n2,NA\n", "line 3: y = 'NA'"),
        ("a,y\nb,0\n", r"no column.*numbers"),
        ({"x": [[1e39]], "y": [0]}, "not finite in float32"),
        ("time,y\n1700000000,0\n1700000060,1\n", r"time .*too little"),
        ("0 1:1700000000\n1 1:1700000060\n", "varies too little"),
        ({"x": [[1700000000], [1700000060]], "y": [0, 1]}, "x varies"),
        ({"x": np.ones((1001, 1)), "y": np.arange(1001)}, "regression=False"),
        ({"x": np.ones((300, 1)), "y": 500 + 7 * (np.arange(300) % 247)}, "247 different.*regression=True"),
        ("a,y\n" + "".join(f"0.5,{age}\n" for age in [*range(18, 80)] * 4), "regression=True"),
        ("120 1:0.5\n95 1:0.2\n310 1:0.1\n", "regression=True"),
    ],
)
def test_errors_name_their_cause(load, content, message):
    with pytest.raises(ValueError, match=message):
        load(content)


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (",name,a,y\n0,b,1,0\n", r"\['', 'name'\] are left out"),
        ({"x": [[1]], "y": [0], "x_test": [[1]], "y_test": [0]}, r"x_test, y_test left out.* 5"),
    ],
)
def test_nothing_is_dropped_or_changed_in_silence(load, content, message):
    with pytest.warns(UserWarning, match=message):
        load(content)


@pytest.mark.parametrize("dtype", ["i1", "u1", ">i2", "u4", "i8", "u8", "f2", "f4", ">f8"])
@pytest.mark.parametrize("values", [[3, 9], [0, 1, 2], [20, 35, 70]])
def test_every_dtype_follows_the_page(load, dtype, values):
    values = values * 2
    dataset = load({"x": np.array(values, dtype)[:, None], "y": np.array(values, dtype)})
    assert dataset.train_inputs.dtype == ("u1" if dtype == "u1" else "f4")
    assert dataset.train_inputs[:, 0].tolist() == dataset.classes[dataset.train_targets].tolist() == values


@pytest.mark.parametrize(
    ("targets", "num_classes"), [([*range(1, 101)] * 2, 100), ([3, 5, 9] * 2, 3), (range(0, 3003, 3), 0)]
)
def test_whole_targets_that_are_clear_need_no_argument(load, targets, num_classes):
    assert load({"x": np.ones((len(targets), 1)), "y": np.array(targets)}).num_classes == num_classes


def test_a_constant_with_rounding_errors_is_not_said_to_vary(load):
    assert load({"x": [[0.1 + 0.2], [0.3]], "y": [0, 1]}).train_inputs.shape == (2, 1)


def test_a_sampler_inside_a_batch_sampler_learns_each_epoch_once():
    epochs = []

    class Loader:
        batch_sampler = dataset = SimpleNamespace(sampler=SimpleNamespace(set_epoch=epochs.append))

        def __iter__(self):
            yield np.arange(2)

    batches = data.torch_batches(Loader(), num_workers=2)
    next(batches), next(batches)
    assert epochs == [0, 1]


def test_no_worker_loses_all_its_examples_to_the_test_part(load):
    owners = [j % 5 for j in range(24)] + [5]
    dataset = load("a,price,worker\n" + "".join(f"1,0.5,{owner}\n" for owner in owners), target="Price")
    assert np.bincount(dataset.workers).tolist() == [4, 4, 4, 4, 4, 1]


def test_examples_keep_their_owners_in_another_byte_order():
    inputs = np.arange(4, dtype=np.dtype("f4").newbyteorder()).reshape(4, 1)
    labels = np.array([0, 1, 0, 1])
    owned = data.Dataset("mine", inputs, labels, inputs, labels, 2, workers=np.array([0, 0, 1, 1]))
    np.testing.assert_array_equal(data.check(owned._replace(name="renamed")).workers, [0, 0, 1, 1])
    with pytest.raises(ValueError, match=r"dataset\.workers has shape \[4\]"):
        data.check(owned._replace(train_inputs=inputs[:3], train_targets=labels[:3]))
