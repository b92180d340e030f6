"""Removes images and their names."""

from __future__ import annotations

from typing import get_args

import msgspec

from maxwell.errors import VmError
from maxwell.runtimes.vm.images.names import BUILD_ID, parse_name
from maxwell.runtimes.vm.images.origins import (
    cache_mark,
    find_evicted,
    forget_name,
    forget_origin,
    record_eviction,
)
from maxwell.runtimes.vm.images.staging import (
    locked,
    remove_abandoned_directories,
    translate_os_errors,
)
from maxwell.runtimes.vm.images.store import (
    Image,
    find_image,
    list_images,
    name_link,
    not_found_error,
)
from maxwell.runtimes.vm.images.usage import Claim, pin_directory, pinned_checkpoints
from maxwell.runtimes.vm.storage import vm_directory
from maxwell.util.file_locks import is_locked
from maxwell.util.file_trees.archive.directory_walk import remove_tree


class Removal(msgspec.Struct, frozen=True, kw_only=True):
    """The result of `remove_image`."""

    digest: str
    untagged: tuple[str, ...]
    deleted: bool
    """False if the image is kept because it has other names, or is the base of another."""
    warnings: tuple[str, ...] = ()


def remove_image(reference: str, *, force: bool = False) -> Removal:
    """Removes a name, and deletes the image and its templates unless it has other names.

    Args:
        reference: a name, or a digest or digest prefix, which removes all names.
        force: delete the image even if a VM needs it.

    Raises:
        VmError: MX2102 if the image does not exist, MX2109 if it is in use.
    """
    with translate_os_errors(f"remove the image {reference}"):
        remove_abandoned_directories()
        with locked("images"):
            image = find_image(reference) if reference else None
            if image is None:
                return _forget_evicted(reference)
            name = parse_name(reference)
            tags = (other.rpartition(":")[2] for other in image.names if other != name)
            # The IDs of a template's builds are tags too, but do not keep it.
            is_kept = any(not (image.template and BUILD_ID.fullmatch(tag)) for tag in tags)
            if name is not None and name in image.names and is_kept:
                name_link(name).unlink()
                return Removal(digest=image.digest, untagged=(name,), deleted=False)
            if dependents := [other for other in list_images() if other.base == image.digest]:
                return _untag_base(image, dependents)
            return _delete(image, force=force)


def remove_untagged(*, only_templates: bool = False) -> list[Removal]:
    """Deletes the images that have no name and that no VM or other image uses."""
    with translate_os_errors("remove images"):
        remove_abandoned_directories()
        with locked("images"):
            removals: list[Removal] = []
            while images := [x for x in _unneeded() if x.template or not only_templates]:
                removals += (_delete(image, force=False) for image in images)
            return removals


def _unneeded() -> list[Image]:
    images = list_images()
    bases = {image.base for image in images}
    return [x for x in images if not (x.names or x.digest in bases or _users(x))]


def _untag_base(image: Image, dependents: list[Image]) -> Removal:
    """Removes the names of an image whose file other images need."""
    others = f" and {len(dependents) - 1:,} more" if dependents[1:] else ""
    reason = f"the image {image.label} is the base of {dependents[0].short_digest}{others}"
    if not image.names:
        hint = "remove those images first; `maxwell image ls --json` shows the base of each"
        raise VmError(reason, code="MX2109", hint=hint)
    for name in image.names:
        name_link(name).unlink()
    warnings = (f"{reason}, so its file is kept",)
    return Removal(digest=image.digest, untagged=image.names, deleted=False, warnings=warnings)


def evict_image(image: Image) -> None:
    """Deletes an unused image, but not its origin. The caller holds the lock `images`."""
    record_eviction(image.path, image.names)
    _delete_files(image)
    remove_tree(pin_directory(image.path))


def _forget_evicted(reference: str) -> Removal:
    if (evicted := find_evicted(reference)) is None:
        raise not_found_error(reference)
    names = [name] if (name := parse_name(reference)) else evicted.names()
    for name in names:
        forget_name(name)
    return Removal(digest=f"sha256:{evicted.hex_digest}", untagged=tuple(names), deleted=False)


def _users(image: Image) -> dict[str, str]:
    """Describes the VMs that use an image, and what happens to each if it is deleted."""
    users = {
        f"the suspended VM in {path}": "cannot resume without it"
        for path in pinned_checkpoints(image.path)
    }
    if is_locked(image.path):
        users["a running VM"] = "continues, but can no longer be suspended or moved"
    return users


def _delete(image: Image, *, force: bool) -> Removal:
    users = _users(image)
    if users and not force:
        raise VmError(
            f"the image {image.label} is used by {' and '.join(users)}",
            code="MX2109",
            hint="stop the VMs first (`maxwell ps` lists a node's processes), or use --force",
        )
    _delete_files(image)
    if image.template:  # The recipes of evicted templates may still need a pull's origin.
        forget_origin(image.hex_digest)
    if not users:  # Otherwise the pins apply again if the same image is imported.
        remove_tree(pin_directory(image.path))
    warnings = tuple(f"deleted {image.label}: {user} {effect}" for user, effect in users.items())
    return Removal(digest=image.digest, untagged=image.names, deleted=True, warnings=warnings)


def _delete_files(image: Image) -> None:
    for name in image.names:
        name_link(name).unlink()
    for path in (vm_directory() / "templates").glob(f"{image.hex_digest}-*"):
        remove_tree(path)
    image.path.unlink()
    cache_mark(image.path).unlink(missing_ok=True)
    for claim in get_args(Claim):
        image.path.with_suffix(f".{claim}").unlink(missing_ok=True)
