"""Templates that `elastic-jax new` copies: one short variant per kind of method."""
