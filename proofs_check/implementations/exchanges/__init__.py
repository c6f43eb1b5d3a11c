"""Infer what the workers of a watched job exchange, by fitting what happens between two optimiser steps.

`recordings` reads the job. `channels` presents its parameters, gradients or rounds as
rows that workers send and receive. `timetables` finds when each tensor is exchanged,
and `groups` finds how, using the fits in `mixing` and `outer`. `description` collects
the results, `words`, `methods` and `page` present them, and `verdicts` compares them
with a method.

A fit counts if every residual is within the rounding of a mean, (2 + n/2) ε times the
entry, where ε is the precision of the tensor's own dtype. Rounding must also leave its
numbers uncertain by at most 0.05. Of the numbers that fit, the simplest are printed.

Clipping and loss scaling only shrink the factor of the gradients, and come after
`backward()`. So the gradients are a mean if `backward()` leaves one, or if the factor
reaches 1 and never exceeds it. They are a sum if it reaches n.

The reported distance is the root mean square of the workers' distances from their mean,
divided by the root mean square of their updates. Each sampled entry stands for its
share of its tensor.
"""
