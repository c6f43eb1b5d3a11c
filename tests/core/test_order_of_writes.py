"""A step that writes in place still gives the old value to all that read it."""

import jax
import jax.numpy as jnp
from jax import lax

from elastic_jax._core.jax_internals import in_place


def test_a_small_loop_reads_the_old_value():
    def step(t, carry):
        old, total = carry
        new = old + 1
        return new, lax.fori_loop(0, t + 1, lambda i, total: total + new[i % 3] - old[i % 3], total)

    steps = jax.jit(lambda carry, n: lax.fori_loop(0, n, step, carry), donate_argnums=0, compiler_options=in_place())
    assert steps((jnp.zeros(3), jnp.zeros(())), 4)[1] == 1 + 2 + 3 + 4
