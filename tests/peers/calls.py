"""Calls of PyTorch and Flower, and the calls of this library that must give the same parameters.

All are text, which is both run and printed in docs/measurements/pytorch_and_flower.csv.
"""

from typing import NamedTuple

ROUNDING = 1e-12
"""The largest difference that counts as rounding: parameters are float64, and about 0.3 in size."""
ANOTHER_METHOD = 1e-3
"""The smallest difference of a control."""
SIZES = [10, 20, 30, 40]
"""Numbers of examples that Flower's clients report."""
PERIOD = 3
"""Local steps of Flower's clients in a round."""


class Case(NamedTuple):
    """One method in both libraries."""

    theirs: dict[str, str]
    """An expression for each role in their training loop, in the order of evaluation."""
    ours: str
    """Our call, without the oracle and `num_workers`."""
    controls: tuple[str, ...] = ()
    """Similar calls of ours that must give other parameters."""
    tolerance: float = ROUNDING
    controls_differ_by: float = ANOTHER_METHOD
    note: str = ""
    """Why the difference is more than rounding, or what else a reader of the table must know."""


SGD, MOMENTUM, ADAMW = "SGD(params, 0.1)", "SGD(params, 0.1, momentum=0.9)", "AdamW(params, 0.01)"
OURS = {
    SGD: "optimizer=optax.sgd(0.1)",
    MOMENTUM: "optimizer=optax.sgd(0.1, momentum=0.9)",
    ADAMW: "optimizer=optax.adamw(0.01, weight_decay=0.01)",
}
"""Our argument for each of their optimisers."""
CLIPPED = "optimizer=optax.chain(optax.clip_by_global_norm(0.5), optax.sgd(0.1))"
HALVED = "optimizer=optax.sgd(optax.piecewise_constant_schedule(0.1, {7: 0.5, 14: 0.5}), momentum=0.9)"


def ddp(optimizer, **others):
    return {"model": "DDP(net)", "optimizer": optimizer} | others


def power_sgd(optimizer, rank, rate="", **scheduler):
    """Return a case whose control compresses one step earlier; `rate` is a further argument of both sides."""
    hook = f"model.register_comm_hook(PowerSGDState(None, {rank}, start_powerSGD_iter=3{rate}), powerSGD_hook)"
    arguments = f"{HALVED if scheduler else OURS[optimizer]}, compressor=compressors.power_sgd({rank}{rate})"
    ours, early = (f"presets.ddp({arguments}, warmup_steps={w})" for w in (3, 2))
    return Case(ddp(optimizer, hook=hook, **scheduler), ours, (early,))


def post_local(optimizer, group_size=1):
    """Return a case whose control begins its local steps one step later."""
    state, groups = "None, None, 5, post_local_gradient_allreduce=False", ""
    if group_size == 2:
        state, groups = "None, pair, 5", ", group_size=2"
    theirs = ddp(
        f"PostLocalSGDOptimizer({optimizer}, PeriodicModelAverager(4, warmup_steps=5))",
        hook=f"model.register_comm_hook(PostLocalSGDState({state}), post_localSGD_hook)",
    )
    ours, late = (f"presets.post_local_sgd({OURS[optimizer]}, period=4, warmup_steps={w}{groups})" for w in (5, 6))
    return Case(theirs, ours, (late,))


PYTORCH = {
    "ddp_sgd": Case(ddp(SGD), f"presets.ddp({OURS[SGD]})"),
    "ddp_momentum": Case(ddp(MOMENTUM), f"presets.ddp({OURS[MOMENTUM]})"),
    "ddp_adamw": Case(
        ddp(ADAMW),
        f"presets.ddp({OURS[ADAMW]})",
        (f"synchronous_sgd.build({OURS[ADAMW]}, own_optimizers=True)",),
    ),
    "ddp_clipping": Case(
        ddp(SGD, clip="clip_grad_norm_(params, 0.5)"),
        f"presets.ddp({CLIPPED})",
        (f"synchronous_sgd.build({CLIPPED}, own_optimizers=True)", f"presets.ddp({OURS[SGD]})"),
        tolerance=1e-6,
        note="PyTorch adds 1e-6 to the norm",
    ),
    "ddp_schedule": Case(
        ddp(MOMENTUM, scheduler="StepLR(optimizer, 7, 0.5)"),
        f"presets.ddp({HALVED})",
        (f"presets.ddp({HALVED.replace('7:', '8:')})",),
    ),
    "ddp_zero": Case(ddp("ZeroRedundancyOptimizer(params, AdamW, lr=0.01)"), f"presets.ddp({OURS[ADAMW]})"),
    "fp16": Case(
        ddp(MOMENTUM, hook="model.register_comm_hook(None, fp16_compress_hook)"),
        f"presets.ddp({OURS[MOMENTUM]}, compressor=compressors.float16())",
        (f"presets.ddp({OURS[MOMENTUM]})",),
        controls_differ_by=1e-5,  # only by the rounding of float16
    ),
    "power_sgd_momentum": power_sgd(MOMENTUM, 2),
    "power_sgd_adamw": power_sgd(ADAMW, 2),
    "power_sgd_all_matrices": power_sgd(ADAMW, 2, ", min_compression_rate=1"),
    "power_sgd_schedule": power_sgd(MOMENTUM, 3, ", min_compression_rate=1.7", scheduler="StepLR(optimizer, 7, 0.5)"),
    "periodic": Case(
        {"optimizer": MOMENTUM, "averager": "PeriodicModelAverager(4)"},
        f"presets.periodic_averaging({OURS[MOMENTUM]}, period=4)",
        (f"local_sgd.build({OURS[MOMENTUM]}, period=4)",),
    ),
    "periodic_warmup": Case(
        {"optimizer": ADAMW, "averager": "PeriodicModelAverager(4, warmup_steps=6)"},
        f"presets.periodic_averaging({OURS[ADAMW]}, period=4, warmup_steps=6)",
        (f"presets.periodic_averaging({OURS[ADAMW]}, period=4, warmup_steps=5)",),
    ),
    "hierarchical": Case(
        {"optimizer": MOMENTUM, "averager": "HierarchicalModelAverager({2: 2, 6: 4})"},
        f"presets.hierarchical_averaging({OURS[MOMENTUM]}, period=2, global_period=6, group_size=2)",
        (f"presets.periodic_averaging({OURS[MOMENTUM]}, period=6)",),
    ),
    "hierarchical_warmup": Case(
        {"optimizer": ADAMW, "averager": "HierarchicalModelAverager({2: 2, 6: 4}, warmup_steps=3)"},
        f"presets.hierarchical_averaging({OURS[ADAMW]}, period=2, global_period=6, group_size=2, warmup_steps=3)",
        (f"presets.hierarchical_averaging({OURS[ADAMW]}, period=2, global_period=6, group_size=2, warmup_steps=2)",),
    ),
    "post_local_sgd": post_local(SGD),
    "post_local_momentum": post_local(MOMENTUM),
    "post_local_adamw": post_local(ADAMW),
    "post_local_subgroups": post_local(ADAMW, group_size=2),
}


def federated(strategy, preset, optimizer=SGD, arguments="", control=""):
    """Return a case whose controls are equal weights, and the preset and arguments of `control`."""
    shared = f"{OURS[optimizer]}, period={PERIOD}"
    ours = f"presets.{preset}({shared}, worker_weights=sizes{arguments})"
    controls = [f"presets.{preset}({shared}{arguments})"]
    if control:
        controls.append(control.replace("...", f"{shared}, worker_weights=sizes"))
    return Case({"strategy": strategy, "optimizer": optimizer}, ours, tuple(controls))


FLOWER = {
    "fedavg": federated("FedAvg()", "fedavg", MOMENTUM, control="federated_averaging_sgd.build(...)"),
    "fedavg_sampled": federated("FedAvg(fraction_fit=0.5)", "fedavg", ADAMW, ", num_sampled=2"),
    "fedprox": federated("FedProx(proximal_mu=0.5)", "fedprox", MOMENTUM, ", mu=0.5", "presets.fedavg(...)"),
    "fedavgm": federated(
        "FedAvgM(server_learning_rate=0.7, server_momentum=0.8)",
        "fedavgm",
        MOMENTUM,
        ", server_step_size=0.7, server_momentum=0.8",
    ),
    "fedadam": federated(
        "FedAdam()", "fedadam", control="presets.fedopt(..., server_optimizer=optax.adam(0.1, b2=0.99, eps=1e-9))"
    ),
    "fedadam_sampled": federated(
        "FedAdam(fraction_fit=0.75, eta=0.03, beta_1=0.8, beta_2=0.9, tau=1e-3)",
        "fedadam",
        MOMENTUM,
        ", num_sampled=3, server_step_size=0.03, b1=0.8, b2=0.9, tau=1e-3",
    ),
    "fedyogi": federated(
        "FedYogi()", "fedyogi", control="presets.fedopt(..., server_optimizer=optax.yogi(0.01, b2=0.99))"
    ),
    "fedadagrad": federated(
        "FedAdagrad()", "fedadagrad", control="presets.fedopt(..., server_optimizer=optax.adagrad(0.1))"
    ),
}
