"""List the parts and values that the checks of a run take on trust."""

from collections.abc import Iterator, Sequence

from elastic_jax import base
from elastic_jax._methods import roles
from elastic_jax.barriers import Barrier
from elastic_jax.clocks import Clock
from elastic_jax.compressors import Compressor
from elastic_jax.crashes import CrashModel
from elastic_jax.deadlines import Deadline
from elastic_jax.delays import DelayModel
from elastic_jax.drops import DropModel
from elastic_jax.members import MemberModel
from elastic_jax.reads import ReadModel
from elastic_jax.schedules import Schedule
from proofs_check.live import graphs, routed
from proofs_check.live.variant import Variant, fraction_lost
from proofs_check.live.verdict import Verdict

PARTS = {
    Compressor: "the compressor",
    DelayModel: "the draws of delays",
    ReadModel: "the draws of reads",
    DropModel: "the draws of drops",
    CrashModel: "the draws of crashes",
    MemberModel: "the draws of who is present",
    Clock: "the clock",
    Schedule: "the schedule of arrivals",
    Barrier: "the barrier",
    Deadline: "the deadline",
}
"""{type of part: its name in the report}, for parts that checks call as the step does."""


def describe(variant: Variant, verdicts: Sequence[Verdict], *, has_unchecked_shift: bool) -> str:
    """Return the sentence that lists everything that was taken on trust."""
    return f"Taken on trust: {', '.join(_trusted(variant, verdicts, has_unchecked_shift))}, and the count of bits."


def _trusted(variant: Variant, verdicts: Sequence[Verdict], has_unchecked_shift: bool) -> Iterator[str]:
    made = {check.id for check in verdicts if check.verdict not in ("skipped", "vacuous")}
    yield "the oracle, the sampling of examples and workers"
    if "gradients" not in made:
        yield "where gradients are computed"
    if not any(check.id in made and check.what.startswith(("u = ", "‖u + ")) for check in verdicts):
        yield "how gradients become updates"
    yield from (f"how `{name}` is updated" for name in roles.marked(variant.state, base.Learnt))
    if has_unchecked_shift:
        yield "what the step reports as `shift`, such as an outer step"
    yield from (
        f"the {check.id.replace('_', ' ')}"
        for check in verdicts
        if check.what == routed.EQUATIONS and check.id not in made
    )
    if roles.parts(variant.declared, graphs.KINDS):
        yield "the mixing matrix" if "mixing" in made else "the mixing"
    for kind, words in PARTS.items():
        if any(_has_effect(part, variant) for part in roles.parts(variant.declared, kind)):
            yield words


def _has_effect(part: object, variant: Variant) -> bool:
    """Return False for a part that means no compression, no drops or no absence."""
    if isinstance(part, Compressor):
        return fraction_lost(part, variant.params)[0] > 0
    if isinstance(part, DropModel):
        return part.max_consecutive != 0
    return part.is_changing if isinstance(part, MemberModel) else True
