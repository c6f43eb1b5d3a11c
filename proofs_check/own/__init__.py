r"""User-defined statements: a file with a function class, methods, and the two sides of an inequality.

    \"\"\"Gradients that are τ steps old cost gradient descent nothing on smooth convex functions.\"\"\"

    from elastic_jax import delays
    from elastic_jax.base import Constants

    CONSTANTS, NUM_STEPS = Constants(smoothness=1.0, strong_convexity=0.0), 8
    METHODS = {f"τ = {tau}": ("delayed_sgd", {"delays": delays.constant(tau), "step_size": 0.3}) for tau in (1, 2)}

    def left(run):
        return run.values[-1]

    def right(run):
        return run.start_distance_sq / (4 * run.step_size * run.num_steps + 2)

The claim is E left <= E right for every function of the class and every method.
`statements.load` reads the file, `runs.FunctionRun` holds the values that both sides can read,
and `functions` defines families of functions with known constants. `checks.outcome`
compares both sides on random functions of the class. See also
`proofs_check.worst_cases`.
"""
