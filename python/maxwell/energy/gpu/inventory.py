"""The host's GPUs, and the reasons why some or all of them cannot be used."""

from __future__ import annotations

import functools
import importlib.util
import os
from contextlib import suppress
from pathlib import Path
from typing import Final, Literal

import msgspec

from maxwell.util.install_hints import extra_command

LIBRARY: Final = "libnvidia-ml.so.1"
_SYSTEM_DIRECTORIES: Final = ("/usr/lib", "/usr/lib64", f"/usr/lib/{os.uname().machine}-linux-gnu")
_OTHER_VENDORS: Final = {"0x1002": "AMD", "0x8086": "Intel"}

Unusable = Literal["mig", "mps", "lost", "hung", "unsupported"]
Absence = Literal["no_library", "no_extra", "driver", "hung", "no_cards", "hidden"]

PROBLEMS: Final = {
    "mig": "is in MIG mode, and NVML reports no energy for a MIG instance",
    "mps": "is shared through MPS, which hides the processes that use it",
    "lost": "is lost: the driver cannot reach it",
    "hung": "does not respond: a call to the driver hung",
    "unsupported": "reports neither energy nor power",
    "reset": "had its energy counter reset",
}


class Card(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """One GPU. `uuid` is empty only if the card is unusable and has never responded."""

    index: int
    uuid: str = ""
    name: str = "NVIDIA GPU"
    minor: int | None = None
    """The N of /dev/nvidiaN."""
    power_limit_mw: int = 1_000_000
    """The enforced limit. The default is assumed for a card that reports none."""
    unusable: Unusable | None = None

    @property
    def problem(self) -> str | None:
        """A message that explains `unusable`."""
        return self.unusable and f"GPU {self.index} ({self.name}) {PROBLEMS[self.unusable]}"


class Inventory(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """A list of GPUs. If it is empty, `absence` and `message` give the reason."""

    cards: tuple[Card, ...] = ()
    driver_version: str = ""
    absence: Absence | None = None
    message: str = ""

    @property
    def usable(self) -> tuple[Card, ...]:
        return tuple(card for card in self.cards if card.unusable is None)

    @property
    def problems(self) -> tuple[str, ...]:
        """Messages that explain missing and unusable cards."""
        return tuple(filter(None, (self.message, *(card.problem for card in self.cards))))

    def card(self, uuid: str) -> Card | None:
        return next((card for card in self.cards if card.uuid == uuid), None)

    def restricted_to(self, visible: str | None) -> Inventory:
        """Applies a value of CUDA_VISIBLE_DEVICES. As in CUDA, an invalid entry ends the list.

        Indices follow NVML's order, which `nvidia-smi` shows.
        """
        if visible is None or not self.cards:
            return self
        chosen: list[Card] = []
        for entry in map(str.strip, visible.split(",")):
            matches = [
                card
                for card in self.cards
                if entry == str(card.index)
                or (entry.startswith("GPU-") and card.uuid.lower().startswith(entry.lower()))
            ]
            if len(matches) != 1 or matches[0] in chosen:
                break
            chosen += matches
        if chosen:
            return msgspec.structs.replace(self, cards=tuple(chosen))
        message = f"CUDA_VISIBLE_DEVICES={visible!r} allows none of this host's GPUs"
        if "MIG-" in visible:
            message += "; MIG instances are not supported"
        return Inventory(driver_version=self.driver_version, absence="hidden", message=message)


def missing_requirement(sysfs: Path = Path("/sys")) -> Inventory | None:
    """Returns an empty inventory if the library or the binding is missing. Loads neither."""
    if not _library_installed():
        message = f"the NVIDIA driver is not installed ({LIBRARY} was not found)"
        if vendors := other_vendors(sysfs):
            message += f"; {' and '.join(vendors)} GPUs are not supported"
        return Inventory(absence="no_library", message=message)
    if importlib.util.find_spec("pynvml") is None:
        message = f"GPUs need the `gpu` extra (nvidia-ml-py); run: {_install_command()}"
        return Inventory(absence="no_extra", message=message)
    return None


def other_vendors(sysfs: Path = Path("/sys")) -> list[str]:
    """Returns the vendors of the host's GPUs, other than NVIDIA."""
    found: set[str] = set()
    for path in sysfs.glob("class/drm/*/device/vendor"):
        with suppress(OSError, ValueError, KeyError):
            found.add(_OTHER_VENDORS[path.read_text("ascii").strip()])
    return sorted(found)


@functools.cache
def _install_command() -> str:
    return extra_command("gpu")


def _library_installed() -> bool:
    # Loading the library would run driver code here, and `find_library` starts processes.
    directories = [*_SYSTEM_DIRECTORIES]
    if search_path := os.environ.get("LD_LIBRARY_PATH"):
        directories += search_path.replace(";", ":").split(":")
    if any(os.path.exists(os.path.join(directory, LIBRARY)) for directory in directories):
        return True
    try:
        return LIBRARY.encode() in Path("/etc/ld.so.cache").read_bytes()
    except OSError:
        return False
