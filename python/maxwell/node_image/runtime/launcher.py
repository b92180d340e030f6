"""The main process of `maxwell.service`: runs `maxwell up` with this boot's settings."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from maxwell.engine.kernel.capabilities import withhold_all_from_children
from maxwell.errors import MaxwellError, NodeError
from maxwell.node_image.runtime.layout import Failure, Settings, read_record, write_record
from maxwell.node_image.runtime.network import await_address
from maxwell.node_image.runtime.storage import maintain_spare_inodes
from maxwell.records.api.auth_token import TOKEN_FILE
from maxwell.util.durability import sync_path
from maxwell.util.user_file_io import put_file

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path

    from maxwell.node_image.runtime.layout import Layout

CONFIGURED_TOKEN_MARKER: Final = "token.configured"  # noqa: S105 - a file name
"""Exists in the state directory while the API token comes from `maxwell.toml`."""
_SCHEDULER_ERRORS: Final = "MX220"
"""The prefix of the codes that mean that the kernel scheduler cannot load."""


def launch(layout: Layout, up: Callable[[Sequence[str]], object]) -> None:
    """Runs the daemon in this process until it stops, and records a failure for the console.

    If the kernel scheduler fails to load and the configuration allows it, the next start, which
    systemd makes, uses the freezer.

    Args:
        up: runs `maxwell up` with the given arguments, and raises its errors.
    """
    may_fall_back = False
    try:
        withhold_all_from_children()
        settings = read_record(layout.settings, Settings)
        if settings is None:
            raise NodeError(f"failed to read {layout.settings}", hint="restart the machine")
        maintain_spare_inodes(layout.state / "spare-inodes")
        install_token(layout.state, settings.token)
        if settings.listen:
            await_address(settings.listen)
        os.environ.update(settings.environment)
        may_fall_back = settings.scheduler == "auto" and not layout.scheduler_failure.exists()
        scheduler = "kernel" if may_fall_back or settings.scheduler == "kernel" else "freezer"
        up([*settings.options, "--scheduler", scheduler])
    except Exception as error:
        is_scheduler = isinstance(error, MaxwellError) and error.code.startswith(_SCHEDULER_ERRORS)
        path = layout.scheduler_failure if may_fall_back and is_scheduler else layout.daemon_failure
        with suppress(OSError):
            write_record(path, Failure.from_exception(error))
        raise


def install_token(state: Path, token: str) -> None:
    """Stores the configured API token, or revokes one that was removed from the configuration.

    The daemon generates a token if there is none. The marker is created before a configured token
    and deleted after it, so a power cut cannot leave a removed token valid.

    Raises:
        NodeError: MX2224 if the state directory cannot be written.
    """
    path, marker = state / TOKEN_FILE, state / CONFIGURED_TOKEN_MARKER
    try:
        if token:
            marker.touch(0o600)
            sync_path(state)
            data = f"{token}\n".encode()
            if not path.is_file() or path.read_bytes() != data:
                put_file(path, data, secret=True)
        elif marker.exists():
            path.unlink(missing_ok=True)
            sync_path(state)
            marker.unlink()
    except OSError as error:
        message = f"failed to store the API token in {state}: {error.strerror}"
        raise NodeError(message, code="MX2224") from error
