"""Compare the results of jobs that do the same work in different ways, by a sample of how far each has moved."""

from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np

from tools.accelerator.findings import Finding

SAMPLE = "sample of the result"
COMPARED = "distance from another form"
LIMIT = 0.5
"""Forms round differently, and in bfloat16 a few steps amplify that. This limit catches only a broken one."""


def compare(name: str, findings: list[Finding], earlier: Mapping[str, Any]) -> Iterator[Finding]:
    """Yield the relative distance of a job from the first of the `earlier` records with the same work, if any."""
    own = next((finding.details for finding in findings if finding.case == SAMPLE), None)
    for other, record in earlier.items():
        theirs = next((finding["details"] for finding in record["findings"] if finding["case"] == SAMPLE), None)
        if own and theirs and other != name and own["work"] == theirs["work"]:
            distance = np.linalg.norm(np.subtract(own["moved"], theirs["moved"])) / np.linalg.norm(theirs["moved"])
            yield Finding(COMPARED, float(distance), "relative", LIMIT, other)
            return
