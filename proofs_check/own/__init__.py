r"""Statements of one's own: a file with a class of functions, methods, and the two sides of an inequality.

    \"\"\"Gradients that are τ steps old cost gradient descent nothing on smooth convex functions.\"\"\"

    from elastic_jax import delays
    from elastic_jax.base import Constants

    CONSTANTS, NUM_STEPS = Constants(smoothness=1.0, strong_convexity=0.0), 8
    METHODS = {f"τ = {tau}": ("delayed_sgd", {"delays": delays.constant(tau), "step_size": 0.3}) for tau in (1, 2)}

    def left(run):
        return run.values[-1]

    def right(run):
        return run.start_distance_sq / (4 * run.step_size * run.num_steps + 2)

The claim is E left <= E right for every function of the class and every method. `statements.load` reads the file,
`runs.Run` has what both sides can read, and `functions` has families of functions with known constants.
`checks.outcome` compares both sides on random functions of the class, see also `proofs_check.worst_cases`.

# Read a counterexample

A violated statement starts with its worst violation. The page has these parts, and so has the figure that
`elastic-jax tighten` saves with each worst case:

--------------  --------------------------------------------------------------------------------------------------------
part            shows
--------------  --------------------------------------------------------------------------------------------------------
the inequality  the first line of the docstring, the code of both sides, and both values at the place of the violation
both sides      their means at each step, with rings at the violation. With an entry for each worker, the curves are
                those of the violated one. An infinite or undefined place leaves a gap
the gradients   what the method got in one run, with the worker and the age of the view. A large table has the first
                steps and those up to the violation, 4 workers and the 8 largest coordinates, and says so
the function    in the figure: f on the line through x_0 and the optimum, or through x_0 and x_T if f need not be
                convex, with the x_t projected onto it

Both name the `.npz` file of the problem. `prove --html my_theorem.html` saves the random problem that it shows in
`my_theorem_counterexamples/`. To get the page of a saved problem, name its file too:

    elastic-jax prove ./my_theorem.py runs/tightness/my_theorem/my_theorem_GD.npz --html counterexample.html

`numpy.load` reads the whole run from the file:

------------------------------  ----------  ----------------------------------------------------
array                           shape       meaning
------------------------------  ----------  ----------------------------------------------------
`run.params`                    [T + 1, d]  x_t
`run.grads`                     [T, k, d]   the gradients of each step
`run.workers`, `run.staleness`  [T, k]      who computed them, and the age of each view in steps

# Dimensions

A claim can be true for four parameters and false for a thousand: top 1 % of four entries is a quarter of them.

-------------  -----------------  --------------------------------------------------------------------------------------
`DIMENSION`    the claim is       `tighten` tries
               about
-------------  -----------------  --------------------------------------------------------------------------------------
a number       this d             this d
`"any"`        every d            d = 1, 4 and 1,000. With many runs, it takes 100 for 1,000; and a multiple, up to
                                  10,000, if a compressor needs it to keep exactly its fraction
not given      d = 4              d = 4. A counterexample in the large dimension is reported next to the verdict, and
                                  does not change the exit status

`tighten` also says if a compressor does not keep its fraction in the statement's dimension. `prove` tries one
dimension: the number, or else 4.

# Expectations

Gradients are ∇f_i(v) ± b with ‖b‖² = σ², where b can depend on v, and the sign is drawn at random for each worker and
step.

Which random numbers a run uses is read from its traced program. If they have few outcomes, an expectation is the sum
over all of them with their probabilities, without statistical error. This covers the signs of the noise, the draws of a
compressor and, with `AVERAGES_SCHEDULES`, those of the schedule.

---------------------------------------------------------------------------------------  -------------------------
a draw                                                                                   outcomes
---------------------------------------------------------------------------------------  -------------------------
`bernoulli`, or `uniform < p` (drops, crashes, QSGD, TernGrad); p may depend on the run  2; m + 1 for m thresholds
`randint` with fixed bounds                                                              one for each integer
a permutation of m; random-k                                                             m!; d choose k

A key that is used twice, or by several workers, is one draw. `prove` and the searches take up to 2¹⁰ paths, and the
judgement of a worst case up to 2¹⁶. Beyond that, and for other random numbers such as normal ones, they take 256 seeds.
A worst case is judged on 4,096 others, and on up to 2¹⁷ if these exceed the claim without refuting it.

A sample refutes a claim only if the program shows that `left` is never negative and that `right` is not random: it may
read constants and the start, such as `run.values[0]`. The test then accuses a true claim with a probability of at most
10⁻⁶ for each problem, whatever the tails are; `proofs_check/evidence.py` has the argument. Any other sample that
exceeds the claim is undecided, since runs that are too rare to be sampled could make up for it. To get a decision,
choose T and n so small that all paths are taken.

Without `AVERAGES_SCHEDULES`, a claim is about every schedule that the method can draw, however unlikely. So `tighten`
also tries schedules whose random numbers are often extreme, in which a drop with the probability 10⁻⁶ is common.

A statement is tested for one T. `NUM_STEPS` is 8 by default; with noise, the largest number from 3 to 8 with T n ≤ 10
if there is one; and 40 for statements about any gradients.
"""
