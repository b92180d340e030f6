"""Decides whether a template may be evicted, and records how to build it again.

A *cached* image may be evicted. Its *origin* stays behind, with the recipe if there is one.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.node.e2b.build_plan import Definition
from maxwell.node.e2b.errors import E2bError
from maxwell.runtimes.vm.images.origins import Origin

if TYPE_CHECKING:
    from maxwell.node.e2b.build_uploads import BuildUploads
    from maxwell.node.e2b.builds import Build
    from maxwell.node.e2b.callers import Caller
    from maxwell.runtimes.vm.images.store import Image

ARCHIVE_BYTES_MAX: Final = 1 << 20


class Recipe(msgspec.Struct, frozen=True, kw_only=True):
    """All inputs of a build."""

    name: str
    cores: int
    memory_mib: int
    base_digest: str
    definition: Definition
    archives: dict[str, bytes]
    """The files of each COPY step, whose uploads expire."""
    is_from_job: bool


async def origin_of(
    build: Build, caller: Caller, definition: Definition, base: Image, uploads: BuildUploads
) -> Origin | None:
    """Returns the origin of a build's image, or None if it must be kept.

    A job builds its templates on demand, so they are always cached. The operator's are cached only
    if the node can build them again by itself, on a base from a registry.
    """
    if build.recipe:
        return _encode(build.recipe)
    is_pulled = base.is_cached and base.template is None
    if caller.grant_id or not (caller.job or is_pulled):
        return None
    archives = await _read_archives(definition, uploads)
    if archives is None:
        return Origin() if caller.job else None
    recipe = Recipe(
        name=build.name.name,
        cores=build.cores,
        memory_mib=build.memory_mib,
        base_digest=base.digest,
        definition=definition,
        archives=archives,
        is_from_job=caller.job is not None,
    )
    return _encode(recipe)


def _encode(recipe: Recipe) -> Origin:
    return Origin(recipe=msgspec.json.encode(recipe).decode())


async def _read_archives(definition: Definition, uploads: BuildUploads) -> dict[str, bytes] | None:
    """Returns None if the uploads are too large to keep, or have expired."""
    archives: dict[str, bytes] = {}
    room_bytes = ARCHIVE_BYTES_MAX
    for files_hash in {step.files_hash for step in definition.steps if step.files_hash}:
        try:
            path = await uploads.path("", files_hash)
        except E2bError:
            return None
        if (room_bytes := room_bytes - path.stat().st_size) < 0:
            return None
        archives[files_hash] = await asyncio.to_thread(path.read_bytes)
    return archives
