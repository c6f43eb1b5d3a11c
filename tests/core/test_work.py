"""The bytes and operations of a step, read from programs whose work is known."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax import lax

from elastic_jax._engine import hlo_cost

pytestmark = [pytest.mark.slow, pytest.mark.ci]

N, D = 64, 4096
ROW = 4 * D


def of_step(step, after=lambda table: table):
    """Return the costs (always, dearest, once) of a loop over `step(t, table)`."""

    def loop(table, num_steps):
        return after(lax.fori_loop(np.int32(0), num_steps, step, table))

    lowered = jax.jit(loop, donate_argnums=0).lower(jax.ShapeDtypeStruct((N, D), np.float32), np.int32(0))
    return [hlo_cost.total(kernels) for kernels in hlo_cost.loop_work(lowered.compile().as_text())]


def about(number):
    return pytest.approx(number, rel=0.02, abs=200)  # the step counter and indices


def test_a_pass_over_a_table_reads_and_writes_it():
    always, dearest, once = of_step(lambda _, table: jnp.sin(table) + 1)
    assert always == dearest == (about(2 * N * ROW), about(2 * N * D))
    assert once == (about(0), about(0))


def test_a_row_that_is_updated_in_place_costs_a_row():
    always, _, _ = of_step(lambda t, table: lax.dynamic_update_index_in_dim(table, jnp.sin(table[t]), t, 0))
    assert 2 * ROW <= always.num_bytes < 5 * ROW
    assert always.num_operations == about(D)


def test_rows_that_are_gathered_and_scattered_cost_these_rows():
    def step(t, table):
        rows = t * jnp.arange(3, dtype=jnp.int32)
        return table.at[rows].add(jnp.sin(table[rows]))

    assert 4 * 3 * ROW <= of_step(step)[0].num_bytes < 10 * 3 * ROW


def test_a_branch_counts_only_in_the_dearest_step():
    always, dearest, _ = of_step(lambda t, table: lax.cond(t % 9 == 0, lambda: jnp.sin(table[::-1]), lambda: table))
    assert always == (about(0), about(0))
    assert dearest.num_bytes >= 2 * N * ROW
    assert dearest.num_operations >= N * D


def test_an_inner_loop_counts_as_often_as_it_runs():
    always, _, _ = of_step(lambda _, table: lax.fori_loop(0, 7, lambda _, table: jnp.sin(table), table))
    assert always == (about(7 * 2 * N * ROW), about(7 * N * D))


def test_a_product_counts_the_axis_that_it_sums():
    always, _, _ = of_step(lambda _, table: table[:, :N] @ table)
    assert always.num_operations == about(2 * N * N * D)


def test_work_after_the_loop_is_apart():
    always, _, once = of_step(lambda t, table: table.at[t, 0].set(1.0), jnp.sin)
    assert always.num_bytes < 200
    assert once == (about(2 * N * ROW), about(N * D))


def test_a_text_in_another_form_is_refused():
    with pytest.raises(NotImplementedError, match="0 entry computations"):
        hlo_cost.loop_work("module @jit_loop {}")
