"""Write a page for each experiment in docs/experiments, and a table of all, from the stored results.

    python -m experiments.parts.pages                       writes all of them
    python -m experiments.parts.pages NAME=FOLDER ...       after taking the results of these runs

NAME.json, NAME.csv.gz and NAME.png are a run's answer, points and figure. The text between the two marks of a page is
written by hand and kept. smoke/NAME.csv has the points of size smoke from the same code.
"""

import gzip
import json
import re
import shutil
import sys
from collections.abc import Iterable
from itertools import chain
from pathlib import Path
from typing import Any

import experiments
from experiments.parts import catalogue, drawing, judging, papers, tables
from experiments.parts.answer import summarize_verdicts

MARKS = "<!-- words: begin -->", "<!-- words: end -->"
EMPHASIS = {judging.FAILS: "**fails**", judging.UNDECIDED: "*undecided*"}


def write(root: Path) -> None:
    """Write all pages of the checkout at `root`."""
    folder = root / "docs" / "experiments"
    answers = read_answers(root)
    catalogue.write(catalogue.of_answers(answers))
    for name in answers:
        path = folder / f"{name}.md"
        before = path.read_text(encoding="utf-8") if path.exists() else ""
        path.write_text(page(name, answers[name], before), encoding="utf-8")
    for file, text in papers.pages(answers).items():
        (root / "docs" / file).write_text(text, encoding="utf-8")


def read_answers(root: Path) -> dict[str, dict[str, Any]]:
    """Return the stored answers by experiment; a new one may have none."""
    folder = root / "docs" / "experiments"
    return {name: _read_json(folder, name) for name in experiments.names() if (folder / f"{name}.json").exists()}


def take(root: Path, name: str, run_dir: Path) -> None:
    """Copy the results of a run to the documentation; of size smoke, only the points."""
    folder = root / "docs" / "experiments"
    answer = _read_json(run_dir, "answer")
    points = "metrics.csv" if (run_dir / "metrics.csv").exists() else "points.csv"
    if answer["size"] == "smoke":
        commit = _read_json(folder, name)["commit"]
        if answer["commit"] != commit:
            raise ValueError(f"{run_dir} is from commit {answer['commit']}; it must be from the result's, {commit}")
        shutil.copyfile(run_dir / points, folder / "smoke" / f"{name}.csv")
        return
    shutil.copyfile(run_dir / "answer.json", folder / f"{name}.json")
    (folder / f"{name}.csv.gz").write_bytes(gzip.compress((run_dir / points).read_bytes(), mtime=0))
    shutil.copyfile(run_dir / "figure.png", folder / f"{name}.png")


def _read_json(folder: Path, name: str) -> dict[str, Any]:
    return json.loads((folder / f"{name}.json").read_text(encoding="utf-8"))


def page(name: str, answer: dict[str, Any], before: str = "") -> str:
    """Return the page of an experiment: question, answer, figure, text, table, claims, and how to repeat it.

    Args:
        name: of the experiment.
        answer: the stored answer, in the form of `Answer.as_json`.
        before: the existing page, whose text is kept, and so are the figure's description and its note in italics.
    """
    script = experiments.experiment(name)
    figure = re.search(r"!\[(.*?)\]\(", before)
    alt_text = figure[1] if figure else (script.plot.__doc__ or "").strip().splitlines()[0]
    caption = re.search(r"\n\n(\*[^*\n]+\*)\n\n<!-- words", before)
    begin, end = MARKS
    description = (script.__doc__ or "").partition("\n")[2].strip()
    prose = before.partition(begin)[2].partition(end)[0].strip() or papers.escape_markdown(description)
    claims = [judging.Claim(**claim) for claim in answer["claims"]]
    command = f"elastic-jax reproduce {name} --size {answer['size']}"
    parts = [
        f"# {script.QUESTION}",
        f"**{script.ANSWER}**",
        _describe_sources(name),
        f"![{alt_text}]({name}.png)",
        papers.escape_markdown(drawing.caption(script, answer["size"], script.SIZES[answer["size"]], {})),
        caption[1] if caption else "",
        f"{begin}\n{prose}\n{end}",
        "## Results",
        answer["table"].strip(),
        "## Claims",
        papers.folded(summarize_verdicts(claims), claims_table(name, answer["claims"])),
        f"## Repeat it\n\n```\n{command}\n```\n\n{_describe_provenance(name, answer)}",
        _describe_size_paper(name),
    ]
    return "\n\n".join(part for part in parts if part) + "\n"


def claims_table(name: str, claims: Iterable[dict[str, Any]]) -> str:
    """Return the table of an experiment's claims, grouped by what they say, with expected and measured values."""
    groups: dict[str, list[tuple[str, ...]]] = {}
    for claim in claims:
        sentence = papers.sentence(name, claim)
        line = (
            "" if sentence in groups else sentence,
            papers.escape_markdown(claim["claim"]),
            papers.source(name, claim),
            papers.expected(claim),
            papers.measured(claim),
            EMPHASIS.get(judging.verdict(claim), judging.HOLDS),
        )
        groups.setdefault(sentence, []).append(line)
    headings = ("claim", "quantity", "[source](../sources.md)", "expected", "measured", "")
    return tables.as_markdown(headings, [*chain(*groups.values())], numbers=False).strip()


def _describe_sources(name: str) -> str:
    """Return the papers of an experiment, with the status of each figure that it tests."""
    paragraphs = (
        f"[{paper.title}]({paper.link}) ({paper.mark}): "
        + "; ".join(f"{row.name} (*{row.status}*)" for row in paper.rows if row.experiment == name)
        for paper in papers.of_experiment(name)
    )
    return "\n\n".join(paragraphs) or "This question is our own; the experiment does not test a figure of a paper."


def _describe_size_paper(name: str) -> str:
    """Return the estimated cost of size paper, and where to find the configuration."""
    hours, memory = catalogue.cost_of_paper(catalogue.read()[name])
    cost = f"A dry run estimates size `paper` at {hours} h and {memory} GB on one NVIDIA H100. " if hours != "–" else ""
    return f"{cost}`--help` lists the fields of the configuration at each size, and `--set NAME=VALUE` changes them."


def _describe_provenance(name: str, answer: dict[str, Any]) -> str:
    versions = dict(answer["versions"])
    del versions["elastic-jax"]  # a commit has the number of the release before it, whose faults it may have corrected
    code = f"commit {answer['commit']}"
    packages = ", ".join(f"{package} {version}" for package, version in versions.items())
    environment = f"{answer['machine'].removeprefix('1 x cpu (cpu), ')}, at {code}, with {packages}"
    files = f"[Every point]({name}.csv.gz), [the answer]({name}.json) and [the script](../../experiments/{name}.py)"
    duration = (
        f"{answer['seconds'] / 60:.0f} minutes" if answer["seconds"] >= 90 else f"{answer['seconds']:.0f} seconds"
    )
    return f"It took {duration} on {environment}. {files}."


if __name__ == "__main__":
    for argument in sys.argv[1:]:
        name, _, folder = argument.partition("=")
        take(Path.cwd(), name, Path(folder))
    write(Path.cwd())
