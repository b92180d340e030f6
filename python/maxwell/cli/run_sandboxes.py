"""The settings of `maxwell run --sandboxes`, which a resumed run gets again."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import msgspec

from maxwell.cli.options.job import check_values
from maxwell.config.job_rules import is_enabled

if TYPE_CHECKING:
    from pathlib import Path

SANDBOXES_FILE: Final = "sandboxes.json"
"""It is in the node's sealed state, because jobs can write to the run directory."""


class RunSandboxes(msgspec.Struct, frozen=True):
    """The E2B endpoint of a run's private node."""

    hosts: tuple[str, ...] = ()
    """The hosts that sandboxes and builds may connect to."""

    def node_options(self) -> list[str]:
        """Returns the options of `maxwell up`."""
        return ["--e2b=0", *(f"--tenant-host={host}" for host in self.hosts)]


def take_sandbox_options(options: dict[str, Any]) -> RunSandboxes | None:
    """Removes the endpoint's options from a job's. A confined job also keeps its hosts."""
    if not options.pop("sandboxes"):
        return None
    hosts: tuple[str, ...] = options["allow_hosts"]
    check_values({"allow_hosts": list(hosts)})
    if not is_enabled(options, "confine"):
        options["allow_hosts"] = ()
    return RunSandboxes(hosts)


def read_sandboxes(state: Path) -> RunSandboxes | None:
    """Returns the settings in a node's state, or None for a run without `--sandboxes`."""
    try:
        return msgspec.json.decode((state / SANDBOXES_FILE).read_bytes(), type=RunSandboxes)
    except FileNotFoundError:
        return None
