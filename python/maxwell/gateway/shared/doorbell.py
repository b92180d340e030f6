"""Tells the engine that a worker has sent messages, and whether they can wait.

Waking the engine costs more than a settlement does. A node's engine therefore leaves ordinary
settlements in the control connection until its next turn, unless a call is waiting for one.
"""

from __future__ import annotations

import os
from typing import NamedTuple


class Doorbell(NamedTuple):
    """Two event descriptors, which the engine shares with all of its workers."""

    urgent: int
    quiet: int

    @classmethod
    def create(cls) -> Doorbell:
        """Opens the descriptors."""
        flags = os.EFD_NONBLOCK | os.EFD_CLOEXEC
        return cls(os.eventfd(0, flags), os.eventfd(0, flags))

    def ring(self, *, can_wait: bool = False) -> None:
        """Announces the messages that have been sent."""
        os.eventfd_write(self.quiet if can_wait else self.urgent, 1)
