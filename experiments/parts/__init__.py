"""Shared parts of the experiments: storage, tables, models of run time and error floors, and training runs."""
