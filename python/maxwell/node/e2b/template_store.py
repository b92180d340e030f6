"""Finds the image behind a template's name, and decides who may change it.

*Built-in* templates are built on first use. An image that `is_cached` may be evicted at any time
unless something *holds* it. A *lease* here is such a hold on a client's behalf, not one of credits.
"""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import Future
from contextlib import ExitStack, suppress
from functools import partial
from http import HTTPStatus
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.errors import MaxwellError
from maxwell.node.e2b.errors import E2bError
from maxwell.node.e2b.preparation import PreparationLog, prepare_boot
from maxwell.node.e2b.template_names import DEFAULT_TAG, TemplateName
from maxwell.runtimes.vm.images.cache import trim_cache
from maxwell.runtimes.vm.images.image_file import ImageConfig, TemplateInfo
from maxwell.runtimes.vm.images.import_source import parse_source
from maxwell.runtimes.vm.images.layering import require_layer_tools
from maxwell.runtimes.vm.images.names import parse_name
from maxwell.runtimes.vm.images.origins import find_evicted, note_use
from maxwell.runtimes.vm.images.pulls import local_name, obtain_image
from maxwell.runtimes.vm.images.staging import no_progress
from maxwell.runtimes.vm.images.store import find_for_tenant, find_image, resolve_image, try_hold
from maxwell.runtimes.vm.images.template_images import TemplateImages, remove_names, tags_of
from maxwell.util.shared_tasks import result_of

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from maxwell.node.e2b.callers import Caller
    from maxwell.node.e2b.keys import JobKey
    from maxwell.node.e2b.settings import E2bSettings
    from maxwell.runtimes.vm.images.origins import Evicted, Origin
    from maxwell.runtimes.vm.images.store import Image
    from maxwell.runtimes.vm.spec import Progress

BASE: Final = "base"
INTERPRETER: Final = "code-interpreter-v1"
CODING: Final = "coding-v1"
DEFAULT_USER: Final = "user"
BUILD_WAIT_S: Final = 45
"""How long a request waits for a built-in image. SDKs give up after a minute."""
TENANT_TEMPLATES_MAX: Final = 1_000
"""The number of a tenant's image names, of which each tag and recent build has one."""
_BUILT_IN: Final = {BASE: "default", "default": "default", INTERPRETER: INTERPRETER, CODING: CODING}
_E2B_IMAGES: Final = {"e2bdev/base": BASE, "e2bdev/code-interpreter": INTERPRETER}

LEASE_S: Final = 120


class TemplateLeases:
    """Once a client is told that a template exists, holds it until the client starts a sandbox."""

    def __init__(self) -> None:
        self._leases: dict[tuple[JobKey | None, str], tuple[ExitStack, asyncio.TimerHandle]] = {}

    async def take(self, caller: Caller, image: Image) -> bool:
        """Holds an image for at most `LEASE_S`. Returns False if it has just been evicted."""
        if not image.is_cached:
            return True
        if (hold := await asyncio.to_thread(try_hold, image)) is None:
            return False
        self._release(caller, image.digest)
        expiry = asyncio.get_running_loop().call_later(LEASE_S, self._release, caller, image.digest)
        self._leases[caller.job, image.digest] = hold, expiry
        return True

    def redeem(self, caller: Caller, digest: str) -> ExitStack:
        """Ends a lease, if there is one, and returns its hold, which lasts until it is closed."""
        if (lease := self._leases.pop((caller.job, digest), None)) is None:
            return ExitStack()
        hold, expiry = lease
        expiry.cancel()
        return hold

    def _release(self, caller: Caller, digest: str) -> None:
        self.redeem(caller, digest).close()


class Template(NamedTuple):
    """What a new sandbox takes from its template."""

    image: str
    digest: str
    user: str = DEFAULT_USER
    workdir: str = ""
    cores: int = 0
    memory_mib: int = 0
    start_command: str = ""
    ready_command: str = ""


class TemplateStore:
    """The templates of this node, which are its images."""

    def __init__(self, settings: E2bSettings) -> None:
        self._settings = settings
        self._builds: dict[str, asyncio.Task[Image]] = {}
        self.leases: Final = TemplateLeases()
        self._log = PreparationLog(is_quiet=settings.is_quiet)

    async def prepare(self) -> None:
        """Builds and boots the built-in templates that need it, ahead of the first request."""
        with suppress(MaxwellError):
            await in_background(remove_names, ())
            await in_background(trim_cache)
        if self._settings.is_private:
            return
        for name in ("default", INTERPRETER):
            with suppress(MaxwellError):  # A request tries again, and reports the error.
                await self._built_in(name)

    async def boot(self, image: Image, log: Callable[[str], None]) -> None:
        """Makes a template's first sandbox start as fast as later ones; raises `MaxwellError`."""
        await in_background(prepare_boot, image, self._settings.cores_max, log)

    def images_of(
        self, grant_id: str, origin: Origin | None = None, progress: Progress = no_progress
    ) -> TemplateImages:
        return TemplateImages(grant_id, self._settings.tenant_disk_bytes, origin, progress)

    async def find(self, text: str, grant_id: str) -> Template:
        """Returns a template that the operator or a grant's holder may use; raises `E2bError`."""
        try:
            async with asyncio.timeout(BUILD_WAIT_S):
                image = await self.find_image(text, grant_id)
        except TimeoutError:
            message = f"the image {text} is being built on first use, which takes a few minutes"
            if step := self._log.steps.get(_title(built_in_name(text))):
                message += f" ({step})"
            if self._settings.is_private and (name := built_in_name(text)):
                message += f"; it ends with this run, so first run `maxwell image build -t {name}`"
            raise E2bError(HTTPStatus.SERVICE_UNAVAILABLE, message) from None
        config, info = image.config or ImageConfig(), image.template or TemplateInfo(name="")
        # A build may move a template's name at any time, so only plain images go by their names.
        names = [name.removesuffix(":latest") for name in image.names if not image.template]
        return Template(
            text if text in names else next(iter(names), image.digest),
            image.digest,
            config.user or DEFAULT_USER,
            config.workdir,
            info.cores,
            info.memory_mib,
            info.start_command,
            info.ready_command,
        )

    async def lease(self, text: str, caller: Caller) -> Image | None:
        """Looks up a template, and keeps it from eviction until the caller can have used it."""
        image = await asyncio.to_thread(lookup, text, caller.grant_id)
        return image if image and await self.leases.take(caller, image) else None

    async def find_image(self, text: str, grant_id: str) -> Image:
        """Returns a template's image, and waits for a built-in one; raises `E2bError`."""
        image, built_in = await asyncio.to_thread(lookup, text, grant_id), built_in_name(text)
        if image is not None:
            return image
        if built_in:
            return await result_of(self._built_in(built_in))
        if (evicted := await asyncio.to_thread(find_evicted, text)) and evicted.origin.source:
            return await in_background(resolve_image, text)
        raise not_found(text)

    async def base_image(self, reference: str, grant_id: str, log: Callable[[str], None]) -> Image:
        """Returns the local image for a registry reference. Pulls it for the operator."""
        name = next(iter(parse_source(f"docker://{local_name(reference)}").names), "")
        if not name:
            raise E2bError(HTTPStatus.BAD_REQUEST, f"invalid image name {reference[:200]!r}")
        if (image := await asyncio.to_thread(lookup, name, grant_id)) is not None:
            note_use(image.path)
            return await self.find_image(name, grant_id) if built_in_name(name) else image
        repository = name.rpartition(":")[0]
        if built_in := _E2B_IMAGES.get(repository) or _BUILT_IN.get(repository):
            return await self.find_image(built_in, grant_id)
        if grant_id and not await asyncio.to_thread(find_evicted, name):
            message = f"this node has no image {name}; its operator can run `maxwell image import`"
            raise E2bError(HTTPStatus.NOT_FOUND, message)
        log(f"importing {reference}")
        image, hold = await in_background(
            obtain_image, reference if "@" in reference else name, log
        )
        hold.close()  # An image that has just been used stays until the build holds it.
        return image

    async def versions(self, name: TemplateName) -> dict[str, Image]:
        """Returns the owner's own image for each image tag of a template."""
        images = await asyncio.to_thread(self.images_of(name.grant_id).list)
        return {tag: image for image in images for tag in tags_of(image, name.repository)}

    async def require_builder(self, caller: Caller) -> None:
        """Raises an error unless the caller may make images."""
        if caller.grant_id and not self._settings.allows_tenant_builds:
            raise E2bError(
                HTTPStatus.FORBIDDEN,
                "this node does not let grant holders make templates or snapshots; its operator "
                "can allow it with `maxwell up --allow-tenant-builds`",
            )
        await caller.require_active_grant()
        require_layer_tools()

    async def require_writable(self, name: TemplateName, tags: Sequence[str]) -> None:
        """Raises `E2bError` unless the owner may give these tags to a template."""
        if name.id in _BUILT_IN:
            raise E2bError(HTTPStatus.FORBIDDEN, f"the built-in template {name.id} cannot change")
        for tag in tags:
            image = await asyncio.to_thread(find_image, name.image_name(tag))
            if image is not None and image.template is None:
                message = (
                    f"{name.image_name(tag)} is an image that this endpoint did not make; choose "
                    "another name, or run `maxwell image rm`"
                )
                raise E2bError(HTTPStatus.FORBIDDEN, message)
        if name.grant_id and tags:
            images = await asyncio.to_thread(self.images_of(name.grant_id).list)
            if sum(len(image.names) for image in images) + len(tags) > TENANT_TEMPLATES_MAX:
                message = f"a grant may have {TENANT_TEMPLATES_MAX:,} tags and builds; delete some"
                raise E2bError(HTTPStatus.FORBIDDEN, message)

    def _built_in(self, name: str) -> asyncio.Task[Image]:
        if (build := self._builds.get(name)) is None or build.done():
            build = self._builds[name] = asyncio.create_task(self._prepare_built_in(name))
        return build

    async def _prepare_built_in(self, name: str) -> Image:
        log = partial(self._log.step, _title(name))
        try:
            image = await in_background(lambda: resolve_image(name, log))
            await self.boot(image, log)
        except MaxwellError as error:
            self._log.finish(_title(name), error.message)
            raise
        self._log.finish(_title(name))
        return image


def _title(image_name: str) -> str:
    return BASE if image_name == "default" else image_name


def lookup(text: str, grant_id: str) -> Image | None:
    """Finds a tenant's own template, or else the operator's template or image. Blocks."""
    name = TemplateName.parse(text, grant_id)
    references = [name.image_name(), name._replace(grant_id="").image_name()]
    references = [*filter(parse_name, references), text, built_in_name(text)]
    for reference in filter(None, references):
        image = find_for_tenant(reference, grant_id) if grant_id else find_image(reference)
        if image is not None:
            return image
    return None


def lookup_evicted(text: str) -> Evicted | None:
    """Finds an evicted template by its name or digest. Blocks."""
    return find_evicted(TemplateName.parse(text, "").image_name()) or find_evicted(text)


def built_in_name(text: str) -> str:
    """Returns the name of the built-in image that a template stands for, or nothing."""
    return _BUILT_IN.get(text.removesuffix(f":{DEFAULT_TAG}").removesuffix(":latest"), "")


def not_found(text: str) -> E2bError:
    return E2bError(
        HTTPStatus.NOT_FOUND,
        f"template {text[:200]!r} not found on this node; `maxwell image ls` lists the templates, "
        "and in a cluster a template is only on the node that built it",
    )


async def in_background[**P, T](function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Runs slow work in a thread that does not delay the exit of the process."""
    future: Future[T] = Future()

    def run() -> None:
        if future.set_running_or_notify_cancel():
            try:
                future.set_result(function(*args, **kwargs))
            except Exception as error:
                future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return await asyncio.wrap_future(future)
