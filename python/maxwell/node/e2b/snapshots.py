"""Serves snapshots, which are templates with the files of a running sandbox."""

from __future__ import annotations

import asyncio
import secrets
import uuid
from contextlib import suppress
from http import HTTPStatus
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from maxwell.errors import MaxwellError
from maxwell.node.e2b.bodies import read_json
from maxwell.node.e2b.builder import store_image
from maxwell.node.e2b.errors import E2bError, invalid, unsupported
from maxwell.node.e2b.guest_layers import receive_layer, temporary_directory
from maxwell.node.e2b.pauses import TimeoutWatch
from maxwell.node.e2b.sandbox import find_sandbox
from maxwell.node.e2b.template_control import name_of, paged
from maxwell.node.e2b.template_names import DEFAULT_TAG, TemplateName, checked_tags, translate_tag
from maxwell.node.e2b.template_store import DEFAULT_USER, in_background
from maxwell.node.e2b.work_slots import WorkSlots
from maxwell.node.http.responses import json_response
from maxwell.runtimes.vm.images.image_file import ImageConfig, Metadata, TemplateInfo
from maxwell.runtimes.vm.images.staging import no_progress
from maxwell.runtimes.vm.images.store import find_for_tenant, held, resolve_image
from maxwell.runtimes.vm.images.template_images import tags_of

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response

    from maxwell.node.e2b.callers import Caller
    from maxwell.node.e2b.control import ControlRoute
    from maxwell.node.e2b.sandbox import Sandbox
    from maxwell.node.e2b.template_store import TemplateStore
    from maxwell.runtimes.vm.images.store import Image

TRANSFER_S_MAX: Final = 1_800
BOOT_WAIT_S: Final = 30
"""SDKs give up after a minute, and would lose the snapshot's ID. A longer boot continues."""


class _NewSnapshot(msgspec.Struct, frozen=True):
    name: str | None = None
    memory: bool | None = None


class SnapshotControl:
    """The handlers of snapshots. They are deleted as templates.

    Attributes:
        routes: the method, path and handler of each.
    """

    def __init__(self, templates: TemplateStore) -> None:
        self._templates, self._slots = templates, WorkSlots()
        self._timeouts = TimeoutWatch()
        self.routes: Final[list[ControlRoute]] = [
            ("POST", "/sandboxes/{id}/snapshots", self._create),
            ("GET", "/snapshots", self._list),
        ]

    async def _create(self, request: Request, caller: Caller) -> Response:
        body = await read_json(request, _NewSnapshot)
        if body.memory:
            raise unsupported("snapshots with memory", "a snapshot has only the sandbox's files")
        await self._templates.require_builder(caller)
        name = TemplateName.parse(body.name or f"snapshot-{secrets.token_hex(10)}", caller.grant_id)
        (tag,) = checked_tags([name.tag or DEFAULT_TAG])
        await self._templates.require_writable(name, [tag])
        sandbox = await find_sandbox(caller.node, request.path_params["id"])
        if sandbox.is_paused:
            raise E2bError(HTTPStatus.CONFLICT, f"sandbox {sandbox.id} is paused; resume it first")
        sandbox = self._timeouts.guard(sandbox)
        images = self._templates.images_of(caller.grant_id)
        names = [name.image_name(tag), name.image_name(str(uuid.uuid4()))]
        async with self._slots.take(caller.grant_id), temporary_directory() as directory:
            base = await in_background(_base_of, sandbox)
            with await in_background(held, base):
                try:
                    async with asyncio.timeout(TRANSFER_S_MAX):
                        layer = await receive_layer(
                            sandbox, "snapshot", directory / "layer", images, base.whole_bytes
                        )
                except TimeoutError:
                    raise invalid(f"the snapshot took over {TRANSFER_S_MAX} s") from None
                metadata = _metadata(name, sandbox, base)
                await store_image(caller, images, base, [layer], metadata, names, self._boot)
        return json_response(_describe(name, tag), HTTPStatus.CREATED)

    async def _boot(self, image: Image) -> None:
        with suppress(TimeoutError, MaxwellError):  # The files are worth keeping in any case.
            await asyncio.wait_for(self._templates.boot(image, no_progress), BOOT_WAIT_S)

    async def _list(self, request: Request, caller: Caller) -> Response:
        query = request.query_params
        wanted = TemplateName.parse(text, caller.grant_id) if (text := query.get("name")) else None
        found: dict[str, object] = {}
        for image in await asyncio.to_thread(self._templates.images_of(caller.grant_id).list):
            source, name = image.template and image.template.sandbox_id, name_of(image)
            if source and query.get("sandboxID") in {None, source}:
                for tag in map(translate_tag, tags_of(image, name.repository)):
                    if wanted is None or (wanted.id == name.id and wanted.tag in {"", tag}):
                        found[f"{name.id}:{tag}"] = _describe(name, tag)
        return paged(request, found)


def _base_of(sandbox: Sandbox) -> Image:
    """A tenant can write any digest into its job's label."""
    digest = sandbox.record.image_digest
    if not digest or (image := find_for_tenant(digest, sandbox.grant_id)) is None:
        message = "this node does not have the sandbox's image; use the node that created it"
        raise E2bError(HTTPStatus.CONFLICT, message)
    return resolve_image(image.digest)


def _metadata(name: TemplateName, sandbox: Sandbox, base: Image) -> Metadata:
    record = sandbox.record
    user = "" if record.user == DEFAULT_USER else record.user
    template = replace(
        base.template or TemplateInfo(name=""),
        name=name.name,
        grant_id=name.grant_id,
        key="",
        sandbox_id=sandbox.id,
        cores=sandbox.settings.cores,
        memory_mib=sandbox.settings.memory_max_bytes >> 20,
    )
    config = replace(base.config or ImageConfig(), user=user, workdir=record.workdir)
    return Metadata(env=base.env, description=base.description, config=config, template=template)


def _describe(name: TemplateName, tag: str) -> dict[str, object]:
    return {"snapshotID": f"{name.id}:{tag}", "names": [f"{name.name}:{tag}"]}
