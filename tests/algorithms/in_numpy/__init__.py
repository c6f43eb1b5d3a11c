"""Every variant against its equations, written again in NumPy with plain loops and lists; see `tiny.compare`."""
