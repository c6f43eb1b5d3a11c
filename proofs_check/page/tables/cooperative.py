"""Cooperative SGD and related methods: the cost of mixing workers' parameters only sometimes, and only partially."""

from __future__ import annotations

from proofs_check.page.tables.table import Row, Table

NETWORK = (
    Row(
        "rows mixed by W after every H-th step, v of them auxiliary",
        "A(H, W, v): W has ζ = ‖W − J‖₂ < 1, identical workers",
        "α² L² σ² [H (1 + ζ²)/(1 − ζ²) − 1], where η L + 5 (α L H/(1 − ζ))² ≤ 1",
        "(1 − 1/r) of it, where η L + 2 (α L (H/(1 − ζ) − 1))² ≤ 1",
        ("CO:T2",),
    ),
    Row(
        "the same, workers with different data",
        "A(H, W, v): (1/n) Σ ‖∇fᵢ − ∇f‖² ≤ κ²",
        "",
        "[(1 − D) S + (1 − 1/r) α² L² σ² N + D κ²]/(1 − 2 D) in all, D = 6 (α L (H/(1 − ζ) − 1))² ≤ 1/4",
        ("CO:T3",),
    ),
    Row(
        "average all workers every H steps, or neighbours in every step",
        "A(H, J, 0) against A(1, W, 0)",
        "averaging all is better if ζ² > (H − 1)/(H + 1)",
        "true for the bounds; for the error floors if all modes are equal",
        ("CO:T4",),
    ),
    Row(
        "local SGD on identical data, convex",
        "workers take H − 1 steps without averaging",
        "2 L α² (H − 1) σ²/c, or 4 α² L (H − 1) σ²",
        "(3/4) α² L (1 − 1/n) (H − 1) σ²",
        ("CO:T5",),
    ),
    Row(
        "local SGD on different data, convex",
        "s² = (1/n) Σ ‖∇fᵢ(x*)‖²",
        "16 α² L (H − 1)² (σ² + s²)",
        "(12/5) α² L (H − 1) (σ² + 3 H s²)",
        ("CO:T6",),
    ),
)

CONSENSUS = (
    Row(
        "any doubly stochastic mixing",
        "gradients move rows away from their mean, mixing shrinks the distance by ζ",
        "",
        "‖(I − J) X₊‖ ≤ ζ (‖(I − J) X‖ + α ‖(I − J) G‖) in every step of every run",
        ("CO:I3",),
    ),
    Row(
        "gradients of pure noise",
        "the spread of workers if no gradient pulls them back",
        "",
        "(H − 1)/2 α² σ² (n − 1) for W = J; for any W, mode by mode",
        ("CO:I5",),
    ),
    Row(
        "random or alternating mixing matrices",
        "E‖(I − J) W X‖² ≤ (1 − p) ‖(I − J) X‖²",
        "",
        "the exact p of each mixing",
        ("CO:P1",),
    ),
    Row(
        "averages over a sample of c workers",
        "the others keep their parameters",
        "",
        "1 − p = (n − c)/(n − 1)",
        ("CO:S2",),
    ),
    Row(
        "elastic averaging",
        "elastic forces a between workers and an anchor",
        "ζ = n/(n + 2) at the best a = 2/(n + 2)",
        "",
        ("CO:S1",),
    ),
    Row(
        "averages that arrive one round late",
        "communication overlaps with H steps",
        "",
        "a pull a to a late anchor leaves 1 − a of the step and of the differences",
        ("CO:O1",),
    ),
)

TABLE = Table(
    title="Cooperative SGD",
    about="Each worker updates its own parameters, a row, and a matrix W mixes all rows every H steps; x is their "
    "mean. The first part has the error in addition to that of fully synchronous SGD: in the mean of ‖∇f(x)‖², where "
    "that is S = 2 Δ/(η T) + η L σ²/n, or in f(x) − f* (Wang, Joshi, Cooperative SGD, JMLR 2021, arXiv 1808.07576; for "
    "local SGD Khaled, Mishchenko, Richtárik, AISTATS 2020, arXiv 1909.04746). The second part has the distance of the "
    "rows from their mean.",
    symbols="n workers, r = n + v rows, J the matrix that averages all rows; N = H (1 + ζ²)/(1 − ζ²) − 1; η = α n/r; L "
    "the smoothness, c the strong convexity, σ² the variance of a gradient. The papers' forms are stated from memory.",
    parts=(("Additional error", NETWORK), ("Distance of rows from their mean", CONSENSUS)),
)
