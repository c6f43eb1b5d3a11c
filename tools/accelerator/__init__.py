"""The queue of checks and timings for a GPU or TPU.

    python -m tools.accelerator FOLDER

`jobs` lists the jobs, `scheduler` runs each in a process of its own, and `archive` keeps their findings. `store` merges
an archive into the manual, and `pack` prepares a machine without a network.

-----------------  ---------------------------------------------------------------------------------------  ------------
job                measured                                                                                 limit
-----------------  ---------------------------------------------------------------------------------------  ------------
the README         exit status of its first command                                                         0
resuming           number of parameters that differ between a run and one that is stopped and resumed,      0 with
                   each in new processes without a cache; with and without `--xla_gpu_deterministic_ops`    the flag
ten variants       relative distance from the same run on the CPU after 50 steps, float32                   10⁻⁵
ResNet-20, CNN,    relative distance from the same run on the CPU after 4 steps, with float32 products in   10⁻⁴
  LeNet, language  full precision
  model
the same           the same with JAX's default precision for products (TF32 on GPUs, bfloat16 on TPUs),     twice the
                   and in bfloat16                                                                          distance
                                                                                                            that
                                                                                                            bfloat16
                                                                                                            causes on
                                                                                                            the CPU
`--prove`          its exit status after 60 steps: four families, two quantisers, Muon, a CNN, bfloat16     0
`as_optax`         relative error of a round of local SGD under `pmap`, with a worker on each device        10⁻⁵
memory             bytes of a state on the device, divided by the formula in its docstring                  1.1
a worker on        with two or more devices: relative distance of a language model from the same run on     10⁻⁴
  several devices  one device after 4 steps, for DiLoCo's outer optimiser and for a parameter server
the same           peak memory of the fullest device, divided by that of `run.footprint`                    1.5
the same           instead, if devices do not count their memory: bytes of the state on a device, divided   1.1
                   by those of `run.footprint`
the recorder       whether `check` describes local SGD that PyTorch has run on the device                   right
race               a step of a row with each of the engine's `candidates`                                   none
the same           relative distance from another candidate after 8 steps, on a sample of the entries       0.5
rows               a step of each of `benchmarks.rows` with default arguments, of its floor, and of its     none
                   `rivals` in PyTorch
estimates          seconds of a step of `families_on_digits`, size `paper`, compared with `--dry-run`       a factor of
                                                                                                            1.5
papers             exit status of `reproduce` at size `paper`, and its minutes                              0

The relative distance is ‖x_T − y_T‖ / ‖y_T − y_0‖, where y is the reference. For comparison, compiling the same program
in two ways on a CPU gives distances of up to 3·10⁻⁷ for the variants and 2·10⁻⁶ for the models. ResNet-20 is compared
with SiLU for ReLU, whose kinks amplify rounding.

The exit status is 0 if every job that was due has run and is within its limits, else 1. A job that crashes or hangs
keeps what it has found, and the others continue. The archive has the end of each job's output, which for a timed row is
a profile of its kernels.

Without an accelerator, the queue is a rehearsal: it compares the CPU with itself at small sizes, and shares workers
between four virtual devices. The job for a worker on several devices has run only in this way.
"""
