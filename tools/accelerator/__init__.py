"""Checks and timings for ten minutes on a GPU or TPU.

Results are compared with the CPU's, runs are replayed, and steps, memory and the estimates of dry runs are measured.

    python -m tools.accelerator FOLDER

`parts` lists what is measured. Each part runs in its own process with a time limit and yields one `findings.Finding`
after the other; `report` rewrites its files with each of them.
"""
