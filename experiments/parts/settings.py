"""List the fields of an experiment's configuration, change them with `NAME=VALUE`, and report what was changed."""

import dataclasses
import difflib
import math
import re
import typing
import zlib
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

from elastic_jax._io import assignments, texts
from elastic_jax._reports import field_docs

Config = TypeVar("Config")

USUAL = {
    "num_workers": "Number of workers.",
    "numbers_of_workers": "Numbers of workers.",
    "batch_size": "Examples in the mini-batch of a worker.",
    "batch_sizes": "Examples in the mini-batch of a worker.",
    "step_size": "Step size of a worker.",
    "step_sizes": "Step sizes that are tried.",
    "momentum": "Momentum of a worker's SGD.",
    "weight_decay": "Weight decay of the optimiser.",
    "inner_rate": "Learning rate of the workers' optimiser.",
    "outer_rate": "Learning rate of the outer optimiser.",
    "num_steps": "Steps of a run.",
    "epochs": "Passes over the training examples.",
    "period": "Local steps between two averages.",
    "periods": "Local steps between two averages.",
    "local_steps": "Steps of a worker between two exchanges.",
    "num_fragments": "Fragments of the model that are averaged in turn.",
    "overlap": "Steps that an average is on its way.",
    "merge": "Weight with which a late average is merged.",
    "gossip_periods": "Local steps between two exchanges with neighbours.",
    "ring_periods": "Local steps between two exchanges on a ring.",
    "elastic_period": "Local steps between two exchanges with the anchor.",
    "pulls": "Strengths with which the anchor pulls.",
    "delays": "Longest delays, in steps.",
    "seed": "All random numbers derive from it.",
    "num_seeds": "Independent runs, over which confidence intervals are taken.",
    "num_search_seeds": "Other runs, on which step sizes are chosen.",
    "num_tuning_seeds": "Other runs, on which step sizes are chosen.",
    "num_splits": "Random splits of the data, over which confidence intervals are taken.",
    "num_tuning_splits": "Other splits, on which step sizes are chosen.",
    "num_examples": "Number of training examples.",
    "num_validation": "Training examples that are held out while step sizes are chosen.",
    "num_test": "Number of test examples.",
    "is_augmented": "Whether training images are augmented.",
    "is_bfloat16": "Layers compute in bfloat16 while they train.",
    "norm": "Normalisation of the residual network: batch, group or none.",
    "published_accuracy": "Test accuracy in per cent that the baseline is held against, if one is published.",
    "dim": "Dimension of the problem.",
    "noise": "Size of the gradient noise.",
    "reg": "Weight of the regulariser.",
    "channels": "Channels of the convolutional layers.",
    "depth": "Layers of the residual network.",
    "widths": "Units of the hidden layers.",
    "width": "Width of the model.",
    "hidden_width": "Width of the feed-forward layers.",
    "num_heads": "Attention heads in a layer.",
    "num_layers": "Layers of the transformer.",
    "num_subwords": "Size of the vocabulary.",
    **dict.fromkeys(("methods", "ways", "kinds", "families", "settings", "variants"), "The methods that are compared."),
    **dict.fromkeys(("clocks", "laws"), "Distributions of the compute times."),
    **dict.fromkeys(("graphs", "topologies"), "The graphs that are compared."),
    "optimizers": "The optimisers that are compared.",
    "problems": "The objectives that are minimised.",
}
"""Help texts for common fields, used if a field has no docstring or its docstring is only a symbol."""
CHOICES = "choices"
"""Metadata key for a field that lists names: a function that returns the valid names, if the default omits some."""
SPELLINGS = "spellings"
"""Metadata key for a field that lists names: {another spelling that `--set` accepts: the name}."""
LONGEST_LABEL = 40
"""Maximum number of characters that describe the changes in a folder's name."""


class Field(NamedTuple):
    """A field that is not a dataclass itself."""

    value: Any
    kind: Any
    """The field's type."""
    owner: type
    """The dataclass that the field belongs to."""
    choices: tuple[str, ...]
    """The valid names, for a field that lists methods, graphs or the like."""
    spellings: Mapping[str, str]
    """{another spelling: one of `choices`}."""


def of(config: Any, prefix: str = "") -> dict[str, Field]:
    """Return all fields by name; those of a nested dataclass have names such as "network.dataset"."""
    fields: dict[str, Field] = {}
    types = typing.get_type_hints(type(config))
    for field in dataclasses.fields(config):
        value = getattr(config, field.name)
        if dataclasses.is_dataclass(value):
            fields |= of(value, f"{prefix}{field.name}.")
        else:
            choices = _choices(field, value) if types[field.name] == tuple[str, ...] else ()
            spellings = field.metadata.get(SPELLINGS, {})
            fields[prefix + field.name] = Field(value, types[field.name], type(config), choices, spellings)
    return fields


def _choices(field: dataclasses.Field[Any], value: tuple[str, ...]) -> tuple[str, ...]:
    usual: Any = field.metadata[CHOICES]() if CHOICES in field.metadata else field.default
    return () if field.name == "datasets" else tuple(dict.fromkeys((*usual, *value)))


def changed(config: Config, given: Sequence[str]) -> Config:
    """Return the configuration with the given assignments applied.

    Args:
        config: the configuration of one size.
        given: NAME=VALUE strings. The last part of a nested name is enough if only one field has it. A list is
            written 4,8 and a list of pairs a:1,b:2.

    Raises:
        ValueError: an assignment is invalid. The message names the field, the value and
            what it must be. For an unknown name, it suggests the closest one.
    """
    fields = of(config)
    seen = set()
    for text in given:
        short_name, value = assignments.split(text)
        if value is None:
            shown, example = texts.as_one_line(text), next(iter(fields))
            raise ValueError(f"--set {shown} needs a value; write NAME=VALUE, e.g. --set {example}=...")
        name = _resolve_field_name(short_name, fields)
        if name in seen:
            raise ValueError(f"--set has {name} twice; give it once, and write a list as {name}=1,2")
        seen.add(name)
        config = _replace_nested_field(config, name, _parse_and_validate(name, value, fields[name]))
    return config


def differences(config: Any, original: Any) -> dict[str, Any]:
    """Return {name: value} for the fields in which `config` differs from `original`."""
    before = of(original)
    return {
        name: field.value
        for name, field in of(config).items()
        if name not in before or field.value != before[name].value
    }


def with_values(config: Config, values: Mapping[str, Any]) -> Config:
    """Return `config` with {name: value} applied. The names are as returned by `of`."""
    for name, value in values.items():
        config = _replace_nested_field(config, name, value)
    return config


def as_text(value: Any, separators: str = ",:") -> str:
    """Format a value in the syntax that `changed` parses."""
    if isinstance(value, tuple | list):
        return separators[0].join(as_text(item, separators[1:]) for item in value)
    return f"{value:.12g}" if isinstance(value, float) else str(value)


def label(changes: Mapping[str, Any]) -> str:
    """Return a suffix for the folder's name that identifies the changes and the content of any file they name."""
    if not changes:
        return ""
    text = ",".join(f"{name.rpartition('.')[2]}={as_text(value)}" for name, value in changes.items())
    sanitized = re.sub(r"[^\w=,.-]+", "_", text, flags=re.ASCII)[:LONGEST_LABEL]
    files = [Path(value) for value in changes.values() if isinstance(value, str) and Path(value).is_file()]
    if sanitized == text and not files and not any("." in name for name in changes):
        return f"-{sanitized}"

    # The text alone does not identify these changes.
    crc = zlib.crc32(ascii(changes).encode())
    for path in files:
        with path.open("rb") as file:
            while chunk := file.read(2**20):
                crc = zlib.crc32(chunk, crc)
    return f"-{sanitized}-{crc:08x}"


def lines(sizes: Mapping[str, Any]) -> Iterator[tuple[str, ...]]:
    """Yield for each field its name, its value at each size, and its meaning."""
    fields_by_size = [of(config) for config in sizes.values()]
    for name, field in {name: field for fields in fields_by_size for name, field in fields.items()}.items():
        values = [
            as_text(_quote_names_with_commas(fields[name].value)) or "–" if name in fields else "–"
            for fields in fields_by_size
        ]
        shows_all_choices = any(
            set(field.choices) <= set(fields[name].value)
            for fields in fields_by_size
            if name in fields and field.choices
        )
        choices = (
            f" Any of {', '.join(_quote_names_with_commas(field.choices))}."
            if field.choices and not shows_all_choices
            else ""
        )
        yield name, *values, _describe_field(name.rpartition(".")[2], field.owner) + choices


def _quote_names_with_commas(value: Any) -> Any:
    """Put quotes around the names in a list that contain a comma."""
    if not isinstance(value, tuple):
        return value
    return tuple(f"'{item}'" if isinstance(item, str) and "," in item else item for item in value)


def _resolve_field_name(short: str, fields: Mapping[str, Field]) -> str:
    if short in fields:
        return short
    matching = [name for name in fields if name.endswith(f".{short}")]
    if len(matching) == 1:
        return matching[0]
    if matching:
        raise ValueError(f"--set {short} may mean {' or '.join(matching)}; write the whole name")
    full_names = {name.rpartition(".")[2]: name for name in reversed(list(fields))}
    hint = "".join(f" did you mean {full_names[match]}?" for match in difflib.get_close_matches(short, full_names, n=1))
    shown = texts.as_one_line(short)
    raise ValueError(f"--set {shown} is not a field of this experiment;{hint} Its fields are {', '.join(fields)}")


def _replace_nested_field(config: Any, name: str, value: Any) -> Any:
    first, _, rest = name.partition(".")
    if rest:
        value = _replace_nested_field(getattr(config, first), rest, value)
    return dataclasses.replace(config, **{first: value})


def _parse_and_validate(name: str, text: str, field: Field) -> Any:
    if text == "" == getattr(field.owner, name.rpartition(".")[2], None):  # a text whose default is empty
        return text
    try:
        value = assignments.read(text, field.kind)
    except ValueError:
        raise ValueError(
            f"--set {name}={text} is not valid; it must be {assignments.describe_type(field.kind)}"
        ) from None
    if field.spellings:  # a name may be given as tables and figures show it
        value = tuple(field.spellings.get(item, item) for item in value)

    old, new = (item if isinstance(item, tuple) else (item,) for item in (field.value, value))
    if any(item in (math.inf, -math.inf) for item in new) and "alpha" not in name and math.inf not in old:
        raise ValueError(f"--set {name}={text} is out of range; it must be finite")  # α = ∞ is the i.i.d. split
    if old and not new:
        raise ValueError(f"--set {name}={text} is empty; it must be {assignments.describe_type(field.kind)}")
    unknown = [item for item in new if item not in field.choices]
    if field.choices and unknown:
        valid = as_text(_quote_names_with_commas(field.choices))
        raise ValueError(f"--set {name} has the unknown {unknown[0]!r}; give any of {valid} (no blank after a comma)")

    # A field is a count if its name says so. Other ranges are checked by the functions that get the values.
    if re.search(r"(^|\.)(num_|numbers_|batch_size)", name):
        minimum = 0 if 0 in old else 1
        if name.endswith("num_seeds") and field.value != 1:
            minimum = 2
        if any(isinstance(item, int) and item < minimum for item in new):
            reason = ", since claims are judged by intervals over seeds" if minimum == 2 else ""
            raise ValueError(f"--set {name}={text} is out of range; it must be at least {minimum}{reason}")
    return value


def _describe_field(name: str, owner: type) -> str:
    """Return a field's docstring, completed from `USUAL` if it is missing or only a symbol."""
    docstring = field_docs.read_docstrings(owner).get(name, "")
    usual = USUAL.get(name.replace("network_", ""), "")
    if " " in docstring or not usual:
        return docstring
    if "network_" in name:
        usual = usual[:-1] + ", for the neural network."
    return f"{docstring[:-1]}: {usual[0].lower()}{usual[1:]}" if docstring else usual
