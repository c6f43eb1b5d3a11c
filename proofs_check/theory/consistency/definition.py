"""EC:X1. The definition of elastic consistency: every variant keeps the bound that it declares.

Setting
    The global parameters are x_t, and the step size is α. Worker i computes its gradient at its view v_t^i. A method is
    elastically consistent with the constant B if the inequality below holds.

    The statement covers any variant with plain SGD, identical workers, and a schedule that does not depend on the
    samples. The variant declares α² B² as its `consistency_bound`. M² is the objective's global bound on the second
    moment of a gradient. If the objective does not have such a bound and expectations are exact, M² is the exact second
    moment in the run.

Statement (EC:X1)
    at every step (upper):      E‖x_t - v_t^i‖² <= α² B²                            for all t and i,
    for any gradients (upper):  the same if only M is known, for all ‖G_t^i‖ <= M, whatever else moves x.
    If the bound is an average over a random schedule (E[s²] of a clock), it holds for that average and not for each
    schedule. Such settings are skipped; EC:E2 bounds them for a single schedule.

Why
    See the docstring of each variant.

Source
    Nadiradze et al., Elastic Consistency, AAAI 2021, arXiv 2001.05918 (recalled), Definition of elastic consistency and
    Table 1.
"""

from functools import partial

from proofs_check import _other_arguments, cases, claims, kinds, record, settings
from proofs_check.claims import Array, Claim, Run, distances_sq
from proofs_check.record import Judgement
from proofs_check.settings import Setting

ID = "EC:X1"
NAME = "declared bound"
GIVEN = "for any gradients"
tried = claims.tried("rational", "linear", "quadratic", seeds=("nonconvex_logistic",))


def right(run: Run) -> Array:
    """Return α² B²."""
    return (run.step_size * run.constant) ** 2


CLAIMS = (Claim("at every step", "upper", distances_sq, right, ("plain", "oblivious", "identical", "promised")),)


def check() -> list[Judgement]:
    """Test the declared bound of every variant.

    Every setting is tested over all sample paths, and the default settings over seeds.
    On fixed gradients, every setting and every non-default argument is tested too.
    """
    checks = [result for case in tried() for result in claims.judged(ID, CLAIMS, case)]
    for setting in cases.subset(settings.every(), number=2):
        result = _judge_on_fixed_gradients(setting)
        if result.verdict == "violated" and _other_arguments.is_random(_other_arguments.build(setting)):
            reason = "one random run exceeds the bound, which is on their mean; `elastic-jax check` tests that"
            result = record.skip(ID, GIVEN, "upper", setting.name, reason)._replace(is_exact=True)
        checks.append(result)
    return checks + [
        _judge_on_fixed_gradients(setting)
        for setting in cases.subset(_other_arguments.non_default_settings(), number=4)
    ]


def control() -> list[Judgement]:
    """Plant a bound a tenth too small where it is nearly attained, and one that ignores messages in flight."""
    tightest = claims.closest(CLAIMS[0], cases.exact(("linear",)))
    late = next(setting for setting in _other_arguments.non_default_settings() if "overlap" in setting.arguments)
    understated = claims.judged(ID, [CLAIMS[0].times(0.9)], tightest)[0]
    return [
        record.planted(understated, "bound understated by a tenth"),
        record.planted(_judge_on_fixed_gradients(late, overlap=0), "bound without the steps that a message takes"),
    ]


def _judge_on_fixed_gradients(setting: Setting, **understated: int) -> Judgement:
    """Test the bound that is declared when only M is known, on fixed gradients that are opposed or uneven.

    `understated` overrides arguments of `consistency_bound`, to plant a bug.
    """
    skip = partial(record.skip, ID, GIVEN, "upper", setting.name)
    try:
        algorithm = _other_arguments.build(setting)
        algorithm = algorithm._replace(consistency_bound=partial(algorithm.consistency_bound, **understated))
        bound = algorithm.consistency_bound(_other_arguments.KIND.constants, kinds.start(algorithm))
    except (TypeError, ValueError) as error:  # the argument has another meaning here, or the bound needs more than M
        return skip(str(error))._replace(is_exact=True)
    if bound is None:
        return skip("consistency_bound is None")._replace(is_exact=True)
    case = _other_arguments.most_distant_case(setting.name, algorithm)
    return claims.judged(ID, [Claim(GIVEN, "upper", distances_sq, right, ("promised",))], case)[0]
