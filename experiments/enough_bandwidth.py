"""How much bandwidth does each method need to keep its workers computing?

Nothing is trained. `planning.round_by_layers` gives the time of a round if each layer is sent as soon as its gradient
is known, for the models and methods of two papers. The result is the smallest bandwidth with which workers compute for
50, 80, 90, 95 and 99 % of the time. The papers try 50 bandwidths between 0.1 and 1000 Gbit/s and print the first that
suffices; neighbours differ by 21 %.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import numpy as np
from matplotlib.figure import Figure

from elastic_jax import figures, planning
from experiments.parts import tables
from experiments.parts.experiment import Results, experiment, question_of
from experiments.parts.judging import PAPER, Claim, listed

QUESTION = question_of(__doc__)
ANSWER = "Data-parallel training hundreds of Gbit/s, DiLoCo mostly less than 50, streaming DiLoCo a few."
CAPTION = "Lines are simulated. H is the number of steps in a round."

SHARES = (0.5, 0.8, 0.9, 0.95, 0.99)
TRIED = np.logspace(-1, 3, 50)
"""Gbit/s: the bandwidths that the papers try."""
SENT = 0.8
"""Bits that are sent for each bit that the papers state."""


class Model(NamedTuple):
    """A model of the papers."""

    num_layers: int
    num_parameters: float
    step_seconds: float


class Method(NamedTuple):
    """A method of the papers."""

    period: int = 1
    layers_per_fragment: int | None = None
    overlap: int = 0
    bits: int = 16


STREAMING = "Streaming DiLoCo, table 4"
SCALING = "Scaling Laws for DiLoCo, table 6"
MODELS = {
    "1B": Model(24, 1e9, 0.1),
    "10B": Model(48, 10e9, 0.8),
    "100B": Model(108, 100e9, 4.9),
    "Chinchilla 10B": Model(48, 10e9, 0.8),
    "Llama 3 405B": Model(126, 405e9, 26.0),
    "DeepSeek-V3 671B": Model(61, 671e9, 20.0),
}
METHODS = {
    "data-parallel": Method(),
    "DiLoCo, H = 10": Method(10),
    "DiLoCo, H = 50": Method(50),
    "DiLoCo, H = 100": Method(100),
    "DiLoCo, H = 300": Method(300),
    "streaming DiLoCo": Method(100, 3),
    "streaming DiLoCo, overlapped": Method(100, 3, 1),
    "streaming DiLoCo, overlapped, 4 bits": Method(100, 3, 1, 4),
}
PUBLISHED: Mapping[str, Mapping[str, Mapping[str, tuple[float, ...]]]] = {
    STREAMING: {
        "1B": {
            "data-parallel": (86.8, 152.6, 184.2, 222.3, 569.0),
            "DiLoCo, H = 100": (1.4, 6.2, 13.3, 23.3, 86.8),
            "streaming DiLoCo": (1.4, 5.2, 9.1, 16.0, 28.1),
            "streaming DiLoCo, overlapped": (1.4, 4.3, 6.2, 9.1, 11.0),
            "streaming DiLoCo, overlapped, 4 bits": (0.4, 0.9, 1.7, 2.0, 3.0),
        },
        "10B": {
            "data-parallel": (104.8, 222.3, 222.3, 268.3, 471.5),
            "DiLoCo, H = 100": (1.7, 7.5, 16.0, 33.9, 104.8),
            "streaming DiLoCo": (1.7, 5.2, 9.1, 13.3, 19.3),
            "streaming DiLoCo, overlapped": (1.7, 3.6, 5.2, 6.2, 7.5),
            "streaming DiLoCo, overlapped, 4 bits": (0.4, 0.9, 1.4, 1.4, 1.7),
        },
        "100B": {
            "data-parallel": (184.2, 323.8, 390.7, 390.7, 471.5),
            "DiLoCo, H = 100": (3.0, 11.0, 23.3, 49.4, 184.2),
            "streaming DiLoCo": (2.4, 6.2, 9.1, 11.0, 19.3),
            "streaming DiLoCo, overlapped": (1.7, 3.6, 4.3, 5.2, 5.2),
            "streaming DiLoCo, overlapped, 4 bits": (0.5, 0.9, 1.1, 1.1, 1.4),
        },
    },
    SCALING: {
        "Chinchilla 10B": {
            "data-parallel": (104.8, 184.2, 222.3, 222.3, 390.7),
            "DiLoCo, H = 10": (16.0, 49.4, 86.8, 152.6, 222.3),
            "DiLoCo, H = 50": (3.0, 11.0, 23.3, 41.0, 126.5),
            "DiLoCo, H = 100": (1.4, 6.2, 13.3, 23.3, 86.8),
            "DiLoCo, H = 300": (0.5, 2.0, 4.3, 9.1, 41.0),
        },
        "Llama 3 405B": {
            "data-parallel": (126.5, 222.3, 268.3, 323.8, 323.8),
            "DiLoCo, H = 100": (2.0, 7.5, 16.0, 33.9, 126.5),
        },
        "DeepSeek-V3 671B": {
            "data-parallel": (323.8, 569.0, 686.6, 686.6, 1000.0),
            "DiLoCo, H = 100": (4.3, 16.0, 41.0, 72.0, 268.3),
        },
    },
}
"""Gbit/s for each of `SHARES`; 1000 stands for 1000 or more. arXiv 2501.18512 (second hand) and 2503.09799."""


@dataclass(frozen=True)
class Config:
    """Configuration of the experiment, which takes a second at any size."""

    bits_sent: float = SENT
    """Factor on the bits that each method sends."""


SIZES: Mapping[str, Config] = {"smoke": Config(), "small": Config(), "paper": Config()}


def measure(config: Config, _: Path) -> Results:
    """Find the smallest bandwidth for each model, method and share."""
    return Results(
        [
            {
                "paper": paper,
                "model": model,
                "method": method,
                "compute_share": share,
                "published": value,
                "gbit_per_second": enough(MODELS[model], METHODS[method], share, config.bits_sent),
            }
            for paper, models in PUBLISHED.items()
            for model, methods in models.items()
            for method, values in methods.items()
            for share, value in zip(SHARES, values, strict=True)
        ]
    )


def enough(model: Model, method: Method, share: float, bits_sent: float) -> float:
    """Return the first bandwidth of `TRIED`, Gbit/s, with which workers compute for this share of the time."""
    for bandwidth in TRIED:
        seconds = planning.round_by_layers(
            method.period,
            model.step_seconds,
            num_layers=model.num_layers,
            bits=bits_sent * method.bits * model.num_parameters,
            bandwidth=bandwidth * 1e9,
            layers_per_fragment=method.layers_per_fragment,
            overlap=method.overlap,
        )
        if method.period * model.step_seconds / seconds >= share:
            return float(bandwidth)
    return float(TRIED[-1])


def cells_apart(results: Results) -> np.ndarray:
    """Return by how many of the tried bandwidths each result differs from the published one, int[m]."""
    ours, published = (np.log10(results[name]) for name in ("gbit_per_second", "published"))
    step = np.log10(TRIED[1] / TRIED[0])
    return np.rint((ours - published) / step).astype(int)


@listed
def claims(results: Results, _: Config) -> Iterator[Claim]:
    """Judge that no result is more than one tried bandwidth from the published one."""
    for (paper, method), rows in results.groups("paper", "method"):
        farthest = int(np.abs(cells_apart(rows)).max())
        text = f"{paper}: {method}, {len(rows)} values, tried bandwidths between ours and the published one"
        yield Claim.compare(text, farthest, "<=", 1, source=PAPER, id="published")


def table(results: Results, _: Config) -> list[tables.Titled]:
    """Show a line for each model and method."""
    lines = [
        {
            "model": model,
            "method": method,
            **{f"{row['compute_share']:.0%}": f"{row['gbit_per_second']:.3g} ({row['published']:g})" for row in rows},
        }
        for (_, model, method), rows in results.groups("paper", "model", "method")
    ]
    caption = "Gbit/s with which workers compute for this share of the time; published values in brackets"
    return [tables.titled(lines, "Smallest sufficient bandwidth", caption)]


def plot(results: Results, _: Config) -> Figure:
    """Draw the bandwidth that each method needs against the compute share; rings are published values."""
    figure, axes = figures.panels(1, 2, height=3.2, sharey=True)
    methods = list(results.where(model="10B").by("method"))
    for axis, model in zip(axes.flat, ("10B", "Llama 3 405B"), strict=True):
        for method, rows in results.where(model=model).groups("method"):
            color = figures.COLORS[methods.index(method)]
            axis.plot(rows["compute_share"], rows["gbit_per_second"], color=color, label=method)
            axis.plot(rows["compute_share"], rows["published"], "o", color=color, fillstyle="none")
        axis.set(yscale="log", title=f"{model} parameters" if model == "10B" else model)
        figures.plain_decades(axis)
        axis.set_xlabel("fraction of the time spent computing")
    axes[0, 0].set_ylabel("bandwidth needed (Gbit/s)")
    axes[0, 0].plot([], [], "o", color=figures.GREY, fillstyle="none", label="published")
    figures.legend(figure, axes, columns=3)
    return figure


main = experiment(QUESTION, measure=measure, claims=claims, plot=plot, table=table)
