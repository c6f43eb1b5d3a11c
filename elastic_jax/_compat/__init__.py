"""Support the module names, records, checkpoints and rules of earlier versions."""
