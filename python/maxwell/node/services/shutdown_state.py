"""The flag that tells services that the node is shutting down."""

from __future__ import annotations

from dataclasses import dataclass

from maxwell.errors import NodeError


@dataclass(slots=True)
class ShutdownState:
    """Shared by the services that leave work to the next boot. `NodeLifecycle` sets it."""

    has_begun: bool = False

    def require_running(self) -> None:
        """Raises `NodeError` if the shutdown has begun."""
        if self.has_begun:
            raise NodeError(
                "the node is shutting down", hint="restart it with `maxwell up`, then try again"
            )
