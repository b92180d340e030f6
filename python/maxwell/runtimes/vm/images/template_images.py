"""Stores, names and deletes the templates and snapshots that E2B clients make. Thread-safe.

Besides its tags, such an image has the ID of each recent build as a tag. It is deleted once it has
no other tag and no VM needs it.
"""

from __future__ import annotations

import threading
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from typing import TYPE_CHECKING, Final

from maxwell.errors import VmError
from maxwell.runtimes.vm.images.cache import room_for_image, trim_cache
from maxwell.runtimes.vm.images.delta import read_delta
from maxwell.runtimes.vm.images.layer_cache import LayerCache, cache_directory
from maxwell.runtimes.vm.images.layering import ACTION, apply_layers
from maxwell.runtimes.vm.images.names import BUILD_ID
from maxwell.runtimes.vm.images.origins import forget_name, note_use
from maxwell.runtimes.vm.images.removal import remove_untagged
from maxwell.runtimes.vm.images.staging import (
    locked,
    no_progress,
    staging_directory,
    translate_os_errors,
)
from maxwell.runtimes.vm.images.store import add_image, held, link_names, list_images, name_link
from maxwell.runtimes.vm.storage import vm_directory
from maxwell.units import format_bytes
from maxwell.util.file_trees.archive.directory_walk import remove_tree
from maxwell.util.file_trees.directory_quota import Usage
from maxwell.util.file_trees.tenant_space import tenant_limit

if TYPE_CHECKING:
    from collections.abc import Collection, Generator, Sequence
    from pathlib import Path

    from maxwell.runtimes.vm.images.image_file import Metadata
    from maxwell.runtimes.vm.images.layer_cache import Layer
    from maxwell.runtimes.vm.images.origins import Origin
    from maxwell.runtimes.vm.images.store import Image
    from maxwell.runtimes.vm.spec import Progress

IMAGE_BYTES_MAX: Final = 16 << 30
_BUILD_IDS_MAX: Final = 16
_LOCK: Final = "template-images"
_REMOVALS: Final = threading.Semaphore(2)


def tags_of(image: Image, repository: str) -> list[str]:
    """Returns an image's tags in a repository, without the IDs of builds."""
    pairs = (name.rpartition(":") for name in image.names)
    return [tag for name, _, tag in pairs if name == repository and not BUILD_ID.fullmatch(tag)]


def build_names(image: Image) -> list[str]:
    """Returns an image's names that have the ID of a build as their tag, newest first."""
    times: dict[str, int] = {}
    for name in image.names:
        if BUILD_ID.fullmatch(name.rpartition(":")[2]):
            with suppress(FileNotFoundError):
                times[name] = name_link(name).lstat().st_mtime_ns
    return sorted(times, key=times.__getitem__, reverse=True)


def remove_tenant_images(grant_ids: Collection[str]) -> None:
    """Deletes the images and cached steps of grants that have ended."""
    if owners := {grant_id for grant_id in grant_ids if cache_directory(grant_id).exists()}:
        with suppress(OSError, VmError):  # `maxwell image rm` can delete what remains.
            remove_names([x for i in list_images() if i.grant_id in owners for x in i.names])
            for grant_id in owners:
                remove_tree(cache_directory(grant_id))


def remove_names(names: Collection[str]) -> None:
    """Removes any given names, and then old build IDs and the images that nothing needs."""
    with translate_os_errors("remove a template"), locked(_LOCK):
        with locked("images"):
            for name in names:
                name_link(name).unlink(missing_ok=True)
                forget_name(name)
            for image in list_images():
                builds = build_names(image) if image.template else []
                # Keep the newest build IDs, but none if they are the image's only names.
                for name in builds[_BUILD_IDS_MAX if len(builds) < len(image.names) else 0 :]:
                    name_link(name).unlink()
        remove_untagged(only_templates=True)


def add_names(image: Image, names: Sequence[str]) -> None:
    """Gives an image more names, which other images lose."""
    with translate_os_errors("name the image"), staging_directory() as staging, locked("images"):
        if not image.path.exists():
            raise VmError(f"the image {image.label} has just been deleted", code="MX2102")
        link_names(image.path, names, staging)
        note_use(image.path)
    remove_names(())


class TemplateImages:
    """The images and cached steps of the operator, or of a root grant with a limit on their size.

    Attributes:
        cache: the owner's cached steps.
    """

    def __init__(
        self,
        grant_id: str,
        tenant_bytes_max: int,
        origin: Origin | None = None,
        progress: Progress = no_progress,
    ) -> None:
        """With an `origin`, new images are cached ones, and `progress` reports a wait for room."""
        self._origin, self._progress = origin, progress
        self._grant_id, self._bytes_max = grant_id, tenant_bytes_max
        self.cache: Final = LayerCache(grant_id, tenant_bytes_max // 4 if grant_id else None)

    def list(self) -> list[Image]:
        return [x for x in list_images() if x.template and x.grant_id == self._grant_id]

    def room_bytes(self) -> int:
        """Returns the largest size that a new image may have."""
        self.cache.create()  # The directory also marks a grant that has files to delete.
        if not self._grant_id:
            return IMAGE_BYTES_MAX
        used = self.cache.size_bytes() + sum(image.whole_bytes for image in self.list())
        limit = tenant_limit(vm_directory(), Usage(0, used), Usage(0, self._bytes_max))
        return max(0, min(IMAGE_BYTES_MAX, limit.size_bytes - used))

    def too_large(self, room_bytes: int) -> VmError:
        message = f"the image would be larger than {format_bytes(room_bytes)}"
        if room_bytes == IMAGE_BYTES_MAX:
            return VmError(f"{message}, which is the limit", code="MX2104")
        return VmError(
            f"{message}, which is all the disk space that this grant has left",
            code="MX2104",
            hint="delete templates or snapshots, or ask the node's owner to raise `maxwell up "
            "--tenant-disk-max`",
        )

    def add(
        self, base: Image, layers: Sequence[Layer], metadata: Metadata, names: Sequence[str]
    ) -> tuple[Image, ExitStack]:
        """Stores `base` with layers on top. It is not deleted until the returned stack is closed.

        Raises:
            VmError: MX2104 if it is too large, or cannot be made.
        """
        with translate_os_errors(ACTION), _staging_with_late_removal() as staging:
            remove_names(())
            room_bytes = self.room_bytes()
            if base.whole_bytes + sum(layer.disk_bytes for layer in layers) > room_bytes:
                raise self.too_large(room_bytes)
            path = apply_layers(base.path, [layer.path for layer in layers], metadata, staging)
            whole_bytes = delta.whole_bytes if (delta := read_delta(path)) else path.stat().st_size
            room = room_for_image(path.stat().st_size, self._progress, is_build=True)
            with room if self._origin else nullcontext(), locked(_LOCK):
                if whole_bytes > (room_bytes := self.room_bytes()):
                    raise self.too_large(room_bytes)
                image = add_image(path, names=names, origin=self._origin)
                hold = held(image)
        remove_names(())
        trim_cache()
        return image, hold


@contextmanager
def _staging_with_late_removal() -> Generator[Path]:
    """Removes the directory in the background, since that can take longer than making an image."""
    stack = ExitStack()

    def remove() -> None:
        try:
            with suppress(OSError):  # The next staging directory removes what remains.
                stack.close()
        finally:
            _REMOVALS.release()

    path = stack.enter_context(staging_directory())
    try:
        yield path
    finally:
        _REMOVALS.acquire()
        try:
            threading.Thread(target=remove, daemon=True).start()
        except RuntimeError:  # At the process limit.
            remove()
