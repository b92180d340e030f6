"""Stores a daemon's assumed core power, so that upgrades do not change what its budgets buy."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.energy.core_power import CorePower, processor_core_power
from maxwell.energy.host_paths import HostPaths
from maxwell.energy.model import CORE_POWER_MW_DEFAULT, POWER_MW_MAX
from maxwell.errors import ConfigError
from maxwell.util.user_file_io import put_file

if TYPE_CHECKING:
    from pathlib import Path

LEGACY_CORE_POWER: Final = CorePower.estimate(
    CORE_POWER_MW_DEFAULT, "earlier default; see `maxwell calibrate`"
)
"""The power of nodes that were created before the processor table existed."""


def load_core_power(path: Path, *, is_new_node: bool) -> CorePower:
    """Returns a node's core power. A new node stores the estimate for this processor.

    Raises:
        ConfigError: MX1000 if the file is invalid or cannot be accessed.
    """
    try:
        power = msgspec.json.decode(path.read_bytes(), type=CorePower)
    except FileNotFoundError:
        return store_core_power(path) if is_new_node else LEGACY_CORE_POWER
    except (OSError, ValueError, msgspec.DecodeError) as error:
        raise _invalid(path, str(error)) from error
    if not 0 < power.power_mw <= POWER_MW_MAX:
        raise _invalid(path, f"out of range: {power}")
    # Only the power affects charges. Earlier releases stored too narrow an interval.
    return CorePower.estimate(power.power_mw, power.origin)


def store_core_power(path: Path) -> CorePower:
    """Stores and returns the estimate for this processor.

    Raises:
        ConfigError: MX1000 if the file cannot be written.
    """
    power = processor_core_power(HostPaths())
    try:
        put_file(path, msgspec.json.encode(power), mode=0o600, sync=True)
        # After `sudo maxwell calibrate`, the node's user must still be able to read the file.
        directory = path.parent.stat()
        with suppress(PermissionError):
            os.chown(path, directory.st_uid, directory.st_gid, follow_symlinks=False)
    except OSError as error:
        raise ConfigError(
            f"failed to write {path}: {error.strerror}",
            hint="check the directory's permissions and free space",
        ) from error
    return power


def _invalid(path: Path, reason: str) -> ConfigError:
    return ConfigError(
        f"failed to read the node's core power from {path}: {reason}",
        hint=f"run `maxwell calibrate --state {path.parent}` to replace the file",
    )
