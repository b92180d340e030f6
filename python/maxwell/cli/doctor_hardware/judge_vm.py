"""Judges the recorded test boots."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.cli.doctor_checks import Check
from maxwell.cli.doctor_hardware.trace import VmBoot

if TYPE_CHECKING:
    from collections.abc import Iterator

    from maxwell.cli.doctor_hardware.trace import Trace


def judge_vm(trace: Trace) -> Iterator[Check]:
    for boot in trace.select(VmBoot):
        name = "emulated boot" if boot.is_emulated else f"KVM boot ({boot.monitor})"
        monitor = f"{boot.monitor} {boot.version}"
        detail = f"{monitor} booted, saved and restored a VM in {boot.duration_ms / 1_000:.1f} s"
        if boot.failure:
            hint = "see `maxwell docs guides/vms`"
            yield Check(name=name, status="failed", detail=f"{monitor}: {boot.failure}", hint=hint)
        elif boot.is_emulated:
            yield Check(name=name, status="note", detail=f"{detail}; this does not test KVM")
        else:
            yield Check(name=name, status="ok", detail=detail)
