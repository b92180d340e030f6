"""Opens the slots of a cell whose lease a test controls."""

from __future__ import annotations

import re
from pathlib import Path

from maxwell._native import Slots
from support.node.daemon_process import DaemonProcess

FAR_FUTURE_MS = 1 << 40


def open_slots(node: DaemonProcess) -> Slots:
    """Opens the shared-memory slots that the engine has mapped."""
    maps = Path(f"/proc/{node.pid}/maps").read_text()
    (path,) = {found for found in re.findall(r"\S+$", maps, re.MULTILINE) if "slots" in found}
    return Slots.open(path)
