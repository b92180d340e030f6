"""Gives a VM job the same root image on every node.

Image names are local to a node, and two builds of an image differ. A job therefore refers to its
image by digest, and nodes download the images that they lack from each other.
"""

from __future__ import annotations

import asyncio
import re
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.cluster.jobs.peer_files import IMAGES_PATH, UNREACHABLE
from maxwell.cluster.jobs.vms.download import download, require_space
from maxwell.config.job_rules import requests_vm
from maxwell.config.task_images import varies_by_task
from maxwell.errors import ConfigError, MaxwellError, NodeError, VmError
from maxwell.node.http.grant_auth import is_tenant, request_grant_id
from maxwell.runtimes.vm.images import store
from maxwell.runtimes.vm.images.delta import open_image
from maxwell.runtimes.vm.images.names import DEFAULT_NAME, names_registry
from maxwell.runtimes.vm.images.staging import staging_directory
from maxwell.util.shared_tasks import result_of

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Sequence

    from maxwell.cluster.jobs.member_interface import MemberContext
    from maxwell.records.api.models import Submission

_DIGEST: Final = re.compile(r"sha256:[0-9a-f]{64}")


def image_digest(submission: Submission) -> str:
    """Returns the digest that `with_image_digest` has stored; empty for an unbuilt default."""
    reference = str((submission.process or {}).get("image", ""))
    return reference if _DIGEST.fullmatch(reference) else ""


async def with_image_digest(submission: Submission) -> Submission:
    """Replaces a VM's image name with the digest that the name has on this node.

    The default image is not built here, because that could outlast the client's timeout.

    Raises:
        ConfigError: MX1009 if the image depends on the task.
        VmError: MX2102 if the image does not exist.
    """
    process = submission.process or {}
    reference = process.get("image", "")
    if not requests_vm(process) or not isinstance(reference, str) or image_digest(submission):
        return submission
    if varies_by_task(reference):
        raise ConfigError(
            "image: cannot have placeholders with --carry in a cluster",
            code="MX1009",
            hint="omit --carry to run the batch on this node, or submit a batch for each image",
        )
    if is_tenant():
        image = await asyncio.to_thread(store.find_for_tenant, reference, request_grant_id())
    else:
        image = await asyncio.to_thread(store.find_image, reference)
    if image is not None:
        return replace(submission, process=process | {"image": image.digest})
    if reference in ("", DEFAULT_NAME):
        return submission
    if names_registry(reference) and not is_tenant():
        raise VmError(
            f"this node lacks the image {reference}, and pulls only for a VM that stays on it",
            code="MX2102",
            hint=f"run `maxwell image import {reference}` first, or omit --carry",
        )
    raise store.not_found_error(reference)


async def local_image(digest: str) -> store.Image:
    """Returns a verified local image.

    Raises:
        VmError: MX2102 if it is missing, MX2103 if it is corrupt.
    """
    if _DIGEST.fullmatch(digest) is None:
        raise store.not_found_error(digest[:80])
    return await asyncio.to_thread(store.resolve_image, digest)


async def image_blocks(image: store.Image) -> AsyncIterator[bytes]:
    """Reads an image for a peer, which needs no base to use it."""
    with open_image(image.path) as content:
        while block := await asyncio.to_thread(content.read, 1 << 20):
            yield block


class VmImages:
    """Downloads images from peers."""

    def __init__(self, member: MemberContext) -> None:
        self._member = member
        self._downloads: dict[str, asyncio.Task[store.Image]] = {}

    async def fetch(self, digest: str, sources: Sequence[str] = ()) -> store.Image:
        """Returns an image, downloading it if the local copy is missing or corrupt.

        The nodes in `sources` are asked first.

        Raises:
            MaxwellError: MX2102 if no node has it, MX2031 if an unreachable node may have it,
                MX2035 or MX2104 if this node cannot store it.
        """
        return await result_of(self.prefetch(digest, sources))

    def prefetch(self, digest: str, sources: Sequence[str] = ()) -> asyncio.Task[store.Image]:
        """Starts downloading an image, unless a download is in progress."""

        def forget(task: asyncio.Task[store.Image]) -> None:
            del self._downloads[digest]
            if not task.cancelled():
                task.exception()  # There may be no waiter.

        if digest not in self._downloads:
            self._downloads[digest] = asyncio.create_task(self._find_or_download(digest, sources))
            self._downloads[digest].add_done_callback(forget)
        return self._downloads[digest]

    async def _find_or_download(self, digest: str, sources: Sequence[str]) -> store.Image:
        with suppress(VmError):
            return await local_image(digest)
        members = self._member.reconciler.members.values()
        peers = [row for row in members if row.name != self._member.name]
        nearest = self._member.reconciler.group
        peers.sort(key=lambda node: (node.name not in sources, node.name not in nearest))
        unreachable = [node.name for node in peers if not node.is_up]
        for node in (node.name for node in peers if node.is_up):
            try:
                return await self._download(node, digest)
            except MaxwellError as error:
                if error.code in ("MX2035", "MX2104"):
                    raise
                if error.code == UNREACHABLE:
                    unreachable.append(node)
        if unreachable:
            raise NodeError(
                f"no reachable node has the image {digest}",
                code=UNREACHABLE,
                hint="check these unreachable nodes, which may have the image: "
                f"{', '.join(sorted(unreachable))}",
            )
        raise VmError(
            f"the image {digest} is missing or corrupt on every node",
            code="MX2102",
            hint="build or import the image, then submit the job again",
        )

    async def _download(self, node: str, digest: str) -> store.Image:
        relay, path = self._member.relay, IMAGES_PATH + digest
        size_bytes = int((await relay.request(node, "GET", f"{path}/size")).body)
        with staging_directory() as directory:
            require_space(directory, size_bytes)
            target = directory / "image"
            await download(relay, node, path, target, size_bytes=size_bytes, digest=digest)
            return await asyncio.to_thread(store.add_image, target, digest=digest)
