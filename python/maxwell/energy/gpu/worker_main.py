"""The process that calls the driver. Each card has a thread, so a hung card stops no other.

Standard input is a packet socket. The worker receives sets of UUIDs to watch, and sends one
`Inventory` followed by `Card` and `Sample` messages.
"""

from __future__ import annotations

import os
import signal
import socket
import sys
import threading
import time
from typing import Final

import msgspec

from maxwell.energy.gpu.nvml_device import NvmlDevice, initialise
from maxwell.energy.gpu.readings import POLL_NS
from maxwell.util.parent_death import die_with_parent

_DESCRIBE_PERIOD_S: Final = 2.0


class _Worker:
    def __init__(self) -> None:
        self._socket = socket.socket(fileno=0)
        self._watched: set[str] = set()
        self._changed = threading.Condition()

    def run(self) -> None:
        inventory = initialise()
        self._send(inventory)
        for card in inventory.cards:
            threading.Thread(target=self._poll, args=(card.index,), daemon=True).start()
        while inventory.cards and (packet := self._socket.recv(1 << 16)):
            with self._changed:
                self._watched = msgspec.json.decode(packet, type=set[str])
                self._changed.notify_all()

    def _send(self, message: msgspec.Struct) -> None:
        self._socket.send(msgspec.json.encode(message))

    def _poll(self, index: int) -> None:
        device = NvmlDevice(index)

        def watched() -> bool:
            return device.card.uuid in self._watched

        while True:
            self._send(device.describe())
            if not watched():
                # Polling keeps a card awake, so only an unusable one is checked again.
                timeout_s = _DESCRIBE_PERIOD_S if device.card.unusable else None
                with self._changed:
                    self._changed.wait_for(watched, timeout_s)
                continue
            deadline = time.monotonic() + _DESCRIBE_PERIOD_S
            while watched() and time.monotonic() < deadline:
                sample = device.sample()
                if sample.lost != (device.card.unusable == "lost"):
                    self._send(device.describe())
                self._send(sample)
                time.sleep(max(sample.at_ns + POLL_NS - time.monotonic_ns(), 0) / 1e9)


if __name__ == "__main__":
    signal.pthread_sigmask(signal.SIG_SETMASK, [])
    if die_with_parent(int(sys.argv[1])):
        _Worker().run()
    os._exit(0)  # the library's exit handlers could hang
