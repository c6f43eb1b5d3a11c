"""The cost of a step, compared with a hand-written loop: `elastic-jax bench`.

The baseline is the *ideal loop*, which a careful user would write without this library.
It consists of n jitted, donated optax steps, one for each worker. They are called from
one or two Python threads, whichever is faster.

Both sides draw mini-batches from the same shards, run in the same process, and are
timed alternately. The reported ratios are ratios of medians.
"""
