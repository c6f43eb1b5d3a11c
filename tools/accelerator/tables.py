"""The manual's tables of times on accelerators, made from the stored lines."""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence

from elastic_jax.benchmarks import rows
from experiments.parts.tables import as_markdown
from tools.accelerator import jobs
from tools.accelerator.speed import COMPILING, STEP

Values = Mapping[tuple[str, str], float]
"""{(job, case): value} of one kind of device."""
MARKED = re.compile(r"(<!-- accelerator, (\w+): begin -->\n).*?(<!-- accelerator, \2: end -->)", re.DOTALL)
MISSING = "–"


def fill(page: str, lines: Sequence[Mapping[str, str]]) -> str:
    """Return a page in which each pair of marks holds its table, for each kind of device."""
    devices: dict[str, dict[tuple[str, str], float]] = {}
    for line in lines:
        if line["value"]:
            devices.setdefault(line["device"], {})[line["job"], line["case"]] = float(line["value"])

    def replace(match: re.Match[str]) -> str:
        headings, make = TABLES[match[2]]
        bodies = {device: list(make(values)) for device, values in devices.items()}
        made = [as_markdown((f"on one {device}", *headings), body) for device, body in bodies.items() if body]
        return match[1] + "".join(f"{table.strip()}\n\n" for table in made) + match[3]

    return MARKED.sub(replace, page)


def _number(value: float | None) -> str:
    return MISSING if value is None else f"{float(f'{value:.3g}'):,g}"


def _ratio(first: float | None, second: float | None) -> str:
    if first is None or second is None:
        return MISSING
    return f"{first / second:,.{1 if first > 10 * second else 3 if 10 * first < second else 2}f}"


def _floor_ms(values: Values, row: rows.Row) -> float | None:
    one_model = values.get((f"floor: {row.as_one_model().name}", STEP))
    if one_model is None or ("floor: copy", row.name) not in values:
        return None
    rate = 1e9 * values["floor: copy", "a copy"]
    return 1e3 * rows.floor_seconds(one_model / 1e3, int(values["floor: copy", row.name]), rate)


def _rival_ms(values: Values, row: rows.Row, form: str) -> float | None:
    """Return the time of a step of all seeds; workers in turn take their seeds in turn."""
    is_mapped, _ = jobs.RIVALS[form]
    timed = row if is_mapped else row._replace(seeds=1)
    measured = values.get((f"PyTorch: {timed.name}: {form}", STEP))
    return None if measured is None else measured * row.seeds / timed.seeds


def _rows(values: Values) -> Iterator[tuple[str, ...]]:
    for row in rows.ROWS:
        if ours := values.get((f"row: {row.name}", STEP)):
            others = [_floor_ms(values, row), *(_rival_ms(values, row, form) for form in jobs.RIVALS)]
            compiling = values[f"row: {row.name}", COMPILING]
            yield row.name, _number(ours), *(_ratio(ours, other) for other in others), f"{compiling:.0f}"


def _simulators(values: Values) -> Iterator[tuple[str, ...]]:
    for row in rows.ROWS:
        others = [values.get((f"{simulator}: {row.name}", STEP)) for simulator in jobs.SIMULATORS]
        if any(others):
            yield row.name, *(_number(other) for other in (values.get((f"row: {row.name}", STEP)), *others))


def _costs(values: Values) -> Iterator[tuple[str, ...]]:
    labels = {"proved": "with `--prove`", "deterministic": "bit for bit", "plain": "without the engine"}
    for (job, case), value in values.items():
        kind, _, row = job.partition(": ")
        if kind in labels and case == STEP:
            yield f"{row}, {labels[kind]}", _number(value), _ratio(value, values.get((f"row: {row}", STEP)))


TABLES: Mapping[str, tuple[tuple[str, ...], Callable[[Values], Iterator[tuple[str, ...]]]]] = {
    "rows": (("a step (ms)", "÷ floor", *(f"÷ PyTorch {form}" for form in jobs.RIVALS), "compiling (s)"), _rows),
    "simulators": (("a step (ms)", *(f"in {simulator}" for simulator in jobs.SIMULATORS)), _simulators),
    "costs": (("a step (ms)", "÷ default"), _costs),
}
"""{name in the marks: its further headings, and its lines}."""
