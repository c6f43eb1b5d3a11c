"""The reader of collectives gives the known answers, for compiled programs and for texts in each notation."""

import jax
import jax.numpy as jnp
import pytest
from jax import lax
from jax.sharding import NamedSharding, PartitionSpec as Spec

from elastic_jax import devices
from elastic_jax._engine import collectives

pytestmark = [pytest.mark.slow, pytest.mark.ci]


def program(*lines, **computations):
    """Return the text of a program with these lines, and with other computations by name."""
    bodies = {**{f"%{name}": body for name, body in computations.items()}, "ENTRY %main": lines}
    return "HloModule m\n\n" + "".join(
        f"{name} (p: f32[]) -> f32[] {{\n" + "".join(f"  %x.1 = {line}\n" for line in body) + "}\n\n"
        for name, body in bodies.items()
    )


def dearest(line, devices_per_worker=1):
    return tuple(each.most for each in collectives.traffic(program(line), 8, devices_per_worker))


PAIRS, STRIDED, HALVES = [[0, 1], [2, 3], [4, 5], [6, 7]], [[0, 2, 4, 6], [1, 3, 5, 7]], [[0, 1, 2, 3], [4, 5, 6, 7]]


@pytest.mark.parametrize(
    ("text", "groups"),
    [
        ("{}", [list(range(8))]),
        ("{{0}}", [list(range(8))]),
        ("{{0,2,4,6},{1,3,5,7}}", STRIDED),
        ("[4,2]<=[8]", PAIRS),
        ("[2,4]<=[2,4]", HALVES),
        ("[2,4]<=[4,2]T(1,0)", STRIDED),
        ("mesh['workers'=4,'model'=2] {'model'}", PAIRS),
        ("mesh['axis_0'=4,'axis_1'=2] {'axis_0'}", STRIDED),
        ("mesh['a'=2,'b'=2,'c'=2] {'b','c'}", HALVES),
        ("mesh['workers'=4,'model'=2] {'workers':(1)2}", [[0, 4], [1, 5], [2, 6], [3, 7]]),
        ("mesh['workers'=4,'model'=2] {'workers':(2)2,'model'}", HALVES),
        ("mesh['a'=2,'b'=4], device_ids=([2,2,2]T(0,2,1)) {'b':(2)2}", [[0, 2], [1, 3], [4, 6], [5, 7]]),
        ("mesh['a'=1,'b'=2,'c'=4], device_ids=([4,2]T(1,0)) {'c'}", STRIDED),
        ("mesh['a'=2,'b'=4], device_ids=(0,2,4,6,1,3,5,7) {'b'}", STRIDED),
    ],
)
def test_groups_are_read_in_each_notation(text, groups):
    assert collectives._parse_groups(f"{text}, dimensions={{0}}, to_apply=%add", 8) == groups


def test_an_unknown_text_is_not_taken_for_silence():
    with pytest.raises(NotImplementedError, match="unknown notation: rings"):
        dearest("f32[8] all-reduce(%p), replica_groups=rings(8)")
    with pytest.raises(NotImplementedError, match="0 entry computations"):
        collectives.traffic("", 8)


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("f32[100]{0} all-reduce(%p), replica_groups={}, to_apply=%add", 700),
        ("(bf16[8]{0}, /*index=1*/pred[2,4]{1,0}, f8e4m3fn[8], c64[], s4[16]) all-reduce(%p)", 84),
        ("f32[8,10]{1,0:T(8,128)S(1)} all-gather(%p), dimensions={0}", 280),
        ("(f32[5], f32[5]) all-to-all(%p, %q), replica_groups=[4,2]<=[8]", 20),
        ("f32[10] reduce-scatter(%p), replica_groups=[2,4]<=[8]", 120),
        ("f32[10] collective-broadcast(%p), replica_groups=[2,4]<=[8]", 40),
        ("f32[10] collective-permute(%p), source_target_pairs={{0,1},{1,0}}", 40),
        ("f32[10] collective-permute(%p), source_target_pairs={{0,0},{1,1}}", 0),
        ("f32[10] collective-permute(%p), source_target_pairs={}", 0),
        ("(f32[50], f32[50]) all-reduce-start(%p, %q)", 700),
        ("((f32[100]), f32[100]) all-reduce-start(%p)", 700),
        ("f32[100] all-reduce-done(%start)", 0),
        ("(f32[1,10]{1,0}, f32[8,10]{1,0}) all-gather-start(%p)", 280),
        ("((f32[1], f32[2]), (f32[8], f32[16])) all-gather-start(%p, %q)", 84),
        ("((f32[80]{0}), f32[10]{0}) reduce-scatter-start(%p)", 280),
        ("(f32[10], f32[10], u32[], u32[]) collective-permute-start(%p), source_target_pairs={{0,1}}", 40),
        ('f32[10] add(%all-reduce, %p), metadata={op_name="a all-reduce(b)"}', 0),
    ],
)
def test_operations_have_their_known_bytes(line, expected):
    assert dearest(line) == (expected, 0)


def test_bytes_are_attributed_to_where_they_come_from():
    """Each worker has 4 of the 8 devices."""
    assert dearest("f32[8] all-gather(%p)", 4) == (16, 12)
    assert dearest("f32[8] all-reduce(%p), replica_groups=[2,4]<=[8]", 4) == (0, 48)
    assert dearest("f32[8] all-reduce(%p), replica_groups=[4,2]<=[2,4]T(1,0)", 4) == (32, 0)
    assert dearest("f32[8] collective-permute(%p), source_target_pairs={{0,3}}", 4) == (0, 32)
    assert dearest("f32[8] collective-permute(%p), source_target_pairs={{3,4}}", 4) == (32, 0)


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        (["f32[] conditional(%i, %p, %p), branch_computations={%none, %one}"], (0, 4)),
        (["f32[] conditional(%i, %p, %p), true_computation=%two, false_computation=%one"], (4, 8)),
        (['f32[] while(%p), condition=%less, body=%one, backend_config={"known_trip_count":{"n":"3"}}'], (12, 12)),
        (["f32[] while(%p), condition=%less, body=%one"], (4, 4)),
        (["f32[] while(%p), condition=%two, body=%one"], (12, 12)),
        (["f32[] while(%p), condition=%flag, body=%one"], (0, 4)),
        (["f32[] call(%p), to_apply=%one", "f32[] fusion(%p), kind=kCustom, calls=%two"], (12, 12)),
        (["((f32[]), f32[]) async-start(%p), calls=%one", "f32[] async-done(%p), calls=%one"], (4, 4)),
        (["f32[] call(%p), to_apply=%one", "f32[] call(%p), to_apply=%back"], (4, 4)),
    ],
)
def test_branches_loops_and_calls_count_as_often_as_they_run(lines, expected):
    """In the last case, different devices receive."""
    one = "f32[] collective-permute(%p), source_target_pairs={{0,1}}"
    text = program(
        *lines,
        none=["f32[] parameter(0)"],
        one=[one],
        two=[one, one],
        back=[one.replace("0,1", "1,0")],
        less=["pred[] compare(%p, %q), direction=LT"],
        flag=["(pred[], f32[]) parameter(0)", "pred[] get-tuple-element(%p), index=0"],
    )
    assert collectives.traffic(text, 8).between_workers == expected


def _rolled(rows):
    return 2 * jnp.roll(rows, 1, axis=0)


SPLIT = Spec("workers", "model")


@pytest.mark.parametrize(
    ("function", "result", "between", "within"),
    [
        (lambda rows, _: rows.sum(0), Spec("model"), (400, 400), (0, 0)),
        (lambda rows, _: rows, Spec(None, "model"), (400, 400), (0, 0)),
        (lambda rows, _: rows, Spec("workers"), (0, 0), (400, 400)),
        (lambda rows, _: lax.fori_loop(0, 3, lambda _, each: _rolled(each), rows), SPLIT, (1200, 1200), (0, 0)),
        (lambda rows, is_due: lax.cond(is_due, _rolled, jnp.sin, rows), SPLIT, (0, 400), (0, 0)),
    ],
)
def test_compiled_programs_have_their_known_bytes(function, result, between, within):
    """Each of 2 x 2 devices has 400 bytes."""
    mesh = devices.make_mesh(4, devices_per_worker=2)
    rows = jax.ShapeDtypeStruct((2, 200), jnp.float32, sharding=NamedSharding(mesh, SPLIT))
    text = jax.jit(function, out_shardings=NamedSharding(mesh, result)).lower(rows, True).compile().as_text()
    assert collectives.traffic(text, 4, 2) == (between, within)
