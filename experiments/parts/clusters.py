"""Classes that consist of several clusters: the toy problem of Liu et al., 2024, arXiv 2401.09135 (second hand).

An example is z = c_k + 0.5 ε, with ε standard gaussian and c_k one of K unit vectors in random directions. The clusters
are divided equally among the classes. Source: the notebook of google-deepmind/asyncdiloco.
"""

import numpy as np

from elastic_jax import data

SPREAD = 0.5
"""Standard deviation of a coordinate within a cluster. The distance between centres is about √2."""


def build(
    *, num_examples: int, num_test: int, dim: int = 512, num_classes: int = 4, clusters_per_class: int = 8, seed: int
) -> data.Dataset:
    """Return a data set of float32[m, dim] inputs and their classes, with `num_test` more examples for testing."""
    random = np.random.default_rng(seed)
    centres = random.standard_normal((num_classes * clusters_per_class, dim), np.float32)
    centres /= np.linalg.norm(centres, axis=1, keepdims=True)
    cluster_ids = random.integers(len(centres), size=num_examples + num_test)
    inputs = SPREAD * random.standard_normal((len(cluster_ids), dim), np.float32)
    inputs += centres[cluster_ids]
    targets = (cluster_ids // clusters_per_class).astype(np.int32)
    train = slice(num_examples)
    test = slice(num_examples, None)
    return data.Dataset("clusters", inputs[train], targets[train], inputs[test], targets[test], num_classes)
