"""Very unequal shards, of which none is empty."""

import numpy as np


def owners(num_examples, num_workers, alpha):
    """Return the worker of each example, in random order. The shares of the workers are Dirichlet(alpha)."""
    random = np.random.default_rng(0)
    sizes = 1 + random.multinomial(num_examples - num_workers, random.dirichlet(np.full(num_workers, alpha)))
    return random.permutation(np.repeat(np.arange(num_workers), sizes))
