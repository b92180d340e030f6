"""Records which images are in use, so that neither removal nor eviction breaks a VM."""

from __future__ import annotations

import fcntl
import hashlib
import os
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Literal

from maxwell.util.file_locks import is_locked

if TYPE_CHECKING:
    from collections.abc import Generator

Claim = Literal["build", "stalled"]
"""An image is the base of a build, or is held by a client that only waits for a build."""


def hold_image(image: str | Path) -> int:
    """Marks an image file as used by a running VM until the returned descriptor is closed."""
    descriptor = os.open(image, os.O_RDONLY)
    fcntl.flock(descriptor, fcntl.LOCK_SH)
    return descriptor


@contextmanager
def claimed(image: Path, claim: Claim) -> Generator[None]:
    """Tells those who wait for room why an image is held, so that they avoid a deadlock."""
    with image.with_suffix(f".{claim}").open("a+b") as file:
        fcntl.flock(file, fcntl.LOCK_SH)
        yield


def is_claimed(image: Path, claim: Claim) -> bool:
    path = image.with_suffix(f".{claim}")
    return path.exists() and is_locked(path)


def pin_image(image: str | Path, checkpoint: str | Path) -> None:
    """Marks an image file as needed for as long as a checkpoint directory exists.

    Call it again after moving the checkpoint. Errors are ignored: a pin is only a safeguard.
    """
    directory = pin_directory(Path(image))
    target = os.path.abspath(checkpoint)
    with suppress(OSError):
        directory.mkdir(exist_ok=True)
        pinned_checkpoints(Path(image))  # Deletes stale pins.
        (directory / hashlib.sha256(os.fsencode(target)).hexdigest()[:32]).symlink_to(target)


def pinned_checkpoints(image: Path) -> list[Path]:
    """Returns the checkpoints that need an image, and deletes the pins of those that are gone."""
    checkpoints: list[Path] = []
    with suppress(FileNotFoundError):
        for pin in pin_directory(image).iterdir():
            with suppress(OSError):
                if pin.exists():
                    checkpoints.append(pin.readlink())
                else:
                    pin.unlink()
    return sorted(checkpoints)


def pin_directory(image: Path) -> Path:
    return image.with_suffix(".pins")
