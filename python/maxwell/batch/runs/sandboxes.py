"""Describes the settings of `maxwell run --sandboxes`, and reports the disks that a run keeps."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Any, Final

import msgspec

from maxwell.config.job_rules import check_values, is_enabled

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

_LISTED_DISKS_MAX: Final = 10


class RunSandboxes(msgspec.Struct, frozen=True):
    """The E2B endpoint of a run's private node."""

    hosts: tuple[str, ...] = ()
    """The hosts that sandboxes and builds may connect to."""

    @classmethod
    def take(cls, options: dict[str, Any], *, is_command: bool) -> RunSandboxes:
        """Removes the hosts from a job's options. A confined job also keeps them."""
        hosts: tuple[str, ...] = options.get("allow_hosts", ())
        check_values({"allow_hosts": list(hosts)})
        if is_command and not is_enabled(options, "confine"):
            options["allow_hosts"] = ()
        return cls(hosts)

    def prepare(self, progress: Callable[[str], None]) -> None:
        """Fetches the guest kernel; raises `MaxwellError` if no sandbox could start."""
        from maxwell.runtimes.command.confine.network import NetworkPolicy
        from maxwell.runtimes.command.confine.probe import checked_bubblewrap
        from maxwell.runtimes.vm.images.boot_files import boot_files
        from maxwell.runtimes.vm.images.tools import require_x86_64
        from maxwell.runtimes.vm.monitors.selection import select_backend

        require_x86_64("--sandboxes, which starts VMs,", "use an x86-64 machine")
        if self.hosts:
            NetworkPolicy(self.hosts, os.environ)  # Rejects the hosts of model providers.
        checked_bubblewrap()
        select_backend(emulate=False, progress=progress)
        boot_files(progress)


def warn_of_kept_disks(jobs: Collection[str], warn: Callable[[str], None]) -> None:
    """Says how to get the files of those of a stopped node's jobs that are sandboxes."""
    from maxwell.runtimes.vm.kept_disks import RETENTION_DAYS, kept_disks

    owners = (disk.owner for disk in kept_disks())
    names = [owner.job for owner in owners if owner.job in jobs and not owner.directory]
    for name in names[:_LISTED_DISKS_MAX]:
        warn(
            f"sandbox {name} ended with the run; its files are kept for {RETENTION_DAYS} days, "
            f"and `maxwell recover {name} --to DIR` copies them out"
        )
    if unlisted := names[_LISTED_DISKS_MAX:]:
        warn(f"`maxwell recover` lists the disks of {len(unlisted):,} more")
