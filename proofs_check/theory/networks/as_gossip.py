"""CH:I2. Without compression, gossip between estimates is ordinary gossip with the matrix γ W + (1 - γ) I.

Setting
    Variants whose state has estimates x̂^i, with the identity compressor. The optimiser is plain SGD, and W is
    symmetric.

Statement (CH:I2, equality), row by row and step by step, in every run
    quantising first, γ = 1:    X_{t+1} = W (X_t + U_t): adapt, then combine;
    mixing first, γ = 1:        X_{t+1} = W X_t + U_t: combine, then adapt;
    slower:                     the same with γ W + (1 - γ) I for W.

Why
    If quantising comes first, x̂_{t+1} = x_t + u_t, and h + γ (W - I) h is W_γ h. If mixing comes first, the previous
    step has already set x̂_t = x_t, so x + u + γ (W - I) x is W_γ x + u. The right sides are computed without the
    library.

Source
    Koloskova, Stich, Jaggi, ICML 2019, arXiv 1902.00340 (recalled), where CHOCO-SGD generalises D-PSGD; proved above.
"""

from collections.abc import Iterable, Iterator, Mapping

import numpy as np

from elastic_jax import topologies
from proofs_check import watched
from proofs_check.claims import Bug, Bugs, Claim, Recording
from proofs_check.settings import Parts
from proofs_check.theory.networks import runs
from proofs_check.watched import Watched

ID = "CH:I2"
NAME = "gossip between estimates"

FIRST = {"consensus_step_size": 1.0}
SECOND = {"consensus_step_size": 1.0, "quantize_first": False}

PARTS: Mapping[str, Parts] = {
    "quantising first": {"ring": FIRST, "star": {**FIRST, "topology": topologies.star}},
    "mixing first": {"ring": SECOND, "star": {**SECOND, "topology": topologies.star}},
    "slower": {"ring": {"consensus_step_size": 0.3}, "ring, mixing first": {**SECOND, "consensus_step_size": 0.3}},
}
"""{form: {label: arguments of `build`}}."""


def tried(forms: Iterable[str] = PARTS) -> Iterator[Recording]:
    """Run every variant whose state has `estimates`, both with quantising first and with mixing first."""
    for form in forms:
        for case in runs.with_gradients("estimates", PARTS[form]):
            yield case.claiming(form)


def mixed_rows(run: Watched) -> np.ndarray:
    """Return W (X_t + U_t) or W X_t + U_t."""
    gamma = run.consensus_step_size
    rows = run.local_params[:, :-1]
    matrix = (1 - gamma) * np.eye(run.num_workers) + gamma * run.topology.mixing_matrix
    return matrix @ (rows + run.updates) if run.quantize_first else matrix @ rows + run.updates


CLAIMS = [Claim(form, "equality", lambda run: run.local_params[:, 1:], mixed_rows, scale=runs.scale) for form in PARTS]


def bugs() -> Bugs:
    """Plant the wrong order of quantising and mixing in each form, and a wrong γ."""
    for form in ("quantising first", "mixing first"):
        case = next(tried([form]))
        reversed_order = watched.believing(case, quantize_first=not case.runs.quantize_first)
        yield Bug("the order is off by one", reversed_order)
        yield Bug("γ is 0.99", watched.believing(case, consensus_step_size=0.99))
