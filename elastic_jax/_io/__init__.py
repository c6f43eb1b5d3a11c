"""Readers of users' files: paths, encodings, tables, numbers and units."""
