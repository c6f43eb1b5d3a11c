"""Every row and candidate of `make accelerator` compiles for an H200 at its full size."""

import collections
import re

import gpu_counts
import jax
import pytest

from elastic_jax.benchmarks import rows
from tools.accelerator import jobs

pytestmark = pytest.mark.usefixtures("as_users_run")
JOBS = {job.name: job for job in jobs.queue("full") if job.function == ".speed:of_row" and not job.environment}


@pytest.fixture(autouse=True)
def compiled_again():
    """XLA writes no dump for a program from the cache."""
    jax.config.update("jax_enable_compilation_cache", False)
    jax.clear_caches()


@pytest.mark.parametrize("name", JOBS)
def test_a_job_compiles_and_fits_its_share_of_the_memory(name):
    counts, _ = gpu_counts.of_row(*JOBS[name].arguments)
    print(f"\n{name}: {gpu_counts.as_text(counts)}")
    assert counts["kernels"] >= 20
    # cuDNN's attention needs the card itself, so these programs are compiled with XLA's, which writes its scores
    has_fused_attention = "GPT-2" in name and not name.endswith("summed")
    assert counts["memory"] <= 1e9 * JOBS[name].gigabytes or has_fused_attention


@pytest.mark.parametrize("row", [rows.RESNET, rows.RESNET._replace(method="server", seeds=8)], ids=lambda row: row.name)
def test_the_filters_of_a_resnet_get_cudnns_routine(row):
    def routines(**chosen):
        text = gpu_counts.of_row(row, {"narrow_convolutions": None, "wide_pixels": 0, **chosen}, {}, {})[1]
        return collections.Counter(re.findall(r'custom_call_target="__cudnn.conv(\w+)"', text))

    assert routines()["BackwardFilter"] == 19
    assert routines(convolutions="mapped")["BackwardFilter"] == 0
