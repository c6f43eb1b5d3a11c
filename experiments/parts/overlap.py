"""A former name of `elastic_jax.run.side_by_side`, for experiments that import it from here."""

from elastic_jax.run import side_by_side as in_pairs

__all__ = ["in_pairs"]
