"""Upgrade the configurations in the folders of experiments.

`set_ups.jsonl` has a line for each set-up that a size had earlier: the experiment's
module, and the content of its config.json.
"""

import json
import zlib
from pathlib import Path
from typing import Any

SET_UPS = Path(__file__).with_name("set_ups.jsonl")
REMOVED = {"other_top"}
"""Fields that had no effect, and that no experiment has any more."""
FORMER_QUESTIONS = {
    "Which method pays off if workers have different data, at equal bits and in equal time?": (
        "corrections_at_equal_bits"
    ),
    "Which asynchronous method for different data, when the slow worker has most of the curvature?": (
        "different_data_in_time"
    ),
    "What does an error memory on outer gradients save, and when does it hurt?": "outer_error_memory",
}
"""{an earlier wording of a question: its experiment}. A folder names its experiment only by the question."""
REPLACED: dict[str, dict[str, int]] = {
    "adasync_against_fixed": {"small": 0x9A85480F, "paper": 0x06A57CE7},
    "elastic_constants_in_training": {"small": 0x2F88140A},
    "elastic_scheduler": {"small": 0x0DF848EA, "paper": 0x5EDBD940},
    "error_against_time": {"smoke": 0xCC3877C4, "small": 0xC7696D41, "paper": 0xB9CBED63},
    "error_feedback_in_shared_memory": {"small": 0x8529B66C, "paper": 0x21145832},
    "heterogeneous_shards": {"small": 0xF985FEEE},
    "outer_momentum": {"small": 0x78F5B967, "paper": 0xAE7CD55C},
    "quantised_swarm": {"paper": 0x84E9E5DB},
    "swarm_against_others": {"small": 0x51A829E0, "paper": 0x20A93929},
    "translation": {"small": 0x0AF3BE91, "paper": 0x446ADA8F},
    "variable_step_size": {"smoke": 0xA2FA5E5B, "small": 0x37ECC857, "paper": 0x6F412DBF},
}
"""{experiment: {size: the CRC-32 of its configuration in 0.1.0, as JSON with sorted keys}}."""


def upgrade(stored: dict[str, Any]) -> dict[str, Any]:
    """Return the content of a config.json with today's fields only."""
    return {name: value for name, value in stored.items() if name not in REMOVED}


def earlier_set_ups(module: str, size: str) -> list[dict[str, Any]]:
    """Return each config.json that an earlier version wrote for this size of an experiment."""
    lines = map(json.loads, SET_UPS.read_text(encoding="utf-8").splitlines())
    return [stored for name, stored in lines if (name, stored["size"]) == (module, size)]


def is_replaced(name: str, size: str, path: Path) -> bool:
    """Return whether this config.json has a set-up of 0.1.0 that today's script cannot continue."""
    try:
        stored = json.loads(path.read_text(encoding="utf-8"))
    except (OSError, ValueError):  # a new folder, or a damaged one, which is reported when it is opened
        return False
    return zlib.crc32(json.dumps(stored, sort_keys=True).encode()) == REPLACED.get(name, {}).get(size)
