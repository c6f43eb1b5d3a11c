"""Print the experiments of each paper with their costs, and the configuration fields of one experiment."""

from collections.abc import Sequence
from typing import Any

from rich.table import Table

import experiments
from elastic_jax._reports.console import page
from experiments.parts import catalogue, papers, settings

OURS = "Our own questions"


def show(chosen: Sequence[papers.Paper] = ()) -> dict[str, Any]:
    """Print the experiments of these papers, or all; return {papers: [{title, link, experiments: [...]}]}."""
    entries = catalogue.read()
    groups = [(paper.title, paper.link, paper.experiments) for paper in chosen or papers.PAPERS]
    if not chosen:
        groups.append((OURS, "", {name: [] for name in experiments.names() if not papers.of_experiment(name)}))

    listing = []
    for title, link, figures in groups:
        summaries: list[dict[str, Any]] = []
        listing.append({"title": title, "link": link, "experiments": summaries})

        table = Table(title=f"{title}  {link}".strip(), title_justify="left", show_lines=len(chosen) == 1)
        table.add_column("experiment", no_wrap=True)
        table.add_column("tests" if link else "question")
        for heading in ("small:\ndata", "small:\nminutes", "paper:\nhours", "paper:\nGB"):
            table.add_column(heading, justify="right", no_wrap=True)
        for index, (name, rows) in enumerate(figures.items()):
            label = f"{name}\n(the main one)" if link and index == 0 and len(figures) > 1 else name
            entry = entries[name]
            summaries.append(
                {"name": name, "reproduces": list(rows), "question": entry["question"], "minutes": entry["minutes"]}
                | {cost: (entry["paper"] or {}).get(cost) for cost in ("hours", "memory_bytes")}
            )
            costs = "\n".join(entry["data"]) or "–", str(entry["minutes"] or "–"), *catalogue.cost_of_paper(entry)
            table.add_row(label, "\n".join(rows) or entry["question"], *costs)
        table.caption = next((paper.caveat for paper in papers.PAPERS if paper.title == title), "")
        page().print(table)

    example = next(iter(groups[0][2]))
    page().print(
        "Minutes were measured on one or two CPU cores. Hours and memory are estimates for one NVIDIA H100.\n"
        "Above 60 GB, an H100 needs a larger XLA_PYTHON_CLIENT_MEM_FRACTION than JAX's default of 0.75.\n"
        "Download a data set with elastic-jax data fetch NAME.\n"
        f"  elastic-jax reproduce {example}                           runs it at size small\n"
        f"  elastic-jax reproduce {example} --help                    shows what --set can change\n"
        f"  elastic-jax reproduce {example} --size paper --dry-run    estimates it, for any --accelerator",
        highlight=False,
        soft_wrap=True,
    )
    return {"papers": listing}


def show_fields(name: str) -> None:
    """Print the question of an experiment, its papers, and its configuration at each size."""
    script = experiments.experiment(name)
    page().print(f"\n{name}: {script.QUESTION}", style="bold", highlight=False)
    for paper in papers.of_experiment(name):
        page().print(f"{paper.title} ({paper.link}): {'; '.join(paper.experiments[name])}", highlight=False)
        if paper.caveat:
            page().print(paper.caveat, highlight=False)
    table = Table(caption="Change any of them with --set NAME=VALUE ...; the part of a name after its dot is enough.")
    table.add_column("field", no_wrap=True)
    for heading in (*script.SIZES, "meaning"):
        table.add_column(heading, overflow="fold", max_width=None if heading == "meaning" else 24)
    for line in settings.lines(script.SIZES):
        table.add_row(*line)
    page().print(table)
