"""Text is never read or written in the encoding of the locale, which is not UTF-8 on Windows."""

import ast
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow


ROOT = Path(__file__).parents[2]
FOLDERS = ("elastic_jax", "proofs_check", "experiments", "tools", "docs/_site")
ALWAYS_TEXT = {"read_text", "write_text", "TextIOWrapper", "FileHandler", "popen", "getoutput", "getstatusoutput"}
TEMPORARY = {"TemporaryFile", "NamedTemporaryFile", "SpooledTemporaryFile"}


def needs_encoding(call):
    owner, _, name = ast.unparse(call.func).rpartition(".")
    given = {keyword.arg: ast.unparse(keyword.value) for keyword in call.keywords}
    if given.get("encoding", "None") != "None":
        return False
    if name in ALWAYS_TEXT or "True" in (given.get("text"), given.get("universal_newlines")):
        return not (name == "TextIOWrapper" and len(call.args) > 1)
    if name not in {"open", "fdopen", *TEMPORARY} or f"{owner}.{name}" in ("os.open", "tarfile.open", "Image.open"):
        return False
    is_packed = owner in ("gzip", "bz2", "lzma")
    place = int(name not in TEMPORARY and (is_packed or owner in ("", "io", "os")))
    nodes = [*call.args[place : place + 1], *(keyword.value for keyword in call.keywords if keyword.arg == "mode")]
    modes = [str(each.value) for node in nodes for each in ast.walk(node) if isinstance(each, ast.Constant)]
    if not modes:
        return bool(nodes) or not (is_packed or name in TEMPORARY)
    return any("t" in mode if is_packed else "b" not in mode for mode in modes)


def lines_without_encoding(source):
    return [node.lineno for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Call) and needs_encoding(node)]


@pytest.mark.ci
def test_every_text_file_and_pipe_is_opened_with_its_encoding():
    paths = [ROOT / "docs/conf.py", *(path for folder in FOLDERS for path in (ROOT / folder).rglob("*.py"))]
    places = [
        f"{path.relative_to(ROOT)}:{line}" for path in paths for line in lines_without_encoding(path.read_bytes())
    ]
    assert not places, "\n".join(places)


@pytest.mark.parametrize(
    "call",
    [
        "open('b.txt')",
        "open(os.devnull, 'w')",
        "(folder / name).open(mode='a')",
        "path.open('rb' if is_raw else 'r')",
        "path.write_text(text)",
        "gzip.open(path, 'rt')",
        "tempfile.TemporaryFile('w+')",
        "subprocess.run(command, text=True)",
    ],
)
def test_a_missing_encoding_is_found(call):
    assert lines_without_encoding(call) == [1]
    assert lines_without_encoding(f"{call[:-1]}, encoding='utf-8')") == []
