"""Pulls images on demand into the cache, and brings back those that were evicted."""

from __future__ import annotations

import re
import time
from functools import partial
from typing import TYPE_CHECKING, Final

from maxwell.runtimes.vm.images.cache import room_for_image, trim_cache
from maxwell.runtimes.vm.images.download import registry_of
from maxwell.runtimes.vm.images.import_source import parse_source
from maxwell.runtimes.vm.images.importer import staged_pull
from maxwell.runtimes.vm.images.names import (
    BUILTIN_NAMES,
    DEFAULT_NAME,
    parse_digest_prefix,
    parse_name,
)
from maxwell.runtimes.vm.images.origins import Origin, find_evicted
from maxwell.runtimes.vm.images.staging import Notice, taking_turn, translate_os_errors
from maxwell.runtimes.vm.images.store import (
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

    from maxwell.runtimes.vm.images.staging import Turn
    from maxwell.runtimes.vm.images.store import Image
    from maxwell.runtimes.vm.spec import Progress

LONG_PULL_S: Final = 120
"""A job that has waited this long gets a warning, even if nothing seems to be wrong."""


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
        registry = registry_of(evicted.origin.source if evicted else name)
        report = _warning_of_long_pull(registry, progress)
        # The pulls from a registry take turns, so that few finished images wait for room.
        on_poll = partial(report, "waiting for the pull of another image")
        with taking_turn(f"pull-{registry}", on_poll) as turn:
            if found := _find_and_hold(name):
                return found
            evicted = find_evicted(name)
            if evicted and evicted.origin.source:
                return _pull(evicted.origin.source, evicted.names(), report, turn)
            if evicted or parse_digest_prefix(name):
                raise not_found_error(reference)
            return _pull(reference, [name], report, turn)


def local_name(reference: str) -> str:
    """Returns the name under which a registry reference is stored."""
    if "@" not in reference:
        return reference
    untagged = re.sub(r":[^/:@]+@", "@", reference)  # The tag may name another local image.
    return next(iter(parse_source(f"docker://{untagged}").names), reference)


def _find_and_hold(name: str) -> tuple[Image, ExitStack] | None:
    image = find_image(name)
    return (image, hold) if image and (hold := try_hold(image)) else None


def _warning_of_long_pull(registry: str, progress: Progress) -> Progress:
    """Returns a callback that turns plain steps into notices after `LONG_PULL_S`."""
    due_s = time.monotonic() + LONG_PULL_S

    def report(step: str) -> None:
        if time.monotonic() >= due_s and not isinstance(step, Notice):
            step = Notice(step, f"its image takes over {LONG_PULL_S} s to pull from {registry}")
        progress(step)

    return report


def _pull(
    reference: str, names: Sequence[str], progress: Progress, turn: Turn
) -> tuple[Image, ExitStack]:
    repository = re.sub(r":[^/:]+$", "", reference.partition("@")[0])
    try:
        with (
            staged_pull(reference, progress, turn) as (path, registry_digest),
            room_for_image(path.stat().st_size, progress, is_build=False),
        ):
            # An import, or a pull that passed this one, may have taken one of the names meanwhile.
            names = [name for name in names if find_image(name) is None]
            origin = Origin(source=f"{repository}@{registry_digest}")
            image = add_image(path, names=names, origin=origin)
            return image, held(image)
    finally:
        trim_cache()  # A failed pull leaves its layers too.
