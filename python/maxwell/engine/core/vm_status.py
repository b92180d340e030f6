"""The state of a VM that the engine shares with the daemon and with status displays."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Literal

import msgspec

if TYPE_CHECKING:
    from maxwell.runtimes.vm.kept_disks import LiveDisk  # noqa: TC004 - `VmStatus` is never decoded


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
