"""The base class of synchronous and asyncio process handles."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final
from warnings import warn

from maxwell.client.requests import returncode

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from maxwell.records.api.models import Process

START_POLL_S: Final = 0.1
"""Interval between status requests for a job that has not started."""


class Handle:
    """A client-side handle for a process on a node.

    Attributes:
        name: the process's name on the node.
        ending: the final status, once `wait` has returned.
    """

    def __init__(self, name: str) -> None:
        self.name: Final = name
        self.ending: Process | None = None

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r}>"

    @property
    def returncode(self) -> int | None:
        """The exit status, as for `maxwell submit --wait`; None until `wait` returns."""
        return None if self.ending is None else returncode(self.ending)


def published_ports(status: Process) -> dict[int, int] | None:
    """Returns the host port for each published port, or None if the job is about to start."""
    if status.state == "pending" and not (status.ports or status.paused or status.batch):
        return None
    return {published.port: published.host_port for published in status.ports}


def ignore_warning(_text: str) -> None:
    """The default `on_warning` of a client."""


def always_warn(on_warning: Callable[[str], None], texts: Iterable[str]) -> None:
    """Gives warnings that must not be lost, with `warnings.warn` unless there is a handler."""
    report = warn if on_warning is ignore_warning else on_warning
    for text in texts:
        report(text)
