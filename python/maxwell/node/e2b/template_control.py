"""Serves the control requests for templates: build, look up, list, tag and delete."""

from __future__ import annotations

import asyncio
import uuid
from http import HTTPStatus
from typing import TYPE_CHECKING, Annotated, Final

import msgspec
from starlette.responses import Response

from maxwell.config.schema import VM_DISK_MAX_BYTES, VM_MEMORY_LIMIT_BYTES, VM_MEMORY_MAX_BYTES
from maxwell.node.e2b.bodies import read_integer, read_json, timestamp
from maxwell.node.e2b.build_plan import Definition
from maxwell.node.e2b.control import ENVD_VERSION, PAGE_MAX
from maxwell.node.e2b.errors import E2bError, invalid, unsupported
from maxwell.node.e2b.template_names import DEFAULT_TAG, TemplateName, checked_tags, translate_tag
from maxwell.node.e2b.template_store import built_in_name, in_background, lookup, not_found
from maxwell.node.http.responses import json_response
from maxwell.runtimes.vm.images.names import BUILD_ID
from maxwell.runtimes.vm.images.origins import evicted_names
from maxwell.runtimes.vm.images.store import keep_image
from maxwell.runtimes.vm.images.template_images import add_names, build_names, remove_names, tags_of

if TYPE_CHECKING:
    from collections.abc import Mapping

    from starlette.requests import Request

    from maxwell.node.e2b.build_uploads import BuildUploads
    from maxwell.node.e2b.builds import Builds
    from maxwell.node.e2b.callers import Caller
    from maxwell.node.e2b.control import ControlRoute
    from maxwell.node.e2b.template_store import TemplateStore
    from maxwell.runtimes.vm.images.store import Image

_FORGOTTEN: Final = (
    "this node has no record of the build: it has restarted or is not the node that was asked to "
    "build, or the template has been replaced; build again"
)


class _NewBuild(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    name: str | None = None
    alias: str | None = None
    tags: list[str] | None = None
    cpu_count: Annotated[int, msgspec.Meta(ge=1, le=1 << 24)] | None = None
    memory_mb: Annotated[int, msgspec.Meta(ge=1, le=VM_MEMORY_LIMIT_BYTES >> 20)] | None = (
        msgspec.field(default=None, name="memoryMB")
    )
    min_free_disk_mb: int | None = None


class _NewTags(msgspec.Struct, frozen=True):
    target: str
    tags: list[str]


class _OldTags(msgspec.Struct, frozen=True):
    name: str
    tags: list[str]


class TemplateControl:
    """The handlers of `/templates`. A client requests a build, uploads, starts it and polls."""

    def __init__(self, templates: TemplateStore, builds: Builds, uploads: BuildUploads) -> None:
        self._templates, self._builds, self._uploads = templates, builds, uploads
        self.routes: Final[list[ControlRoute]] = [
            ("POST", "/v3/templates", self._request_build),
            ("GET", "/templates", self._list),
            ("GET", "/v2/templates", self._list),
            ("GET", "/templates/aliases/{name:path}", self._resolve),
            ("POST", "/templates/tags", self._add_tags),
            ("DELETE", "/templates/tags", self._remove_tags),
            ("GET", "/templates/{name}/files/{hash}", self._upload_link),
            ("POST", "/v2/templates/{name}/builds/{build}", self._start_build),
            ("GET", "/templates/{name}/builds/{build}/status", self._build_status),
            ("GET", "/templates/{name:path}/tags", self._tags),
            ("GET", "/v2/templates/{name:path}", self._describe),
            ("DELETE", "/templates/{name:path}", self._delete),
        ]

    async def _request_build(self, request: Request, caller: Caller) -> Response:
        body = await read_json(request, _NewBuild)
        await self._templates.require_builder(caller)
        if (body.min_free_disk_mb or 0) > VM_DISK_MAX_BYTES >> 20:
            raise unsupported(f"min_free_disk_mb above {VM_DISK_MAX_BYTES >> 20}")
        name = TemplateName.parse(body.name or body.alias or "", caller.grant_id)
        tags = checked_tags([*filter(None, [name.tag]), *(body.tags or ())] or [DEFAULT_TAG])
        await self._templates.require_writable(name, tags)
        build = self._builds.request(name, tags, body.cpu_count or 0, body.memory_mb or 0)
        return json_response(
            _identity(name) | {"buildID": build.id, "tags": tags}, HTTPStatus.ACCEPTED
        )

    async def _upload_link(self, request: Request, caller: Caller) -> Response:
        await self._templates.require_builder(caller)
        files_hash = request.path_params["hash"]
        link = {
            "present": await self._uploads.has(caller.grant_id, files_hash),
            "url": self._uploads.url(request, caller.grant_id, files_hash),
        }
        return json_response(link, HTTPStatus.CREATED)

    async def _start_build(self, request: Request, caller: Caller) -> Response:
        await self._templates.require_builder(caller)
        if (build := self._builds.find(request.path_params["build"], caller.grant_id)) is None:
            raise E2bError(HTTPStatus.NOT_FOUND, _FORGOTTEN)
        try:
            definition = await read_json(request, Definition)
            definition.check()
        except E2bError as error:
            self._builds.reject(build, error.message)
            raise
        self._builds.start(build, caller, definition)
        return Response(status_code=HTTPStatus.ACCEPTED)

    async def _build_status(self, request: Request, caller: Caller) -> Response:
        name, build_id = _name(request, caller), request.path_params["build"]
        result: dict[str, object] = {"templateID": name.id, "buildID": build_id}
        entries: list[dict[str, str]] = []
        if (build := self._builds.find(build_id, caller.grant_id)) is not None:
            offset = read_integer(request.query_params.get("logsOffset"), "logsOffset")
            entries, result["status"] = build.entries[offset : offset + PAGE_MAX], build.status
            if build.error:
                result["reason"] = {"message": build.error, "step": build.step}
        elif BUILD_ID.fullmatch(build_id) and await self._templates.lease(
            f"{name.id}:{build_id}", caller
        ):
            result["status"] = "ready"
        else:
            result |= {"status": "error", "reason": {"message": _FORGOTTEN}}
        logs = [entry["message"] for entry in entries]
        return json_response(result | {"logEntries": entries, "logs": logs})

    async def _resolve(self, request: Request, caller: Caller) -> Response:
        text, name = request.path_params["name"], _name(request, caller)
        is_known = built_in_name(text) or await self._templates.lease(text, caller)
        if not is_known and (name.tag or not await self._usable_versions(name, caller)):
            raise not_found(text)
        return json_response({"templateID": name.id, "public": False})

    async def _list(self, request: Request, caller: Caller) -> Response:
        def describe_all() -> dict[str, object]:
            images = self._templates.images_of(caller.grant_id).list()
            return {
                name.id: _summary(name, image)
                for image in reversed(images)
                if image.template and not image.template.sandbox_id
                if tags_of(image, (name := name_of(image)).repository)
            }

        return paged(request, await asyncio.to_thread(describe_all))

    async def _describe(self, request: Request, caller: Caller) -> Response:
        name = _name(request, caller)
        versions = await self._usable_versions(name, caller)
        default = await _lookup(name.name, caller)
        if (image := default or next(iter(versions.values()), None)) is None:
            raise not_found(name.name)
        summary = _summary(name, image)
        build = {"defaultBuild": summary | {"status": "ready"}} if default else {}
        return json_response(summary | build)

    async def _tags(self, request: Request, caller: Caller) -> Response:
        name = _name(request, caller)
        if not (versions := await self._usable_versions(name, caller)):
            raise not_found(name.name)
        return json_response(
            [
                {"tag": translate_tag(tag), "buildID": _build_id(x), "createdAt": _created_at(x)}
                for tag, x in versions.items()
            ]
        )

    async def _add_tags(self, request: Request, caller: Caller) -> Response:
        body = await read_json(request, _NewTags)
        await self._templates.require_builder(caller)
        name, tags = TemplateName.parse(body.target, caller.grant_id), checked_tags(body.tags)
        await self._templates.require_writable(name, tags)
        await self._builds.restore_briefly(body.target, caller)
        images = (await self._templates.versions(name)).values()
        if (image := next((x for x in images if name.image_name() in x.names), None)) is None:
            raise not_found(body.target)
        if caller.job is None:
            await in_background(keep_image, image)
        await in_background(add_names, image, [name.image_name(tag) for tag in tags])
        return json_response({"tags": tags, "buildID": _build_id(image)}, HTTPStatus.CREATED)

    async def _remove_tags(self, request: Request, caller: Caller) -> Response:
        body = await read_json(request, _OldTags)
        name = TemplateName.parse(body.name, caller.grant_id)
        if name.tag:
            raise invalid("name: expected a template's name without a tag")
        return await self._remove(name, checked_tags(body.tags), caller)

    async def _delete(self, request: Request, caller: Caller) -> Response:
        name = _name(request, caller)
        return await self._remove(name, [name.tag] if name.tag else [], caller)

    async def _remove(self, name: TemplateName, tags: list[str], caller: Caller) -> Response:
        """Removes some tags of the caller's own template, or all of them."""
        await self._templates.require_writable(name, ())
        known = [translate_tag(tag) for tag in await self._templates.versions(name)]
        for evicted in await asyncio.to_thread(evicted_names):
            repository, _, tag = evicted.rpartition(":")
            if repository == name.repository:
                known.append(translate_tag(tag))
        if removed := [tag for tag in known if tag in tags or not tags]:
            await in_background(remove_names, [name.image_name(tag) for tag in removed])
            return Response(status_code=HTTPStatus.NO_CONTENT)
        text = f"{name.name}:{tags[0]}" if tags else name.name
        if await _lookup(text, caller):
            message = f"{text[:200]!r} is not a template that you made through this endpoint"
            raise E2bError(HTTPStatus.FORBIDDEN, message)
        raise not_found(text)

    async def _usable_versions(self, name: TemplateName, caller: Caller) -> dict[str, Image]:
        """Returns the caller's and the operator's images by tag, and keeps them from eviction."""
        shared = await self._templates.versions(name._replace(grant_id="")) if name.grant_id else {}
        versions, leases = shared | await self._templates.versions(name), self._templates.leases
        return {tag: image for tag, image in versions.items() if await leases.take(caller, image)}


def paged(request: Request, items: Mapping[str, object]) -> Response:
    """Returns a page of items in the order of their keys."""
    query = request.query_params
    keys = sorted(key for key in items if key > query.get("nextToken", ""))
    limit = read_integer(query.get("limit"), "limit") or len(keys)
    response = json_response([items[key] for key in keys[:limit]])
    if limit < len(keys):
        response.headers["x-next-token"] = keys[limit - 1]
    return response


def name_of(image: Image) -> TemplateName:
    """Returns the name under which the endpoint made an image."""
    return TemplateName(image.template.name if image.template else "", "", image.grant_id)


def _name(request: Request, caller: Caller) -> TemplateName:
    return TemplateName.parse(request.path_params["name"], caller.grant_id)


async def _lookup(text: str, caller: Caller) -> Image | None:
    return await asyncio.to_thread(lookup, text, caller.grant_id)


def _identity(name: TemplateName) -> dict[str, object]:
    return {"templateID": name.id, "public": False, "names": [name.name], "aliases": [name.name]}


def _build_id(image: Image) -> str:
    ids = (name.rpartition(":")[2] for name in build_names(image))
    return next(ids, str(uuid.UUID(image.hex_digest[:32])))


def _created_at(image: Image) -> str:
    return timestamp(image.created_unix_s * 1_000)


def _summary(name: TemplateName, image: Image) -> dict[str, object]:
    info = image.template
    return _identity(name) | {
        "buildID": _build_id(image),
        "buildStatus": "ready",
        "buildCount": len(build_names(image)),
        "cpuCount": (info and info.cores) or 1,
        "memoryMB": (info and info.memory_mib) or VM_MEMORY_MAX_BYTES >> 20,
        "diskSizeMB": image.whole_bytes >> 20,
        "envdVersion": ENVD_VERSION,
        "isDefault": bool(built_in_name(name.name)),
        "createdAt": _created_at(image),
        "updatedAt": _created_at(image),
        "createdBy": None,
        "lastSpawnedAt": None,
        "spawnCount": 0,
    }
