"""Infer what the workers of a watched job exchange, by fitting what happens between two optimiser steps.

`recordings` reads the job. `channels` presents its parameters, gradients or rounds as
rows that workers send and receive. `timetables` finds when each tensor is exchanged,
and `groups` finds how, using the fits in `mixing` and `outer`. `description` collects
the results, `words`, `methods` and `page` present them, and `verdicts` compares them
with a method.
"""
