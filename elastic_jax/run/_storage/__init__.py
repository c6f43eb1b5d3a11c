"""The folder of a run: its record, its measurements and its checkpoints."""
