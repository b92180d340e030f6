"""The state of a VM that the engine shares with the daemon and with status displays."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Literal

import msgspec

from maxwell.engine.core.process_state import ExitStatus
from maxwell.records.run_metrics import ProcessRecord

if TYPE_CHECKING:
    from maxwell.vm.kept_disks import LiveDisk  # noqa: TC004 - `VmStatus` is never decoded


class VmStatus(msgspec.Struct, kw_only=True):
    """The monitor and the checkpoint of one VM. The VM driver updates it."""

    backend: str
    """Describes the virtual machine monitor."""
    is_emulated: bool
    image: str
    state: Literal["", "running", "suspended", "held"] = ""
    """Empty until the guest runs. A `suspended` VM waits on disk for funds or for its user, and a
    `held` one for its release."""
    is_broke: bool = False
    """Whether the VM is on disk, or on its way there, because it has run out of funds."""
    checkpoint: Path | None = None
    """The checkpoint that is being written, or that the VM will resume from."""
    checkpoint_bytes: int = 0
    starts_dormant: bool = False
    """Whether the VM is already paused when its runner starts, and so is not restored yet."""
    is_preserved: bool = False
    """Whether the process ended so that the daemon's next boot can continue it."""
    gateway_key: str = ""
    """The model gateway key in a restored guest's environment."""
    gateway_port: int = 0
    """The model gateway port in a restored guest's environment."""
    disk: LiveDisk | None = None
    """A sandbox's disk directory, which outlasts the process."""

    @property
    def is_on_disk(self) -> bool:
        return self.state in {"suspended", "held"}


class Continuation(msgspec.Struct, frozen=True, kw_only=True):
    """The state that a VM carries over a restart of the daemon, or a job to its judge. Stored."""

    usage: ProcessRecord
    """The usage and charges in all earlier boots."""
    balance_credits: int
    backend: str = ""
    is_emulated: bool = False
    checkpoint: str = ""
    """The name of the checkpoint's directory; empty if the VM had not started."""
    checkpoint_bytes: int = 0
    is_paused: bool = False
    judged_exit: ExitStatus | None = None
    """How the job's command ended, if its judge is what continues."""
