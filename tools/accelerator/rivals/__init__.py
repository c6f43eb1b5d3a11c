"""The rows of `benchmarks.rows` in PyTorch, with the same arithmetic in the same precision."""
