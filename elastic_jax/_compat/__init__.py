"""Shims for earlier versions: former names of modules, and former records, checkpoints and rules of runs."""
