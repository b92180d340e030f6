"""Keeps images within `--image-cache-max`, by evicting cached files or by waiting.

All state is in files and their locks, so processes can share the store, and any may be killed.

Each operation takes a new `Survey`, which divides the store into *fixed* images and evictable
*entries*. With a limit of 10 GB, 4 GB of fixed images and a new image of 5 GB, the *room* for
entries is 1 GB, and they are evicted, least recently used first, until the rest fit. If the room
is negative, all are evicted, and the new image waits if a fixed one will become evictable.
"""

from __future__ import annotations

import logging
import time
from contextlib import contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.runtimes.vm.images.cache_limit import limit_bytes
from maxwell.runtimes.vm.images.origins import cache_mark
from maxwell.runtimes.vm.images.removal import evict_image
from maxwell.runtimes.vm.images.staging import Notice, locked, translate_os_errors
from maxwell.runtimes.vm.images.store import list_images
from maxwell.runtimes.vm.images.usage import is_claimed, pinned_checkpoints
from maxwell.runtimes.vm.storage import vm_directory
from maxwell.units import format_bytes
from maxwell.util.file_locks import is_locked
from maxwell.util.file_trees.archive.directory_walk import remove_tree

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterable, Iterator
    from pathlib import Path

    from maxwell.runtimes.vm.images.store import Image
    from maxwell.runtimes.vm.spec import Progress

POLL_S: Final = 1
_LOCK: Final = "image-cache"
_log = logging.getLogger(__name__)
_logged: set[str] = set()
START_S: Final = 10
"""An image counts as in use for this long after a lookup, so that its VM can take hold of it."""


class Entry(NamedTuple):
    """An image, boot snapshot, cached step or downloaded layer that can be evicted."""

    used_s: float
    size_bytes: int
    evict: Callable[[], None]
    is_wanted: bool = False
    """Whether it is the boot snapshot of an image in use, which goes last."""


class Survey:
    """The state of the store, valid while the caller holds the lock `images`.

    Attributes:
        entries: in the order of eviction.
        fixed_bytes: the size of everything else.
        kept_bytes: the part of that which is never evicted.
        building_bytes: the size of the cached images on which templates are being built.
    """

    def __init__(self) -> None:
        # An image is fixed, with its bases, if it is in use, `kept` (not a cached one), `pinned`
        # by a suspended VM, or `stalled` (held by a client that only waits for a build).
        self._images = {image.digest: image for image in list_images()}
        images = self._images.values()
        cached = [image for image in images if image.is_cached]
        used_s = {image.digest: cache_mark(image.path).stat().st_mtime for image in cached}
        self._in_use = {x.digest for x in images if _is_in_use(x, used_s.get(x.digest, 0))}
        kept = self._with_bases(x.digest for x in images if not x.is_cached)
        pinned = {x.digest for x in cached if pinned_checkpoints(x.path)}
        stalled = {x.digest for x in cached if is_claimed(x.path, "stalled")}
        self._building = self._with_bases(x.digest for x in cached if is_claimed(x.path, "build"))
        self._staying = kept | self._with_bases((pinned - self._in_use) | stalled)
        """The images that waiting will not make evictable."""
        fixed = self._staying | self._with_bases(self._in_use)

        for image in cached:  # A base counts as used whenever an image on top of it is.
            for digest in self._with_bases([image.digest]):
                used_s[digest] = max(used_s.get(digest, 0), used_s[image.digest])
        # `entries` keeps this order among equal times, so an image is evicted before its base.
        cached.sort(key=lambda image: -len(self._with_bases([image.digest])))
        entries = [*_layers(), *self._snapshots(used_s)]
        entries += (
            Entry(used_s[image.digest], image.size_bytes, partial(evict_image, image))
            for image in cached
            if image.digest not in fixed
        )
        self.entries: Final = sorted(entries, key=lambda entry: (entry.is_wanted, entry.used_s))
        record_bytes = _directory_bytes(vm_directory() / "origins")
        self.fixed_bytes: Final = self._bytes_of(fixed) + record_bytes
        self.kept_bytes: Final = self._bytes_of(kept) + record_bytes
        self.building_bytes: Final = self._bytes_of(self._building - kept)

    def expects_room(self, *, is_build: bool) -> bool:
        """Returns whether an image will become evictable while the caller waits.

        A build does not wait for the bases of builds, which may be waiting too.
        """
        leaving = self._in_use - self._staying
        return bool(leaving - self._building if is_build else leaving)

    def _with_bases(self, digests: Iterable[str]) -> set[str]:
        found, pending = set[str](), list(digests)
        while pending:
            if (digest := pending.pop()) in self._images and digest not in found:
                found.add(digest)
                pending.append(self._images[digest].base)
        return found

    def _bytes_of(self, digests: Iterable[str]) -> int:
        return sum(self._images[digest].size_bytes for digest in digests)

    def _snapshots(self, image_used_s: dict[str, float]) -> Iterator[Entry]:
        """Yields the boot snapshots, none later than its image. Without one, a VM boots."""
        wanted = self._with_bases(self._in_use)
        for path in (vm_directory() / "templates").glob("[!.]*/"):
            digest = f"sha256:{path.name.partition('-')[0]}"
            with suppress(FileNotFoundError):
                used_s = path.stat().st_mtime
                used_s = min(used_s, image_used_s.get(digest, used_s))
                evict = partial(remove_tree, path)
                yield Entry(used_s, _directory_bytes(path), evict, digest in wanted)


def _is_in_use(image: Image, used_s: float) -> bool:
    return abs(time.time() - used_s) < START_S or is_locked(image.path)


def _layers() -> Iterator[Entry]:
    """Yields the cached steps and downloaded layers. Their users have links of their own."""
    for path in (vm_directory() / "layers").glob("*/*"):
        with suppress(FileNotFoundError):
            status = path.stat()
            yield Entry(status.st_mtime, status.st_size, partial(_evict_layer, path))


def _evict_layer(path: Path) -> None:
    with locked("layers"):
        path.unlink(missing_ok=True)


def _directory_bytes(directory: Path) -> int:
    """Counts blocks, because a snapshot's memory may be sparse."""
    return sum(path.stat().st_blocks * 512 for path in directory.glob("*"))


@contextmanager
def room_for_image(size_bytes: int, progress: Progress, *, is_build: bool) -> Generator[None]:
    """Waits until an image fits, and keeps the room while the caller stores and holds it.

    If waiting cannot help, the image exceeds the limit, with a warning. `progress` is called at
    every poll, and may raise an error to end the wait.
    """
    while True:
        with locked(_LOCK):
            with locked("images"):
                survey = Survey()
                room_bytes = _room_bytes(survey) - size_bytes
                _evict(survey, room_bytes)
            # Pulls must not take all the room that unfinished builds need for their results.
            fits = room_bytes >= (0 if is_build else survey.building_bytes)
            limit = f"--image-cache-max ({format_bytes(limit_bytes())})"
            if fits or not survey.expects_room(is_build=is_build):
                if room_bytes < 0:
                    text = f"images exceed {limit}, because none can be evicted; raise the limit"
                    progress(Notice(_log_once(text), text))
                yield
                return
        cause = f"running tasks, whose images fill {limit}"
        progress(Notice(_log_once(f"waiting for {cause}"), f"its image has to wait for {cause}"))
        time.sleep(POLL_S)


def make_room_for_snapshot(size_bytes: int) -> bool:
    """Evicts files so that a boot snapshot fits. If it cannot fit, evicts none."""
    with locked(_LOCK), locked("images"):
        survey = Survey()
        room_bytes = _room_bytes(survey) - size_bytes
        if room_bytes < sum(entry.size_bytes for entry in survey.entries if entry.is_wanted):
            return False
        _evict(survey, room_bytes)
        return True


def trim_cache() -> None:
    """Evicts files until the store is within the limit, or none is left that can go."""
    with translate_os_errors("evict images"), locked(_LOCK), locked("images"):
        survey = Survey()
        _evict(survey, _room_bytes(survey))


def _room_bytes(survey: Survey) -> int:
    """Returns the space for evictable files, which may be negative."""
    limit = limit_bytes()
    if survey.kept_bytes >= limit:  # Otherwise such a store would run one task at a time.
        _log_once(
            f"the images that are never evicted exceed --image-cache-max ({format_bytes(limit)}), "
            "so it limits only the cached ones; raise it, or run `maxwell image rm`"
        )
        limit += survey.kept_bytes
    return limit - survey.fixed_bytes


def _evict(survey: Survey, room_bytes: int) -> None:
    excess_bytes = sum(entry.size_bytes for entry in survey.entries) - room_bytes
    for entry in survey.entries:
        if excess_bytes <= 0:
            return
        entry.evict()
        excess_bytes -= entry.size_bytes


def _log_once(text: str) -> str:
    if text not in _logged:
        _logged.add(text)
        _log.warning("%s", text)
    return text
