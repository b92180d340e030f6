"""Pulls images on demand into the cache, and brings back those that were evicted."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from maxwell.vm.images.cache import room_for_image, trim_cache
from maxwell.vm.images.import_source import parse_source
from maxwell.vm.images.importer import staged_pull
from maxwell.vm.images.names import BUILTIN_NAMES, DEFAULT_NAME, parse_digest_prefix, parse_name
from maxwell.vm.images.origins import Origin, find_evicted
from maxwell.vm.images.registry import registry_of
from maxwell.vm.images.staging import taking_turn, translate_os_errors
from maxwell.vm.images.store import (
    add_image,
    find_image,
    held,
    not_found_error,
    resolve_image,
    try_hold,
)

if TYPE_CHECKING:
    from collections.abc import Sequence
    from contextlib import ExitStack

    from maxwell.vm.images.store import Image
    from maxwell.vm.spec import Progress


def obtain_image(reference: str, progress: Progress) -> tuple[Image, ExitStack]:
    """Returns a local image or pulls it. It is not evicted until the returned stack is closed.

    Blocks while there is no room; see `room_for_image`.

    Raises:
        VmError: MX2102 if it is not in a registry, MX2101 or MX2104 if the pull fails.
    """
    name = local_name(reference or DEFAULT_NAME)
    if parse_name(name) in BUILTIN_NAMES:
        resolve_image(name, progress)
    with translate_os_errors(f"pull {reference}"):
        if found := _find_and_hold(name):
            return found
        evicted = find_evicted(name)
        lock_name = f"pull-{registry_of(evicted.origin.source if evicted else name)}"
        # The pulls from a registry take turns, so that few finished images wait for room.
        with taking_turn(lock_name, lambda: progress("waiting for the pull of another image")):
            if found := _find_and_hold(name):
                return found
            evicted = find_evicted(name)
            if evicted and evicted.origin.source:
                return _pull(evicted.origin.source, evicted.names(), progress)
            if evicted or parse_digest_prefix(name):
                raise not_found_error(reference)
            return _pull(reference, [name], progress)


def local_name(reference: str) -> str:
    """Returns the name under which a registry reference is stored."""
    if "@" not in reference:
        return reference
    untagged = re.sub(r":[^/:@]+@", "@", reference)  # The tag may name another local image.
    return next(iter(parse_source(f"docker://{untagged}").names), reference)


def _find_and_hold(name: str) -> tuple[Image, ExitStack] | None:
    image = find_image(name)
    return (image, hold) if image and (hold := try_hold(image)) else None


def _pull(reference: str, names: Sequence[str], progress: Progress) -> tuple[Image, ExitStack]:
    repository = re.sub(r":[^/:]+$", "", reference.partition("@")[0])
    try:
        with (
            staged_pull(reference, progress) as (path, registry_digest),
            room_for_image(path.stat().st_size, progress, is_build=False),
        ):
            # The user may have imported an image under one of the names meanwhile.
            names = [name for name in names if find_image(name) is None]
            origin = Origin(source=f"{repository}@{registry_digest}")
            image = add_image(path, names=names, origin=origin)
            return image, held(image)
    finally:
        trim_cache()  # A failed pull leaves its layers too.
