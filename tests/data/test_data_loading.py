"""`data.load` reads the published formats exactly, and refuses anything else with a hint at what to do."""

import gzip
import struct

import numpy as np
import pytest
from hypothesis import given, settings, strategies as st
from hypothesis.extra import numpy as hnp
from sklearn.datasets import dump_svmlight_file, load_digits

from elastic_jax import data
from elastic_jax.data import checksums, idx, libsvm

pytestmark = [pytest.mark.slow, pytest.mark.ci]


no_deadline = settings(deadline=None, max_examples=40)


def write_idx(path, array):
    """Write the IDX format from its definition, independently of the reader."""
    content = struct.pack(f">HBB{array.ndim}I", 0, 8, array.ndim, *array.shape) + array.tobytes()
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(gzip.compress(content) if path.suffix == ".gz" else content)
    return content


def small_mnist(folder, suffix="", labels=(3, 1, 4, 1, 5, 9), num_images=(6, 4)):
    """Write images whose bytes depend on image, row and column."""
    row, column = np.mgrid[:28, :28]
    for part, count in zip(("train", "t10k"), num_images, strict=True):
        images = np.stack([(7 * i + 3 * row + column) % 256 for i in range(count)]).astype(np.uint8)
        write_idx(folder / f"{part}-images-idx3-ubyte{suffix}", images)
        write_idx(folder / f"{part}-labels-idx1-ubyte{suffix}", np.array(labels[:count], np.uint8))


@pytest.fixture
def six_and_four(monkeypatch):
    monkeypatch.setattr(idx, "NUM_EXAMPLES", (6, 4))


def test_digits_are_split_once_and_evenly_by_label():
    """Every image of the source is in exactly one part.

    A fifth of each label's images, rounded down, is for testing.
    """
    digits = data.load("digits")
    pixels, targets = load_digits(return_X_y=True)
    assert digits.train_inputs.shape[1:] == (8, 8, 1)
    assert digits.train_inputs.dtype == np.float32
    assert digits.train_targets.dtype == np.int32
    for label in range(10):
        total = int((targets == label).sum())
        assert int((digits.test_targets == label).sum()) == total // 5
        assert int((digits.train_targets == label).sum()) == total - total // 5
    ours = np.concatenate([digits.train_inputs, digits.test_inputs]).reshape(-1, 64) * 16
    np.testing.assert_array_equal(ours[np.lexsort(ours.T)], pixels[np.lexsort(pixels.T)].astype(np.float32))
    again = data.load("digits")
    np.testing.assert_array_equal(digits.test_inputs, again.test_inputs)


def test_digits_do_not_depend_on_where_scikit_learn_stores_them(monkeypatch):
    """The file is read without importing scikit-learn. If it is not found, `load_digits` is called instead."""
    read = data.load("digits")
    asked = []
    monkeypatch.setattr(
        "sklearn.datasets.load_digits", lambda **options: asked.append(options) or load_digits(**options)
    )
    monkeypatch.setattr("importlib.util.find_spec", lambda _: None)
    given = data.load("digits")
    assert asked == [{"return_X_y": True}]
    for one, other in zip(read[1:5], given[1:5], strict=True):
        np.testing.assert_array_equal(one, other, strict=True)


def test_digits_have_the_labels_of_their_images():
    """The mean image of each label is that of the source."""
    digits = data.load("digits")
    pixels, targets = load_digits(return_X_y=True)
    inputs = np.concatenate([digits.train_inputs, digits.test_inputs]).reshape(-1, 64)
    labels = np.concatenate([digits.train_targets, digits.test_targets])
    for label in range(10):
        np.testing.assert_allclose(inputs[labels == label].mean(0) * 16, pixels[targets == label].mean(0), atol=1e-4)


def test_an_unknown_name_is_answered_with_the_closest_one(tmp_path):
    with pytest.raises(ValueError, match="did you mean 'cifar10'"):
        data.load("cifar_10", tmp_path)
    with pytest.raises(TypeError, match="name = 3"):
        data.load(3)
    with pytest.raises(TypeError, match="root = 3"):
        data.load("mnist", 3)


@no_deadline
@given(
    array=hnp.arrays(np.uint8, hnp.array_shapes(min_dims=1, max_dims=4, max_side=5)),
    is_compressed=st.booleans(),
)
def test_idx_is_read_as_written(tmp_path_factory, array, is_compressed):
    """This holds for any byte array, compressed or not."""
    path = tmp_path_factory.getbasetemp() / ("array.gz" if is_compressed else "array")
    write_idx(path, array)
    np.testing.assert_array_equal(idx.read(path), array)


@no_deadline
@given(cut=st.integers(0, 200), is_compressed=st.booleans())
def test_a_truncated_idx_file_is_refused(tmp_path_factory, cut, is_compressed):
    """No proper prefix of a file is accepted."""
    path = tmp_path_factory.getbasetemp() / ("cut.gz" if is_compressed else "cut")
    write_idx(path, np.arange(192, dtype=np.uint8).reshape(4, 6, 8))
    content = path.read_bytes()
    path.write_bytes(content[: min(cut, len(content) - 1)])
    with pytest.raises(ValueError, match=f"{path.name} is"):
        idx.read(path)


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"\x00\x01\x08\x01\x00\x00\x00\x01a", "not an IDX file"),
        (b"\x00\x00\x0d\x01\x00\x00\x00\x01abcd", "type 0x0d"),
        (b"\x00\x00\x08\x00a", "with 0 axes"),
        (b"\x00\x00\x08\x01\x00\x00\x00\x01ab", "corrupt: more than 1 bytes"),
        (b"\x00\x00\x08\x04" + b"\xff" * 16 + b"a", "truncated: 1 bytes"),
        (b"\x89PNG\r\n", "not an IDX file"),
    ],
)
def test_idx_with_a_wrong_header_is_refused(tmp_path, content, message):
    """Magic number, type, number of axes and length are checked.

    A header that declares 2^128 bytes allocates nothing.
    """
    path = tmp_path / "file"
    path.write_bytes(content)
    with pytest.raises(ValueError, match=message):
        idx.read(path)


def test_a_compression_bomb_is_not_unpacked_beyond_its_declared_size(tmp_path, monkeypatch):
    """Bytes after the declared end are not read."""
    path = tmp_path / "bomb.gz"
    path.write_bytes(gzip.compress(struct.pack(">HBBI", 0, 8, 1, 2) + b"\0" * (64 << 20)))
    largest = 0
    original = gzip.GzipFile.read

    def spy(self, size=-1):
        nonlocal largest
        largest = max(largest, size if size >= 0 else 1 << 40)
        return original(self, size)

    monkeypatch.setattr(gzip.GzipFile, "read", spy)
    with pytest.raises(ValueError, match="corrupt"):
        idx.read(path)
    assert largest <= 4


@pytest.mark.parametrize("layout", ["mnist", "MNIST/raw", "."])
@pytest.mark.parametrize("suffix", ["", ".gz"])
def test_mnist_is_found_in_the_usual_layouts(tmp_path, six_and_four, layout, suffix):
    """The folder itself, a subfolder of the root, and torchvision's layout give the same pixels in NHWC order."""
    small_mnist(tmp_path / layout, suffix)
    loaded = data.load("mnist", tmp_path)
    assert loaded.train_inputs.shape == (6, 28, 28, 1)
    assert loaded.test_inputs.shape == (4, 28, 28, 1)
    assert loaded.train_inputs.dtype == np.uint8
    assert loaded.train_inputs[5, 2, 20, 0] == (7 * 5 + 3 * 2 + 20) % 256
    np.testing.assert_array_equal(loaded.train_targets, [3, 1, 4, 1, 5, 9])
    assert loaded.num_classes == 10


def by_rename(change):
    """Return a function that renames each file in a folder; new names may contain folders."""

    def apply(folder):
        for path in sorted(folder.iterdir()):
            content = path.read_bytes()
            path.unlink()
            new = folder / change(path.name)
            new.parent.mkdir(parents=True, exist_ok=True)
            new.write_bytes(content)

    return apply


@pytest.mark.parametrize("suffix", ["", ".gz"])
@pytest.mark.parametrize(
    "change",
    [
        lambda name: name.replace("-idx", ".idx"),
        lambda name: name.upper(),
        lambda name: f"{name}/{name}",
        lambda name: f"deeper/{name}",
        lambda name: name.removesuffix(".gz"),
        lambda name: name.removesuffix(".gz") + ".gz",
    ],
    ids=["a point", "capitals", "a folder each", "one folder deeper", "packed without .gz", "unpacked with .gz"],
)
def test_mnist_is_found_under_common_file_names(tmp_path, six_and_four, change, suffix):
    small_mnist(tmp_path / "mnist", suffix)
    by_rename(change)(tmp_path / "mnist")
    np.testing.assert_array_equal(data.load("mnist", tmp_path).train_targets, [3, 1, 4, 1, 5, 9])


def test_mnist_with_too_few_images_is_refused(tmp_path):
    """Such a file is complete, but belongs to another data set or was truncated earlier."""
    small_mnist(tmp_path / "mnist")
    with pytest.raises(ValueError, match=r"6 images.* 6 labels.* 60000 .*data fetch mnist --root"):
        data.load("mnist", tmp_path)


def test_mnist_with_an_impossible_label_is_refused(tmp_path, six_and_four):
    small_mnist(tmp_path, labels=(3, 1, 4, 1, 10, 9))
    with pytest.raises(ValueError, match=r"labels .*\[1, 10\].*\[0, 10\)"):
        data.load("mnist", tmp_path)


def test_fashion_mnist_is_not_taken_for_mnist(tmp_path, six_and_four, monkeypatch):
    """Both have the same file names and shapes, so the hash of the labels distinguishes them."""
    import hashlib

    small_mnist(tmp_path / "mnist")
    content = (tmp_path / "mnist/train-labels-idx1-ubyte").read_bytes()
    known = {"fashion_mnist": {"train-labels-idx1-ubyte": hashlib.sha256(content).hexdigest()}}
    monkeypatch.setattr(checksums, "CONTENT_SHA256", known)
    with pytest.raises(ValueError, match=r" fashion_mnist, not .*mnist"):
        data.load("mnist", tmp_path)
    # a folder with files of another set counts as missing, not as damaged
    (tmp_path / "mnist").rename(tmp_path / "fashion_mnist")
    with pytest.raises(FileNotFoundError, match=r"mnist .*not in "):
        data.load("mnist", tmp_path)
    monkeypatch.setattr(checksums, "CONTENT_SHA256", {})
    assert data.load("mnist", tmp_path).name == "mnist"


@pytest.mark.parametrize("name", ["mnist", "fashion_mnist", "cifar10", "cifar100", "a5a", "a9a"])
def test_the_error_for_a_missing_folder_gives_the_command_to_fetch_the_data(tmp_path, name):
    """The command includes the requested root, quoted for the shell."""
    for root, shown in (
        (tmp_path / "nowhere", f"{tmp_path}/nowhere"),
        (tmp_path / "a b", f"'{tmp_path}/a b'"),
    ):
        with pytest.raises(FileNotFoundError) as error:
            data.load(name, root)
        assert f"elastic-jax data fetch {name} --root {shown}" in str(error.value)


def test_the_error_for_a_wrong_folder_lists_its_contents(tmp_path):
    (tmp_path / "holiday.jpg").touch()
    (tmp_path / "cifar-10-batches-bin").mkdir()
    with pytest.raises(FileNotFoundError, match=r"nothing.* cifar-10-batches-bin, holiday.jpg"):
        data.load("cifar10", tmp_path)
    with pytest.raises(NotADirectoryError, match=r"holiday.jpg .*a file"):
        data.load("cifar10", tmp_path / "holiday.jpg")


def test_one_missing_file_is_named(tmp_path, six_and_four):
    small_mnist(tmp_path / "mnist")
    (tmp_path / "mnist/t10k-labels-idx1-ubyte").unlink()
    with pytest.raises(FileNotFoundError, match=r"t10k-labels-idx1-ubyte .*exist.*fetch mnist"):
        data.load("mnist", tmp_path)


def test_root_is_the_argument_or_the_variable_or_the_cache(tmp_path, six_and_four, monkeypatch):
    small_mnist(tmp_path / "variable/mnist", labels=(0, 0, 0, 0, 0, 0))
    small_mnist(tmp_path / "home/.cache/elastic_jax/mnist", labels=(1, 1, 1, 1, 1, 1))
    small_mnist(tmp_path / "argument/mnist", labels=(2, 2, 2, 2, 2, 2))
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.setenv("ELASTIC_JAX_DATA", str(tmp_path / "variable"))
    assert data.load("mnist", tmp_path / "argument").train_targets[0] == 2
    assert data.load("mnist").train_targets[0] == 0
    monkeypatch.delenv("ELASTIC_JAX_DATA")
    assert data.load("mnist").train_targets[0] == 1


SPARSE = np.array([[0, 0.5, 0], [1, 0, 0], [0, 0, 2], [0, 3, 0], [4, 0, 0], [0, 0, 0.25]])


@pytest.fixture
def binary(tmp_path):
    path = tmp_path / "set.svm"
    dump_svmlight_file(SPARSE, [-1, 1, -1, -1, -1, -1], str(path), zero_based=False)
    return path


def test_libsvm_text_gives_dense_rows_and_labels_from_zero(binary):
    """-1 and +1 become 0 and 1, and every fifth example of a label is for testing."""
    loaded = data.load(binary)
    np.testing.assert_array_equal(loaded.train_inputs, SPARSE[:5].astype(np.float32))
    np.testing.assert_array_equal(loaded.test_inputs, SPARSE[5:].astype(np.float32))
    np.testing.assert_array_equal(loaded.train_targets, [0, 1, 0, 0, 0])
    np.testing.assert_array_equal(loaded.test_targets, [0])
    assert (loaded.name, loaded.num_classes) == ("set.svm", 2)
    assert loaded.train_inputs.dtype == np.float32
    everything = data.load_libsvm(binary, test_every=None)
    np.testing.assert_array_equal(everything.train_inputs, SPARSE.astype(np.float32))
    assert everything.test_inputs.shape == (0, 3)


def test_a_libsvm_test_file_gets_the_columns_of_the_training_file(binary):
    """The last columns of a test file may be empty, as in a9a. Labels are mapped as in the training file."""
    binary.with_name("set.svm.t").write_text("+1 1:7\n")
    loaded = data.load("set.svm", binary.parent)
    np.testing.assert_array_equal(loaded.train_inputs, SPARSE.astype(np.float32))
    np.testing.assert_array_equal(loaded.test_inputs, [[7, 0, 0]])
    np.testing.assert_array_equal(loaded.test_targets, [1])


def test_libsvm_targets_that_are_not_labels_stay_numbers(tmp_path):
    path = tmp_path / "regression"
    path.write_text("".join(f"{i / 2} 1:{i}\n" for i in range(10)))
    loaded = data.load(path)
    assert loaded.num_classes == 0
    assert loaded.train_targets.dtype == np.float32
    np.testing.assert_array_equal(loaded.test_targets, [2, 4.5])


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("1 1:2\n1 2:", r"truncated.*LIBSVM"),
        ("hello world\n", r"truncated.*LIBSVM"),
        ("", r"0 examples|truncated.*LIBSVM"),
        ("1 1:nan\n", "not finite"),
        ("1 2000000000:1\n2 1:1\n", r" 14\.9 GiB.* 8"),
        ("1 2:1\n1 3:1 3:2\n", r"LIBSVM .*sorted and unique"),
        ("1 3:1 2:1\n", r"LIBSVM .*sorted and unique"),
    ],
)
def test_damaged_libsvm_text_is_refused(tmp_path, text, message):
    path = tmp_path / "damaged"
    path.write_text(text)
    with pytest.raises(ValueError, match=message):
        data.load(path)


@no_deadline
@given(content=st.binary(max_size=60) | st.text(alphabet="01-+.:e \n#", max_size=60).map(str.encode))
def test_any_bytes_give_a_data_set_or_a_value_error(tmp_path_factory, content):
    """No content causes another error or numbers that are not finite."""
    path = tmp_path_factory.getbasetemp() / "bytes"
    path.write_bytes(content)
    try:
        loaded = data.load(path)
    except ValueError as refusal:
        message = str(refusal)
    else:
        message = str(path)
        assert np.isfinite(loaded.train_inputs).all()
        assert len(loaded.train_inputs) == len(loaded.train_targets) >= 1
    assert str(path) in message


def test_without_test_examples_a_file_keeps_all_its_examples_in_order(tmp_path, monkeypatch):
    inputs, labels = np.arange(1.0, 21.0).reshape(10, 2), np.ones(10, int)
    monkeypatch.setitem(checksums.LIBSVM, "mushrooms", checksums.LibsvmSet(("mushrooms",), (10,), 2))
    for name in ("mushrooms", "mine"):
        dump_svmlight_file(inputs, labels, str(tmp_path / name), zero_based=False)
    np.savez(tmp_path / "mine.npz", x=inputs, y=labels)
    for name in ("mushrooms", "mine", "mine.npz"):
        assert len(data.load(name, tmp_path).test_inputs) == 2
        whole = data.load(name, tmp_path, with_test=False)
        np.testing.assert_array_equal(whole.train_inputs, inputs)
        assert len(whole.test_inputs) == len(whole.test_targets) == 0
    with pytest.raises(TypeError, match="with_test"):
        data.load("mine", tmp_path, with_test="no")


def test_a_named_libsvm_set_loads_without_its_test_file(tmp_path, monkeypatch):
    monkeypatch.setitem(checksums.LIBSVM, "a5a", checksums.LibsvmSet(("a5a", "a5a.t"), (6, 1), 4))
    dump_svmlight_file(SPARSE, np.ones(6), str(tmp_path / "a5a"), zero_based=False)
    assert len(data.load("a5a", tmp_path, with_test=False).train_inputs) == 6
    with pytest.warns(UserWarning, match=r"a5a.t .*empty.*data fetch a5a"):
        assert len(data.load("a5a", tmp_path).train_inputs) == 6


def test_a_named_libsvm_set_must_have_its_published_shape(tmp_path, monkeypatch):
    """A file that was cut at a line end is valid text, so only the number of examples shows it."""
    known = checksums.LibsvmSet(("a9a", "a9a.t"), (6, 1), 4)
    monkeypatch.setitem(checksums.LIBSVM, "a9a", known)
    dump_svmlight_file(SPARSE, [-1, 1, -1, -1, -1, 1], str(tmp_path / "a9a"), zero_based=False)
    (tmp_path / "a9a.t").write_text("+1 1:7\n")
    assert data.load("a9a", tmp_path).train_inputs.shape == (6, 4)
    lines = (tmp_path / "a9a").read_text().splitlines(keepends=True)
    (tmp_path / "a9a").write_text("".join(lines[:-1]))
    with pytest.raises(ValueError, match=r"\(5, 1\).*\(6, 1\).*data fetch a9a"):
        data.load("a9a", tmp_path)
    (tmp_path / "a9a").write_text("1 9:1\n")
    with pytest.raises(ValueError, match=r"truncated.*LIBSVM"):
        data.load("a9a", tmp_path)


def test_the_limit_for_dense_data_is_in_bytes(tmp_path, monkeypatch):
    monkeypatch.setattr(libsvm, "MAX_DENSE_BYTES", 4 * 6 * 3)
    path = tmp_path / "fits"
    dump_svmlight_file(SPARSE, np.zeros(6), str(path), zero_based=False)
    assert data.load(path).train_inputs.shape == (5, 3)
    monkeypatch.setattr(libsvm, "MAX_DENSE_BYTES", 4 * 6 * 3 - 1)
    with pytest.raises(ValueError, match="dense float32"):
        data.load(path)
