"""The laws for every registered variant: with its defaults, with each part that `build` accepts, and at its limit."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from elastic_jax import base, laws
from elastic_jax.algorithms import k_batch_sync_sgd
from laws.cases import DEFAULTS, LIMITS, OF_VARIANTS, PRESETS, SINGLE, combined

pytestmark = [
    pytest.mark.slow,
    pytest.mark.grouped_by("cases"),
]  # all laws of a case read one run, which is compiled once


def listed(cases, mark=pytest.mark.ci):
    """Return a test parameter for each case. A parameter is a function that returns cases, and may build them."""
    return {case: pytest.param(lambda case=case: [case], id=case.name, marks=mark) for case in cases}


OF_CASES = listed([case for case in SINGLE if not case.is_default], pytest.mark.full) | listed([*DEFAULTS, *LIMITS])
TOGETHER = {
    name: pytest.param(functools.partial(combined, name), id=f"{name}(combined arguments)") for name in OF_VARIANTS
}


def over(cases, *, having=None):
    """Test each case, and skip it with a reason if the law does not apply.

    `SINGLE` includes each variant with several arguments at once. With `having`, a case needs one of these arguments.
    """

    def is_meant(case):
        return having is None or having & case.arguments.keys()

    chosen = [OF_CASES[case] for case in cases if is_meant(case)]
    if cases is SINGLE:
        chosen += [TOGETHER[name] for name, own in OF_VARIANTS.items() if any(map(is_meant, own[1:]))]

    def decorate(test):
        def judged(cases):
            meant, reasons = list(filter(is_meant, cases())), []
            for case in meant:
                try:
                    test(case)
                except laws.DoesNotApply as reason:
                    reasons.append(str(reason))
                except Exception as error:
                    error.add_note(f"in the case {case.name}")
                    raise
            if len(reasons) == len(meant):
                pytest.skip("; ".join(dict.fromkeys(reasons)))

        return pytest.mark.parametrize("cases", chosen)(judged)

    return decorate


@over(SINGLE)
def test_step_keeps_tree_shapes_and_dtypes(case):
    """`step` keeps the type of the state, and `Info` has the types of the contract."""
    laws.law_types(case)


@over(SINGLE)
def test_half_precision_of_parameters_is_kept(case):
    """All fields of `Info` with the shape of the parameters keep it, too."""
    laws.law_types(case, jnp.bfloat16)


@over(DEFAULTS)
def test_a_bare_float32_array_is_kept(case):
    """Parameters may be a bare array, and float32 stays float32 with x64 enabled."""
    laws.law_types(case, jnp.float32, bare=True)


@over(DEFAULTS)
def test_half_precision_does_not_drift(case):
    """Averages, duals and memories are computed in float32 and rounded once."""
    laws.law_half_precision(case)


@over(DEFAULTS)
def test_a_step_is_traced_once_and_resumes_bit_for_bit(case):
    """`step` is traced once, stays finite in float32, and continues from a saved state bit for bit."""
    laws.law_traces_once(case, jnp.float32, bare=True)


@over(DEFAULTS)
def test_a_vmapped_seed_equals_its_single_run(case):
    """Seeds under `vmap` do not influence each other."""
    laws.law_vmaps_over_seeds(case)


@over(DEFAULTS)
def test_a_step_only_depends_on_its_arguments(case):
    """Building and tracing it twice gives the same program with the same constants."""
    laws.law_nothing_hidden(case)


@over(SINGLE)
def test_the_schedule_does_not_depend_on_the_samples(case):
    """Active workers, times and delays only depend on the schedule key."""
    laws.law_oblivious_schedule(case)


@over(LIMITS)
def test_at_its_limit_it_is_synchronous_sgd(case):
    """At `SGD_LIMIT`, the trajectory equals that of an independent implementation of synchronous SGD."""
    laws.law_sgd_limit(case)


@over([case for case in DEFAULTS if hasattr(case.module, "COOPERATIVE")])
def test_special_cases_are_cooperative_sgd(case):
    """Rows, global parameters and weights equal those of the general variant, with heterogeneous workers."""
    laws.law_cooperative(case)


@over(SINGLE)
def test_the_global_step_is_the_weighted_sum_of_updates(case):
    """x_{t+1} = x_t + Σ_k weights_k updates_k for any optimiser, compressor, delay and clock."""
    laws.law_global_step(case)


@over(SINGLE)
def test_gradients_are_computed_at_the_views(case):
    """That is, g = g_i(v), on quadratics without noise."""
    laws.law_gradients(case)


@over(SINGLE)
def test_steps_take_their_route(case):
    """The new state is as the route and the equations among the invariants say."""
    laws.law_route(case)


@over(SINGLE)
def test_a_users_loop_takes_the_same_steps(case):
    """Through `as_optax`, with AdamW and a schedule."""
    laws.law_own_loop(case)


@pytest.mark.parametrize("case", PRESETS, ids=lambda case: case.name)
def test_a_users_loop_takes_the_same_steps_as_a_preset(case):
    """Long periods are shortened, so that the run has exchanges."""
    is_long = np.max(jax.tree.leaves(base.hyper_parameters(case.build()).get("period", 1))) > 8
    laws.law_own_loop(laws.Case(case.name, case.module, {"period": 4} if is_long else {}))


@over(SINGLE)
def test_updates_are_minus_step_size_times_gradients(case):
    """This holds for plain SGD. If the compressor is declared to lose mass, updates are C(-α g)."""
    laws.law_updates(case)


@over(SINGLE)
def test_mass_is_conserved(case):
    """At every step, α times each gradient of worker i has been applied, is in flight, or is in memory."""
    laws.law_mass(case)


@over(SINGLE)
def test_measured_consistency_is_below_the_bound(case):
    """E‖x_t - v_t^i‖² <= consistency_bound, also on uneven gradients, and the bound is not so loose that it warns."""
    print(case.name, laws.law_consistency(case))


@over(SINGLE)
def test_views_are_as_old_as_their_staleness(case):
    """A view that equals a past x_s has staleness t - s."""
    laws.law_ages(case)


@over(SINGLE)
def test_marks_say_what_views_are(case):
    """Views that differ from x_t are past x, or have x as their mean, if the state is marked so."""
    laws.law_marks(case)


@over(SINGLE)
def test_unused_slots_are_empty(case):
    """A crashed worker has number -1, no weight, and sends nothing."""
    laws.law_unused_slots(case)


@over(SINGLE, having={"delays", "reads"})
def test_delays_are_those_of_the_model(case):
    """Delays are not clamped, and constant ones are constant."""
    laws.law_delays(case)


@over(SINGLE, having={"period", "local_steps", "first_exchange"})
def test_workers_only_exchange_at_the_end_of_a_period(case):
    """Each worker has its own coordinate, and those of other workers only change after steps H, 2H, ..."""
    laws.law_period(case)


@over(DEFAULTS)
def test_the_oracles_strategy_does_not_change_results(case):
    """Vmapped, unrolled, looped and grouped workers agree to 1e-12 in float64, with mini-batches drawn in the step."""
    laws.law_strategies(case)


@pytest.mark.parametrize("num_active", range(1, 6))
def test_the_oracles_strategy_does_not_change_results_for_any_number_of_active_workers(num_active):
    """Results agree to 1e-12 in float64 and to 1e-6 in float32, also with more gradients than workers."""
    case = laws.Case("", k_batch_sync_sgd, {"num_awaited": num_active})
    for dtype in (jnp.float64, jnp.float32):
        laws.law_strategies_at_views(case, dtype)


@over(SINGLE)
def test_bits_are_those_declared_by_the_compressor(case):
    """`bits_sent` counts whole messages and equals the published integer formula."""
    laws.law_bits(case)


@over(SINGLE)
def test_what_workers_learn_of_each_other_has_been_sent(case):
    """No view and no row of the state depends on another worker's gradients more than its bits explain."""
    laws.law_dependence(case)


@over(SINGLE)
def test_the_state_is_no_larger_than_declared(case):
    """Its size in bytes is at most the formula in its docstring."""
    laws.law_bytes(case)
