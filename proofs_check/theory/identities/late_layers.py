"""EC:I10. With barriers over layers, a view is missing the layers that had not arrived when the last barrier opened.

Setting
    Variants whose barriers wait for individual layers of the mean update over all workers. P_t^i selects the layers
    that are late for worker i in round t. These layers are recomputed by applying the barrier's rule to the recorded
    updates.

Statement (EC:I10, equality)
    norm-bounded:      x_{t+1} - v_{t+1}^i = -α P_t^i ḡ_t,                        ḡ_t = (1/n) Σ_j G_t^j,
    variance-bounded:  x_{t+1} - v_{t+1}^i = -α P_t^i (ḡ_t - G_t^i)               for all t and i, in every run.

Why
    The view is x_{t+1} without its late layers, or with the worker's own update in them. Layers that were late in an
    earlier round have arrived. Here x_{t+1} is the sum of the gradients.

Source
    Nadiradze et al., Elastic Consistency, AAAI 2021, arXiv 2001.05918 (recalled), the elastic scheduler; over layers as
    in the authors' public code.
"""

import jax.numpy as jnp
import numpy as np

from proofs_check import cases, claims, missing_messages, planted, two_samples
from proofs_check.cases import Case
from proofs_check.claims import Array, Bug, Bugs, Claim, Run, gaps

ID = "EC:I10"
NAME = "late layers"
tried = claims.tried("rational", applies_to=cases.has_layer_barrier)


def late_layers(case: Case) -> np.ndarray:
    """Return which coordinates of the round in step t were late for worker i: bool[S, T, n, d]."""
    run = case.trajectory
    barrier = case.arguments["barrier"]
    received = missing_messages.drawn_again(case, barrier.received, two_samples.layers(run.updates, run.num_layers))
    return np.repeat(~received, run.params.shape[-1] // run.num_layers, axis=-1)


claims.OF_RUNS["late_layers"] = late_layers


def late(run: Run, substitute: Array) -> Array:
    """Return the mean update in the late layers of the last round, minus any substitute: [T, n, d]."""
    missing = jnp.mean(run.updates, axis=1, keepdims=True) - substitute * run.updates
    missing = jnp.where(run.late_layers, missing, 0)
    return jnp.concatenate([jnp.zeros_like(missing[:1]), missing[:-1]])


def _claim(mistaken: bool) -> Claim:
    """Return the claim. If `mistaken`, plant a bug: assume substitution exactly when the variant does not use it."""
    return Claim("at every step", "equality", gaps, lambda run: late(run, run.substitute != mistaken), ("plain",))


CLAIMS = (_claim(False),)


def bugs() -> Bugs:
    """Plant received updates scaled by 0.9, and test each setting against the other scheduler's identity."""
    first, *others = tried()
    shrunk = cases.rerun(first, planted.scaled(first.algorithm, field="received_params", factor=0.9), "rational")
    yield Bug("what is received loses a tenth", shrunk)
    for case in (first, *others):
        yield Bug(f"{case.setting}: stand-ins mistaken for none, or none for them", case, [_claim(True)])
