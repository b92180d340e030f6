"""Finds the image behind a template's name."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import Future
from contextlib import suppress
from http import HTTPStatus
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.daemon.e2b.errors import E2bError
from maxwell.errors import MaxwellError

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.vm.images.store import Image

BASE: Final = "base"
INTERPRETER: Final = "code-interpreter-v1"
DEFAULT_USER: Final = "user"
BUILD_WAIT_S: Final = 45
"""How long a request waits for a built-in image. SDKs give up after a minute."""


class Template(NamedTuple):
    """What a new sandbox takes from its template."""

    image: str
    user: str = DEFAULT_USER
    workdir: str = ""
    cores: int = 0
    memory_mib: int = 0
    start_command: str = ""
    ready_command: str = ""


class TemplateStore:
    """The templates of this node, which are its images."""

    def __init__(self) -> None:
        self._builds: dict[str, asyncio.Task[Image]] = {}

    async def prepare(self) -> None:
        """Builds the built-in images that are missing, ahead of the first request."""
        for name in ("default", INTERPRETER):
            with suppress(MaxwellError):  # A request tries again, and reports the error.
                await self._built_in(name)

    async def find(self, name: str, grant_id: str) -> Template:
        """Returns a template that the operator or a grant's holder may use; raises `E2bError`."""
        from maxwell.vm.images.store import find_image

        del grant_id
        image = await asyncio.to_thread(find_image, name) if name else None
        if image is None and name in {BASE, "default", INTERPRETER}:
            name = "default" if name == BASE else name
            try:
                image = await asyncio.wait_for(asyncio.shield(self._built_in(name)), BUILD_WAIT_S)
            except TimeoutError:
                message = f"the image {name} is being built on first use, which takes a few minutes"
                raise E2bError(HTTPStatus.SERVICE_UNAVAILABLE, message) from None
        if image is None:
            message = f"template {name[:200]!r} not found; `maxwell image ls` lists the templates"
            raise E2bError(HTTPStatus.NOT_FOUND, message)
        config = image.config
        return Template(
            name, (config and config.user) or DEFAULT_USER, config.workdir if config else ""
        )

    def _built_in(self, name: str) -> asyncio.Task[Image]:
        from maxwell.vm.images.store import resolve_image

        if (build := self._builds.get(name)) is None or build.done():
            build = self._builds[name] = asyncio.create_task(in_background(resolve_image, name))
        return build


async def in_background(function: Callable[[str], Image], argument: str) -> Image:
    """Runs slow work in a thread that does not delay the exit of the process."""
    future: Future[Image] = Future()

    def run() -> None:
        if future.set_running_or_notify_cancel():
            try:
                future.set_result(function(argument))
            except Exception as error:
                future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return await asyncio.wrap_future(future)
