"""Checks and timings for ten minutes on a GPU or TPU.

Results are compared with the CPU's, runs are replayed, and steps, memory and the estimates of dry runs are measured.

    python -m tools.accelerator FOLDER

`parts` lists what is measured. Each part runs in its own process with a time limit and yields one `findings.Finding`
after the other; `report` rewrites its files with each of them.

-----------------  ---------------------------------------------------------------------------------------  ------------
part               measured                                                                                 limit
-----------------  ---------------------------------------------------------------------------------------  ------------
ten variants       relative distance from the same run on the CPU after 50 steps, float32                   10⁻⁵
CNN, language      relative distance from the same run on the CPU after 4 steps, with float32 products in   10⁻⁴
  model,           full precision
  ResNet-20
the same           the same with JAX's default precision for products (TF32 on GPUs, bfloat16 on TPUs),     twice the
                   and in bfloat16                                                                          distance
                                                                                                            that
                                                                                                            bfloat16
                                                                                                            causes on
                                                                                                            the CPU
pmap               relative error of a round of local SGD by `as_optax`, with a worker on each device       10⁻⁵
resuming           relative distance of a run that resumes from a checkpoint from one without a stop        10⁻⁴
`--prove`          its exit status after 60 steps on an MLP, for five families and the quantised swarm      0
memory             bytes of a state on the device, divided by the formula in its docstring                  1.1
replays            number of parameters that differ between a run and two replays in new processes, on      0
                   GPUs with `--xla_gpu_deterministic_ops=true`
options of XLA     relative distance and time of three variants on an MLP, with and without region          10⁻⁴
                   analysis in copy insertion, and loops in CUDA graphs. If one agrees and is faster, add
                   the printed flag to `XLA_FLAGS`
a worker on        with two or more devices: relative distance of a language model from the same run on     10⁻⁴
  several devices  one device after 4 steps, for DiLoCo's outer optimiser and for a parameter server
the same           peak memory of the fullest device, divided by that of `run.footprint`                    1.5
the same           instead, if devices do not count their memory: bytes of the state on a device, divided   1.1
                   by those of `run.footprint`
step times         compared with a hand-written loop, and with DrJAX if it is installed                     none
estimates          seconds of a step of `families_on_digits`, size `paper`, compared with `--dry-run`       a factor of
                                                                                                            3

The relative distance is ‖x_T − y_T‖ / ‖y_T − y_0‖, where y is the run on the CPU in float32. For comparison, compiling
the same program in two ways on a CPU gives distances of up to 3·10⁻⁷ for the variants and 2·10⁻⁶ for the models.

The exit status is 0 if everything was measured and is within its limit, else 1. Each part runs in its own process with
its own time limit. If it crashes or hangs, the others continue, and the table gives the reason. Without an accelerator,
the command compares the CPU with itself in small sizes, and shares workers between four virtual devices, which only
tests the command. The rows for a worker on several devices have run only in this way, never on a GPU or TPU.
"""
