"""Re-export `elastic_jax.run.side_by_side` under its former name `in_pairs`, for experiments that import it here."""

from elastic_jax.run import side_by_side as in_pairs

__all__ = ["in_pairs"]
