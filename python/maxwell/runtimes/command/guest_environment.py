"""The environment variables through which a command finds the guest API."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Mapping

API_VARIABLE: Final = "MAXWELL_GUEST_API"
"""Holds the path of the HTTP API's socket."""
REPORT_VARIABLE: Final = "MAXWELL_GUEST"
"""Holds the path of the datagram socket for results, if the command has rewards."""
PACKAGE_DIRECTORY: Final = os.path.abspath(os.path.join(__file__, "../../.."))
MODULE_SUBDIRECTORY: Final = "client/guest"
"""The directory of `maxwell_guest.py`. It holds no other module, so it shadows nothing."""
AGENT_PROGRAM: Final = os.path.join(PACKAGE_DIRECTORY, "runtimes/vm/bin/maxwell-vm-agent")
"""A VM's init process, every sandbox's exec server, and `maxwell guest`."""


def guest_variables(
    socket_path: str, environ: Mapping[str, str], package: str = PACKAGE_DIRECTORY
) -> dict[str, str]:
    """Returns the variables to add to `environ`. The command's own `PYTHONPATH` entries stay first.

    Args:
        socket_path: the API's socket, as the command sees it.
        environ: the command's environment.
        package: the directory of the `maxwell` package, as the command sees it.
    """
    inherited = environ.get("PYTHONPATH")
    entries = inherited.split(":") if inherited else []
    # A job that another job submitted may inherit the entry, possibly from another machine.
    entries = [entry for entry in entries if not entry.endswith(f"/maxwell/{MODULE_SUBDIRECTORY}")]
    search_path = ":".join((*entries, f"{package}/{MODULE_SUBDIRECTORY}"))
    return {API_VARIABLE: socket_path, "PYTHONPATH": search_path}
