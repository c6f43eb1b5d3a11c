"""The page for users of PyTorch: its examples run, and data-parallel training is that of PyTorch."""

import importlib.util
import re
import subprocess
from pathlib import Path
from types import SimpleNamespace

import jax
import numpy as np
import pytest

pytestmark = pytest.mark.slow


DOCS = Path(__file__).parents[2] / "docs"
PAGE = DOCS / "from_pytorch.md"


def cells():
    """Import the program that runs the code of a page."""
    found = importlib.util.spec_from_file_location("cells", DOCS / "_site/cells.py")
    module = importlib.util.module_from_spec(found)
    found.loader.exec_module(module)
    return module


def test_code_of_a_page_runs_with_other_sizes(tmp_path):
    """Only Python code runs, and an error names the line of the page."""
    page = tmp_path / "page.md"
    page.write_text(
        "```\nnot code\n```\n\n```python\nsize = 2\n```\n\n```{code-cell}\n:tags: [x]\nbelow = 1 / (size - 3)\n```\n"
    )
    assert cells().run(page, {"size": "5"})["below"] == 0.5
    with pytest.raises(ZeroDivisionError) as raised:
        cells().run(page, {"size": "3"})
    assert raised.traceback[-1].lineno + 1 == 11
    with pytest.raises(ValueError, match=r"line.*'sizes'"):
        cells().run(page, {"sizes": "3"})


@pytest.mark.parametrize("is_joined", [False, True])
def test_the_first_two_steps_of_each_rank_are_left_out(is_joined, tmp_path):
    """By the command of the page, from a file per rank and from one log of all."""
    command = re.search("^awk .*$", PAGE.read_text(encoding="utf-8"), flags=re.MULTILINE)[0]
    heading, lines = "rank,step_time_ms\n", [[f"{rank},{step}\n" for step in range(4)] for rank in range(5)]
    logs = [[line for step in zip(*lines, strict=True) for line in step]] if is_joined else lines
    for number, log in enumerate(logs):
        (tmp_path / f"times_{number}.csv").write_text(heading + "".join(log))
    subprocess.run(command, shell=True, check=True, cwd=tmp_path)
    head, *kept = (tmp_path / "times.csv").read_text().splitlines()
    assert head == heading.strip()
    assert sorted(kept) == [f"{rank},{step}" for rank in range(5) for step in (2, 3)]


@pytest.mark.filterwarnings(r"ignore:.*first step.*worker 0")  # the log still has it
def test_the_page_trains_as_pytorch_does(tmp_path, monkeypatch):
    """PyTorch takes the same steps on whole batches, which is what data-parallel training computes."""
    torch = pytest.importorskip("torch")
    pytest.importorskip("safetensors")
    monkeypatch.chdir(tmp_path)
    with jax.numpy_dtype_promotion("standard"):  # as users have it
        page = cells().run(PAGE, {"clock": 'clocks.from_csv("times_0.csv")'})
        accuracy = page["problem"].evaluate(page["result"].stored_params)["test_accuracy"]
    images, labels = page["test_set"][:]
    correct = page["model"](images).argmax(dim=1) == labels
    said = [float(number) for number in re.findall(r"# about (0\.\d+)", PAGE.read_text(encoding="utf-8"))]
    np.testing.assert_allclose([accuracy, correct.float().mean().item()], said, atol=0.02)
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(64, 32), torch.nn.ReLU(), torch.nn.Linear(32, 10))
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
    page["loader"].generator.manual_seed(0)
    batches = (batch for _ in range(20) for batch in page["loader"] if len(batch[0]) == 128)
    for (images, labels), _ in zip(batches, range(200), strict=False):
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(images), labels).backward()
        optimizer.step()
    for name, tensor in model.state_dict().items():
        np.testing.assert_allclose(page["trained"][name], tensor.numpy(), atol=1e-3)
    assert page["clock"].num_workers == 1


def test_numpy_kernels_are_exported_as_pytorch_reads_them(tmp_path, monkeypatch):
    """`run.load_params` returns NumPy arrays, whose transposes are views."""
    torch = pytest.importorskip("torch")
    pytest.importorskip("safetensors")
    monkeypatch.chdir(tmp_path)
    code = PAGE.read_text(encoding="utf-8").partition("## Back to PyTorch")[2].split("```")[1].removeprefix("python")
    draw = np.random.default_rng(0).standard_normal
    first, second = ({"kernel": draw(shape, "f"), "bias": draw(shape[1], "f")} for shape in ((64, 32), (32, 10)))
    result = SimpleNamespace(stored_params={"params": {"layers_0": first, "layers_2": second}})
    model = torch.nn.Sequential(torch.nn.Linear(64, 32), torch.nn.ReLU(), torch.nn.Linear(32, 10))
    images = draw((5, 64), "f")
    test_set = torch.utils.data.TensorDataset(torch.tensor(images), torch.zeros(5))
    exec(code, {"result": result, "model": model, "test_set": test_set})

    expected = np.maximum(images @ first["kernel"] + first["bias"], 0) @ second["kernel"] + second["bias"]
    np.testing.assert_allclose(model(torch.tensor(images)).detach().numpy(), expected, atol=1e-3)


@pytest.mark.realdata
def test_trained_weights_give_the_same_logits_in_transformers(tmp_path, monkeypatch):
    """The notebook's model is loaded, changed and saved, without the training."""
    for package in ("torch", "transformers", "huggingface_hub"):
        pytest.importorskip(package)
    monkeypatch.chdir(tmp_path)
    page = tmp_path / "page.md"
    sections = (DOCS / "notebooks/distilgpt2.md").read_text(encoding="utf-8").split("\n## ")
    model, back = (next(each for each in sections if each.startswith(title)) for title in ("The model", "Back to"))
    page.write_text(f"{model}\n```python\n{TRAINED}```\n{back}", encoding="utf-8")
    found = cells().run(page)
    assert found["difference"] < 1e-5 * np.abs(found["theirs"]).max()


TRAINED = """
tuned = pretrained | {"ln_f": jax.tree.map(lambda leaf: 1.1 * leaf, pretrained["ln_f"])}
"""
