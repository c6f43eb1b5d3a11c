"""The engine, which makes runs faster than the plain loop in `run/_reference.py`.

This package holds all code that reads or rewrites traced programs, sets XLA options, or
touches the internals of JAX. Write `_engine.kernels`, and so on, so that a module is
imported only when it is first needed.

The engine's tricks only affect speed, and each trick asks `is_on`. Three modules are
exceptions: `constant_propagation`, `forward_pass` and `oracle_calls` decide results.
They are always on, and raise an error if they do not work.

A trick must gain a factor of 2 on some job, and its docstring states that gain. The
figures were measured on two CPU cores with JAX 0.10.2. Unless a job is described, it
comes from `elastic-jax bench --cliffs`.

With the engine, a run:

- draws from an unrolled form of JAX's generator, and samples clients without sorting
  them all;
- rewrites convolutions and pooling on the CPU, and chooses how the workers' gradients are
  evaluated;
- gives layers other forms on a GPU, as the table in `choices` says;
- compiles one kernel for all leaves of a shape;
- batches seeds and computes once what they share, or runs them in threads;
- reads shards without padding, and only the active workers' rows of `data.batches`;
- measures rare metrics outside the step, and checks the losses of small runs once in a
  chunk;
- sets options of XLA so that tables are written in place.
"""

import lazy_loader

# These make contexts of JAX, which is not thread-safe, so they cannot wait for their first use.
from elastic_jax._engine import choices as choices, switch as switch

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
