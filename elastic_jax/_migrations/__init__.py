"""Upgrade what earlier versions stored, in memory, so that other code knows only today's formats.

records       the record of a run, for `run.read`
resuming      the record of a run, for the comparison with the call that resumes it
spellings     entries that an earlier version wrote in another way, or not at all
rules         runs that began before a variant or a default was corrected
commands      what runs of `train` and `sweep` began without
sweeps        the points of a sweep that has recorded only its flags
experiments   the configurations and questions of experiments
checkpoints   the names and checksums of saved leaves
recordings    the files of `Recorder`
"""
