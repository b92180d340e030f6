"""Temperature sensors that a test sets.

A simulated sensor follows the node's power, so a loaded host would delay or prevent overheating.
"""

from __future__ import annotations

import json
import math
import time
from pathlib import Path

from cluster.nodes import Member
from support.program import await_true

DISCOUNT_PPM = round(1_000_000 * (1 - math.exp(-0.5)))
"""The discount for evacuated jobs (docs/design/heat.md)."""
NORMAL_C = 65
RISE_K_PER_S = 2
"""Fast enough to start an evacuation from 70 °C on, as a fan failure does."""
UNRECOVERED_C = 76
"""A node does not recover while it is less than 15 K below the default trip point of 90 °C."""
HOT_C = 88
"""Starts an evacuation even if the node has missed the rise."""


class Sensors:
    """A sensor file for each of the nodes `a`, `b` and `c`.

    Attributes:
        options_of: the arguments for `maxwell up`, by node name.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.options_of: dict[str, tuple[str, ...]] = {}
        for name in "abc":
            sensor = json.dumps(str(self._set(name, NORMAL_C)))
            file = directory / f"{name}.toml"
            file.write_text(f'[node]\nbudget = "10 MJ"\n\n[heat]\nsensor = {sensor}\n')
            self.options_of[name] = (str(file),)

    def overheat(self, name: str, *, seen_by: Member) -> None:
        """Raises a node's temperature until the cluster knows that it overheats."""
        start = time.monotonic()

        def has_overheated() -> bool:
            time.sleep(0.1)
            celsius = min(HOT_C, NORMAL_C + RISE_K_PER_S * (time.monotonic() - start))
            is_seen = seen_by.nodes()[name].heat in ("distress", "asleep")
            self._set(name, max(celsius, UNRECOVERED_C) if is_seen else celsius)
            return is_seen

        await_true(f"node {name} overheats", has_overheated)

    def _set(self, name: str, celsius: float) -> Path:
        draft = self._directory / f"{name}.draft"
        draft.write_text(f"{round(celsius * 1_000)}\n")
        return draft.replace(draft.with_suffix(".temperature"))
