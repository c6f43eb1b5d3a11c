"""Draw docs/compare.png: the accuracy of the runs that the command on that page has made.

python docs/_site/compare.py runs/families
"""

import sys
from pathlib import Path

from elastic_jax import comparisons, figures

METHODS = ("ddp", "async", "local", "gossip", "topk", "quantised")
FINDING = "Compression and local steps reach a similar accuracy with about an eighth of the traffic or less"


def draw(run_dir: Path, path: Path) -> None:
    """Save the test accuracy of each method against its traffic."""
    with figures.paper("page"):
        figure = comparisons.draw(
            comparisons.read([run_dir / "best" / name for name in METHODS]), "test_accuracy", x="bits"
        )
        figure.set_size_inches(7.0, 3.4)
        figure.suptitle(FINDING, fontsize="medium")
        figures.save(figure, path)


if __name__ == "__main__":
    draw(Path(sys.argv[1]), Path(__file__).parents[1] / "compare.png")
