"""Check that a training job, in any framework, takes the same steps as a variant.

The check feeds the job's recorded gradients to the variant, and compares the variant's
views with the recorded views. It does not need the model. Training cannot amplify
rounding errors, because the recorded gradients do not depend on the replayed views.
"""

from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from elastic_jax.base import Algorithm
from proofs_check.implementations import gradients, jobs
from proofs_check.implementations.finding import Finding as Finding


def check_job(source: str | Path | Mapping[str, Any], build: Callable[..., Algorithm], **arguments: Any) -> Finding:
    """Report whether a recorded job takes the steps of a method.

    If it does not, the result says where the job first differs. If a small change of
    the method explains all steps, the result also says what the job does instead.

    Args:
        source: the recording, which must begin at the job's first step. It is a folder
            written by `elastic_jax.recorder.Recorder`, a file written by `numpy.savez`,
            or a dict. A file or dict must have `views` and `grads`, each [T, n, d].
        build: a preset, or the `build` of any variant.
        **arguments: the arguments of `build`, except the oracle. `num_workers` is n by
            default.

    Raises:
        ValueError: the recording cannot be read, or it does not have enough information
            to replay the method's steps.
    """
    job = jobs.load(source)
    return gradients.check(job, partial(build, **{"num_workers": job.num_rows} | arguments))
