"""The base class of synchronous and asyncio process handles."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.client.requests import returncode

if TYPE_CHECKING:
    from maxwell.api.models import Process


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
