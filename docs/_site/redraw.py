"""Draw the figures in docs/experiments again from their stored points, without training.

    python docs/_site/redraw.py [NAME ...]

A figure of the manual has its finding as its title, while a user's own run has the question.
Long curves are stored with fewer points than their run has drawn.
"""

from __future__ import annotations

import csv
import gzip
import itertools
import json
import shutil
import sys
import tempfile
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

import experiments
from experiments.parts import drawing, tables
from experiments.parts.experiment import Results

FOLDER = Path(__file__).parents[1] / "experiments"
COLUMNS = {
    "elastic_constants_in_training": {"may_be_nan": ["ratio_sq"]},
    "incomplete_outer_gradients": {"texts": ["changed"]},
    "low_communication_training": {"texts": ["network"]},
    "outer_momentum": {"texts": ["variant"]},
    "pipeline_delay": {"texts": ["delay"]},
}
"""{experiment: what `read_points` cannot tell from its CSV file}."""
FINDINGS = {
    "adasync_against_fixed": "Five seeds cannot tell AdaSync from the best fixed K; synchronous SGD learns more slowly",
    "asynchronous_methods_in_time": "Ringmaster with stops reaches the target first, though not always significantly",
    "asynchronous_outer_steps": "Asynchronous local SGD gains mainly by its larger outer step",
    "corrections_at_equal_bits": "Corrections pay off if the workers' data differ, and not on IID data",
    "different_data_in_time": "IA²SGD is fastest if its step size is tuned to the slow worker",
    "distance_and_cost": "Larger distances tend to cost more, but equal ones can cost very differently",
    "ef21_against_classic": "EF21 converges where classic error feedback stalls",
    "elastic_constants_in_training": (
        "Each relaxation that has a bound stays within it, and its distance does not grow"
    ),
    "elastic_scheduler": "The elastic scheduler saves most time if sending takes as long as computing",
    "enough_bandwidth": "DiLoCo needs far less bandwidth than data-parallel training, and streaming less still",
    "error_against_time": "Waiting for no worker is best at first, and waiting for some later",
    "error_feedback_in_shared_memory": "Error feedback helps asynchronous sparsified SGD, most at high compression",
    "error_floors": "Rare averaging raises the workers' error more than the error of their mean",
    "error_runtime_trade_off": "On a quadratic, long periods lead at first, and short ones at the end",
    "families_on_digits": "All families learn equally fast, with very different traffic, and stay within their bounds",
    "families_on_resnet": "With equal step size and momentum, six of eight methods end within a point of DDP",
    "fedbuff_local_steps": "With more local steps, FedBuff starts faster and stalls higher",
    "gossip_with_an_anchor": "An anchor helps gossip a little, but less than the same traffic on the ring",
    "heterogeneous_shards": "On heterogeneous shards, the rarer the communication, the larger the loss",
    "how_b_scales": "B grows about linearly if all gradients are equal, and like a root if they are noise",
    "how_many_to_wait_for": "Waiting for 2 of 8 workers is best at first, and for 4 later",
    "incomplete_outer_gradients": "Pruned outer gradients cost DiLoCo little, and lost ones much",
    "local_against_gossip": "At equal bits, averaging all workers keeps them closer, but not more accurate",
    "local_gd_floors": "Local gradient descent stalls at a loss that grows with the period",
    "low_communication_training": "Over slow links, rare communication is worse per token and better per second",
    "outer_error_memory": "Error feedback on outer gradients helps in place of momentum, and can hurt beside it",
    "outer_momentum": "On these images, Nesterov momentum does not close the gap to data-parallel training",
    "pipeline_delay": "Muon tolerates a delay of a few steps, AdamW hardly any, and SGD none",
    "proxskip_rounds": "ProxSkip needs about 400 rounds for an error of 5e-8",
    "quantised_swarm": "A lattice of 8 or 4 bits costs a swarm less than a point, and 8-bit QSGD ten",
    "run_time_by_period": "Simulated run times, fitted to two periods, give the published time of the third",
    "slow_and_stale_time": "Not waiting for the slowest of P workers saves more than a factor of P per update",
    "speed_up_in_n": "Late messages cost a constant factor of the linear speed-up",
    "swarm_against_others": "At equal epochs, a swarm of 8 is within a point of large batches, but not one of 32",
    "swarm_all_at_once": "With all four relaxations, the error floor of a swarm still falls with the step size",
    "swarm_spread": "The spread of a swarm stays below a quarter of its bound",
    "swarm_time_per_batch": "The time per batch grows with the workers for an all-reduce, but not in a swarm",
    "translation": "A swarm translates worse with equally many gradients, and better with 1.5 times as many",
    "variable_step_size": "Smaller steps for staler gradients keep asynchronous SGD stable",
    "who_computes_next": "Workers that compute in a shuffled order end lowest",
}
"""{experiment: the title of its figure}."""


def redraw(name: str, target: Path) -> None:
    """Save the figure of an experiment's stored points as `target`, a PNG file."""
    script = experiments.experiment(name)
    answer = json.loads((FOLDER / f"{name}.json").read_bytes())
    size = answer["size"]
    config = script.SIZES[size]
    with tempfile.TemporaryDirectory() as scratch:
        points = unpack_points(name, Path(scratch))
        if hasattr(script, "draw_folder"):
            write_largest_distances(answer["table"], config.step_size, Path(scratch, "distances.csv"))
            plot = partial(script.draw_folder, config, Path(scratch))
        else:
            plot = partial(script.plot, read_points(points, **COLUMNS.get(name, {})), config)
        drawing.save(
            plot, Path(scratch, "figure.png"), question=script.QUESTION, size=size, config=config, title=FINDINGS[name]
        )
        shutil.copyfile(Path(scratch, "figure.png"), target)


def unpack_points(name: str, folder: Path) -> Path:
    """Write an experiment's stored points into a folder, under the name that `draw_folder` reads."""
    path = folder / "metrics.csv"
    path.write_bytes(gzip.decompress((FOLDER / f"{name}.csv.gz").read_bytes()))
    return path


def write_largest_distances(table: str, step_size: float, path: Path) -> None:
    """Write αB, measured and declared, from the table of `families_on_digits`, whose figure shows no other distance."""
    rows = [[cell.strip() for cell in line.strip("|").split("|")] for line in table.splitlines()[2:]]
    points = [(row[0], 0, step_size * float(row[-2]), step_size * float(row[-1])) for row in rows]
    tables.save_csv(path, ("row", "step", "root_mean_square_distance", "promised"), points)


def read_points(path: Path, texts: Sequence[str] = (), may_be_nan: Sequence[str] = ()) -> Results:
    """Read what `Results.save` has written. A column that never changes within a seed has one value per seed.

    Args:
        path: the CSV file.
        texts: labels that stay texts, even if they are empty or look like numbers.
        may_be_nan: measurements that a result has even if all their cells are empty.
    """
    with path.open(encoding="utf-8", newline="") as file:
        headings, *lines = csv.reader(file)
    num_labels = headings.index("seed")
    measurements = headings[num_labels + 1 :]

    rows = []
    for labels, group in itertools.groupby(lines, key=lambda line: line[:num_labels]):
        named = zip(headings, labels, strict=False)
        row = {name: cell if name in texts else parse_cell(cell) for name, cell in named if cell or name in texts}
        seeds, *columns = zip(*(line[num_labels:] for line in group), strict=True)
        for name, cells in zip(measurements, columns, strict=True):
            if any(cells) or name in may_be_nan:
                row[name] = np.reshape([parse_cell(cell or "nan") for cell in cells], (len(set(seeds)), -1))
        rows.append(row)

    for name in measurements:
        is_curve = any(changes_within_seed(row[name]) for row in rows if name in row)
        for row in rows:
            if name in row and (not is_curve or row[name].shape[1] == 1):
                row[name] = row[name][:, 0]
    return Results(rows)


def changes_within_seed(values: np.ndarray) -> bool:
    """Return whether any row of [S, T] has different values; all NaNs count as one."""
    return any(len(np.unique(curve)) > 1 for curve in values)


def parse_cell(cell: str) -> Any:
    """Return a cell as an integer, a float, a bool or a text."""
    for convert in (int, float):
        try:
            return convert(cell)
        except ValueError:
            continue
    return {"True": True, "False": False}.get(cell, cell)


if __name__ == "__main__":
    for name in sys.argv[1:] or sorted(path.stem for path in FOLDER.glob("*.json")):
        print(name, flush=True)
        redraw(name, FOLDER / f"{name}.png")
