"""Say what the workers of a watched job exchange, by fitting what lies between two steps of their optimisers.

`recordings` reads the job, and `channels` presents its parameters, gradients or rounds as what workers send and
receive. `timetables` finds when each tensor is exchanged, and `groups` how, by the fits of `mixing` and `outer`.
`description` collects the results, which `words`, `methods` and `page` present, and `verdicts` holds against a
method.
"""
