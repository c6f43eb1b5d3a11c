"""Routes: how a method's updates reach the views, whatever the optimiser.

A variant declares its route with one line in its module:

    ROUTE = routes.local

`train --prove` then checks that every step passes the updates on as declared. It also
bounds ‖x - v‖ by the updates that a view misses.

A route is computed from the variant's arguments, the key, the state before the step,
and the updates. It never calls the step, and does not see the new state. It finds the
fields of the state by their annotations. You can also name the fields:
`routes.server.on("snapshots", "read_steps", "jobs")`.

What the views miss is tracked in vectors z^r called accounts, which start at 0. Suppose
that a step keeps at most the fraction ρ of an account's norm, and adds at most a. The
triangle inequality then gives, in every run:

    x_t - v_t^i = Σ_r c_t^ir z_t^r              ‖z_{t+1}‖ <= ρ_t ‖z_t‖ + a_t
    ‖x_t - v_t^i‖ <= Σ_r |c_t^ir| D_t^r         D_{t+1} = ρ_t D_t + a_t,  D_0 = 0

Only the scalars D are carried through the run. For delays, messages and plain
averaging, ρ follows from the arguments and the schedule.

For graphs and compressors, ρ is *measured*. It is the fraction of the account that
remains after the declared mixing or compressor acts in this step. Such a bound is known
only during the run, and says nothing about a longer run.

Source: ours.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
