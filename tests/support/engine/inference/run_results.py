"""Reads the prices, the spending and the provers of a run with inferences."""

from __future__ import annotations

import os
from pathlib import Path

from maxwell.records.run_metrics import ProcessRecord
from support.engine.inference.fleet_helpers import MACS, PAYS

EMSGSIZE, ENOENT, EPERM = 35, 44, 63


def price(batch: int) -> int:
    return -(-PAYS * MACS * batch // 1_000_000)


def spent(record: ProcessRecord) -> int:
    return record.paid_credits + record.returned_credits


def provers() -> list[int]:
    found: list[int] = []
    for entry in Path("/proc").iterdir():
        try:
            parent = (entry / "stat").read_text().rpartition(")")[2].split()[1]
            words = (entry / "cmdline").read_bytes().split(b"\0")
        except OSError, IndexError:
            continue
        if parent == str(os.getpid()) and b"maxwell.engine.inference.prover_main" in words:
            found.append(int(entry.name))
    return found
