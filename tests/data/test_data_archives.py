"""Files from `numpy.savez` are read correctly under common names and shapes of their arrays, or refused by name."""

import numpy as np
import pytest
from wording import pattern

from elastic_jax import data

pytestmark = [pytest.mark.slow, pytest.mark.ci]


IMAGES = np.arange(10 * 6 * 5, dtype=np.uint8).reshape(10, 6, 5)
LABELS = np.tile([3, 7], 5)
WHOLE = {"x_train": IMAGES[:8], "y_train": LABELS[:8], "x_test": IMAGES[8:], "y_test": LABELS[8:]}


def saved(path, arrays, save=np.savez):
    save(path, **arrays)
    return data.load(path)


@pytest.mark.parametrize("save", [np.savez, np.savez_compressed])
@pytest.mark.parametrize(
    "names",
    [
        ("x_train", "y_train", "x_test", "y_test"),
        ("X_train", "Y_train", "X_test", "Y_test"),
        ("train_images", "train_labels", "test_images", "test_labels"),
        ("trainX", "trainY", "testX", "testY"),
        ("inputs-train", "targets-train", "inputs-test", "targets-test"),
        ("test_y", "test_x", "train_y", "train_x"),
    ],
)
def test_common_names_of_arrays_are_recognised(names, save, tmp_path):
    by_word = {word: WHOLE[word] for word in WHOLE}
    if names[0] == "test_y":
        by_word = dict(reversed(WHOLE.items()))
    arrays = dict(zip(names, by_word.values(), strict=True)) | {"val_images": np.zeros(2), "classes": np.array(["a"])}
    with pytest.warns(UserWarning, match="val_images, classes left out;"):
        loaded = saved(tmp_path / "own.npz", arrays, save)
    np.testing.assert_array_equal(loaded.train_inputs, IMAGES[:8, ..., None])
    np.testing.assert_array_equal(loaded.test_inputs, IMAGES[8:, ..., None])
    assert loaded.train_inputs.dtype == np.uint8
    assert loaded.train_targets.tolist() == [0, 1, 0, 1, 0, 1, 0, 1]
    assert loaded.test_targets.tolist() == [0, 1]
    assert loaded.num_classes == 2
    assert loaded.classes.tolist() == [3, 7]


@pytest.mark.parametrize(
    "inputs", [IMAGES[..., None], IMAGES[:, None], IMAGES], ids=["channels last", "channels first", "no channels"]
)
@pytest.mark.parametrize(
    "labels",
    [LABELS, LABELS[:, None], np.eye(8)[LABELS], LABELS.astype(np.uint8), LABELS == 7],
    ids=["[m]", "[m, 1]", "one-hot", "uint8", "bool"],
)
def test_a_file_with_only_one_part_is_split(inputs, labels, tmp_path):
    """Every fifth example of a label is for testing, as for LIBSVM text."""
    loaded = saved(tmp_path / "own.npz", {"data": inputs, "target": labels})
    np.testing.assert_array_equal(loaded.test_inputs, IMAGES[8:, ..., None])
    assert loaded.train_targets.tolist() == [0, 1] * 4


def test_targets_that_are_not_labels_stay_numbers(tmp_path):
    features = np.linspace(0, 1, 20).reshape(10, 2)
    loaded = saved(tmp_path / "own.npz", {"x": features, "y": features[:, 0]})
    assert loaded.num_classes == 0
    assert loaded.train_inputs.dtype == loaded.train_targets.dtype == np.float32
    np.savez(tmp_path / "years.npz", x=features, y=np.arange(1990, 2000))
    assert data.load(tmp_path / "years.npz", regression=False).num_classes == 10
    years = data.load(tmp_path / "years.npz", regression=True)
    assert years.num_classes == 0
    assert {*years.train_targets, *years.test_targets} == set(range(1990, 2000))
    assert saved(tmp_path / "floats.npz", {"x": features, "y": np.arange(10.0)}).num_classes == 10


@pytest.mark.parametrize(
    ("arrays", "message"),
    [
        ({"arr_0": IMAGES, "arr_1": LABELS}, "arrays arr_0, arr_1; … x_train and y_train"),
        ({"x_train": IMAGES}, "arrays x_train;"),
        (WHOLE | {"test_labels": LABELS}, "has both y_test and test_labels"),
        ({"x_train": IMAGES, "y_train": LABELS, "x_test": IMAGES}, "x_train and y_train, … x_test"),
        ({"x": IMAGES, "y": LABELS[:9]}, "x … [10, 6, 5] and y [9]"),
        ({"x": IMAGES, "y": np.ones((10, 2))}, "x … [10, 6, 5] and y [10, 2]"),
        ({"x": np.float64(1), "y": LABELS}, "x … [] and y [10]"),
        ({"x": np.full((10, 2), np.nan), "y": LABELS}, "x … that … not finite"),
        ({"x": IMAGES, "y": np.array(["cat"] * 10)}, "y has dtype <U3"),
        ({"x": np.array([None] * 10), "y": LABELS}, "x cannot … (Object arrays"),
        (WHOLE | {"x_test": IMAGES[8:, :3]}, "x_test … different shape"),
        ({"x": IMAGES[:0], "y": LABELS[:0]}, "no training examples"),
    ],
)
def test_missing_and_wrong_arrays_are_named(arrays, message, tmp_path):
    with pytest.raises(ValueError, match=pattern(message)) as caught:
        saved(tmp_path / "own.npz", arrays)
    assert "own.npz" in str(caught.value)


def test_a_damaged_file_is_named(tmp_path):
    """If any byte is changed, the file is refused or gives the same data."""
    path = tmp_path / "own.npz"
    np.savez_compressed(path, **WHOLE)
    whole = path.read_bytes()

    def outcome(place):
        path.write_bytes(whole[:place] + bytes([whole[place] ^ 255]) + whole[place + 1 :])
        try:
            return np.array_equal(data.load(path).train_inputs[..., 0], IMAGES[:8])
        except ValueError as error:
            return "own.npz" in str(error)

    assert all(outcome(place) for place in range(0, len(whole), 37))
