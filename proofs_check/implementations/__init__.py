"""Check that a training job, in any framework, takes the same steps as a variant.

None of the checks needs the model. For a job that `Recorder` has watched, the exchange
between workers is fitted and compared with the variant's exchange. Recorded gradients
are fed to the variant, whose views are compared with the recorded views. Training
cannot amplify rounding errors in this replay, because the recorded gradients do not
depend on the replayed views.
"""

from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from elastic_jax.base import Algorithm
from proofs_check.implementations import gradients, jobs, rank_files
from proofs_check.implementations.exchanges import description as _description, verdicts as _verdicts
from proofs_check.implementations.finding import Finding as Finding


def check_job(source: str | Path | Mapping[str, Any], build: Callable[..., Algorithm], **arguments: Any) -> Finding:
    """Report whether a recorded job takes the steps of a method.

    If it does not, the result says where the job first differs, and what it does
    instead, as far as that can be found.

    Args:
        source: a folder written by `elastic_jax.recorder.Recorder`, a file written by
            `numpy.savez`, or a dict. A file or dict must have `views` and `grads`, each
            [T, n, d]. Recorded gradients must begin at the job's first step. Without
            them, only the exchange is checked, and `optimizer` is ignored.
        build: a preset, or the `build` of any variant.
        **arguments: the arguments of `build`, except the oracle. `num_workers` is n by
            default.

    Raises:
        ValueError: the recording cannot be read, or it does not have enough information
            to replay the method's steps.
    """
    if not isinstance(source, Mapping) and rank_files.is_recording(source):
        recording = rank_files.load_for_method(source, {*getattr(build, "keywords", ()), *arguments})
        if recording.kind != "grads":
            return _verdicts.compare(_description.describe(recording), build, arguments)
    job = jobs.load(source)
    return gradients.check(job, partial(build, **{"num_workers": job.num_rows} | arguments))
