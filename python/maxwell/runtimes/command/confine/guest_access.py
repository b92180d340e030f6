"""Makes the guest API, its Python module and `maxwell guest` available in a sandbox."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Final

from maxwell.runtimes.command.guest_environment import (
    API_VARIABLE,
    PACKAGE_DIRECTORY,
    guest_variables,
)

if TYPE_CHECKING:
    from collections.abc import Mapping

    from maxwell.runtimes.command.confine.mounts import MountPlan

_ROOT: Final = Path("/run/maxwell")
_LIBRARY: Final = _ROOT / "lib"
_BIN: Final = _ROOT / "bin"
LAUNCHER: Final = _BIN / "maxwell"
"""The `maxwell` on PATH. It uses Maxwell's own interpreter, whatever the command uses."""
LAUNCHER_SOURCE: Final = Path(__file__).with_name("bin") / "maxwell"


def expose_guest_api(
    mounts: MountPlan, sockets: Mapping[str, str], python: Path, variables: Mapping[str, str]
) -> dict[str, str]:
    """Mounts the sockets and clients read-only, and returns the variables that locate them.

    Args:
        mounts: the sandbox's file system.
        sockets: the host path of each socket, by environment variable.
        python: Maxwell's interpreter, which must be visible in the sandbox.
        variables: the command's other variables in the sandbox.
    """
    mounts.mount(Path(PACKAGE_DIRECTORY), _LIBRARY / "maxwell")
    mounts.mount_executable(LAUNCHER_SOURCE, LAUNCHER)
    mounts.link(_ROOT / "python", python)
    paths = {name: _ROOT / f"{name.lower()}.sock" for name in sockets}
    for name, path in paths.items():
        mounts.mount(Path(sockets[name]), path)
    found = {name: str(path) for name, path in paths.items()}
    found |= guest_variables(found.get(API_VARIABLE, ""), variables, str(_LIBRARY / "maxwell"))
    return found | {"PATH": f"{_BIN}:{variables['PATH']}"}
