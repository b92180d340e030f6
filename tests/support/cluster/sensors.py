"""Temperature sensors that a test sets.

A simulated sensor follows the node's power, so a loaded host would delay or prevent overheating.
"""

from __future__ import annotations

import json
import math
import threading
import time
from itertools import count
from pathlib import Path
from typing import Self

from support.cluster.nodes import Member
from support.program import await_true

DISCOUNT_PPM = round(1_000_000 * (1 - math.exp(-0.5)))
"""The discount for evacuated jobs (docs/design/heat.md)."""
NORMAL_C = 65
REFERENCE_C = 80
"""Keeps the price low until the evacuation starts, so that no job leaves to save money first."""
UNRECOVERED_C = 76
"""A node does not recover while it is less than 15 K below the default trip point of 90 °C."""
HOT_C = 88
"""Starts an evacuation."""


class Sensors:
    """A sensor file for each of the nodes `a`, `b` and `c`.

    The readings have a little noise, because a node treats a constant reading as a failure.

    Attributes:
        options_of: the arguments for `maxwell up`, by node name.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.options_of: dict[str, tuple[str, ...]] = {}
        self._celsius: dict[str, float] = dict.fromkeys("abc", NORMAL_C)
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._update)
        for name in self._celsius:
            sensor = json.dumps(str(self._write(name, NORMAL_C)))
            file = directory / f"{name}.toml"
            file.write_text(
                f'[node]\nbudget = "10 MJ"\n\n[heat]\nsensor = {sensor}\n'
                f"reference = {REFERENCE_C}\n"
            )
            self.options_of[name] = (str(file),)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._closed.set()
        self._thread.join()

    def overheat(self, name: str, *, seen_by: Member) -> None:
        """Raises a node's temperature until the cluster knows that it overheats."""
        self._celsius[name] = HOT_C

        def has_overheated() -> bool:
            time.sleep(0.1)
            return seen_by.nodes()[name].heat in ("distress", "asleep")

        await_true(f"node {name} overheats", has_overheated)
        self._celsius[name] = UNRECOVERED_C

    def _update(self) -> None:
        ticks = count()
        while not self._closed.wait(0.1):
            noise_k = next(ticks) % 7 / 1_000
            for name, celsius in self._celsius.items():
                self._write(name, celsius + noise_k)

    def _write(self, name: str, celsius: float) -> Path:
        draft = self._directory / f"{name}.draft"
        draft.write_text(f"{round(celsius * 1_000)}\n")
        return draft.replace(draft.with_suffix(".temperature"))
