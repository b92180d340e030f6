"""Pulls images from registries, with retries, and keeps their layers for later imports."""

from __future__ import annotations

import os
import re
import time
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.errors import VmError
from maxwell.runtimes.vm.images.download import (
    RateLimitError,
    TemporaryError,
    describe_rate_limit,
    describe_trouble,
    download,
    registry_of,
)
from maxwell.runtimes.vm.images.staging import locked, subdirectory, taking_turn
from maxwell.runtimes.vm.storage import file_digest
from maxwell.util.file_trees.archive.directory_walk import remove_tree

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.runtimes.vm.images.staging import Turn
    from maxwell.runtimes.vm.spec import Progress

RETRY_DELAYS_S: Final = (1, 5, 25)
"""The waits after temporary failures. The next failure is final."""
_BACKOFF_S_MAX: Final = 600
_DIGEST: Final = re.compile(r"sha256:([0-9a-f]{64})")


class Descriptor(msgspec.Struct):
    """A reference to a blob of an OCI layout."""

    digest: str


class Index(msgspec.Struct):
    """The `index.json` of an OCI layout with one image."""

    manifests: tuple[Descriptor]


def pull(
    reference: str,
    target: Path,
    *,
    is_verified: bool,
    progress: Progress,
    turn: Turn | None = None,
) -> str:
    """Creates `target` in skopeo's `dir` format, and returns the digest of the image's manifest.

    A rate limit is waited out, and a temporary failure is retried a few times.

    Args:
        progress: is called about every second, and may raise.
        turn: a turn that the caller holds. Others get it during a stall and before a retry. If
            this returns, the caller holds it again.

    Raises:
        VmError: MX2104 if the download fails.
    """
    backoff_s, failures = 15, 0
    digest = None
    while digest is None:
        try:
            digest = _try_pull(reference, target, turn, is_verified=is_verified, progress=progress)
        except RateLimitError as error:
            delay_s = error.delay_s or backoff_s
            backoff_s = min(2 * backoff_s, _BACKOFF_S_MAX)
            _wait(delay_s, describe_rate_limit(reference, delay_s), progress)
        except TemporaryError as error:
            if failures == len(RETRY_DELAYS_S):
                raise VmError(
                    f"cannot import {reference} in {failures + 1} tries: {error}",
                    code="MX2104",
                    hint=f"{registry_of(reference)} or the network to it is failing; try again "
                    "later, which reuses the finished layers",
                ) from None
            delay_s = RETRY_DELAYS_S[failures]
            failures += 1
            if turn is not None:
                turn.give_up()
            step = f"waiting {delay_s} s to pull {reference} again after a temporary failure"
            _wait(delay_s, describe_trouble(reference, step), progress)
        if turn is not None:
            turn.take()
    return digest


def _try_pull(
    reference: str, target: Path, turn: Turn | None, *, is_verified: bool, progress: Progress
) -> str | None:
    """Downloads once. Returns the digest, or None if a cached blob was corrupt."""
    layout = target.with_name("download")
    lock_name = f"downloads-{registry_of(reference)}"
    # Only the manifest reveals the layers that images share, so downloads take turns.
    with taking_turn(lock_name, lambda: progress("waiting for another download")) as download_turn:

        def let_others_pass() -> None:
            download_turn.give_up()
            if turn is not None:
                turn.give_up()

        progress(f"pulling {reference}")
        _offer_blobs(layout)
        try:
            download(
                reference,
                layout,
                is_verified=is_verified,
                progress=progress,
                on_stall=let_others_pass,
            )
            return _export(layout, target)
        finally:
            _keep_blobs(layout)


def _wait(delay_s: int, step: str, progress: Progress) -> None:
    for _ in range(delay_s):
        progress(step)
        time.sleep(1)


def _export(layout: Path, target: Path) -> str | None:
    """Links the image into `target` and returns its digest, or deletes a corrupt cached blob."""
    blobs = layout / "blobs" / "sha256"
    (entry,) = msgspec.json.decode((layout / "index.json").read_bytes(), type=Index).manifests
    manifest = blobs / entry.digest.removeprefix("sha256:")
    names = set(_DIGEST.findall(manifest.read_text(errors="replace")))
    used = [blobs / name for name in names if (blobs / name).exists()]
    for blob in used:
        if file_digest(blob) != f"sha256:{blob.name}":
            blob.unlink()
            with locked("layers"):
                (_cache_directory() / blob.name).unlink(missing_ok=True)
            return None
    target.mkdir()
    manifest.rename(target / "manifest.json")
    for blob in used:
        os.utime(blob)
        os.link(blob, target / blob.name)
    return entry.digest


def _offer_blobs(layout: Path) -> None:
    """Links the cached blobs into a new layout, where their eviction does not affect them."""
    blobs = layout / "blobs" / "sha256"
    blobs.mkdir(parents=True)
    with locked("layers"):
        for blob in _cache_directory().iterdir():
            os.link(blob, blobs / blob.name)


def _keep_blobs(layout: Path) -> None:
    """Caches the blobs that were used or completed since the layout was made, and deletes it."""
    start_ns = (layout / "blobs").stat().st_mtime_ns
    with locked("layers"):
        directory = _cache_directory()
        for blob in (layout / "blobs" / "sha256").iterdir():
            if blob.stat().st_mtime_ns >= start_ns:
                blob.replace(directory / blob.name)
    remove_tree(layout)


def _cache_directory() -> Path:
    subdirectory("layers")
    return subdirectory("layers/downloads")
