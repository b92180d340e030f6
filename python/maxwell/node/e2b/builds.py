"""Tracks the builds of this API process, with their states and logs.

A build is `waiting` from `request` until `start`, then `building`, and last `ready` or `error`.
The image cache may evict a template, but keeps its *recipe*, the inputs of its build. A request for
that template then *restores* it by building it again, and concurrent requests share that build.
"""

from __future__ import annotations

import asyncio
import uuid
from collections import deque
from http import HTTPStatus
from typing import TYPE_CHECKING, Final, Literal

import msgspec

from maxwell.errors import VmError
from maxwell.node.async_tasks import spawn
from maxwell.node.e2b.bodies import timestamp
from maxwell.node.e2b.errors import E2bError, as_e2b_error
from maxwell.node.e2b.recipes import Recipe
from maxwell.node.e2b.template_names import TemplateName, translate_tag
from maxwell.node.e2b.template_store import BUILD_WAIT_S, lookup_evicted
from maxwell.runtimes.vm.images.staging import Notice

if TYPE_CHECKING:
    from maxwell.node.e2b.build_clients import BuildClients
    from maxwell.node.e2b.build_plan import Definition
    from maxwell.node.e2b.builder import Builder
    from maxwell.node.e2b.callers import Caller
    from maxwell.node.e2b.template_store import TemplateStore
    from maxwell.util.clock import Clock

UNFINISHED_MAX: Final = 1_000
TENANT_UNFINISHED_MAX: Final = 32
FINISHED_MAX: Final = 256
START_WAIT_S: Final = 3_600
"""The time that a client has to upload a build's files and to start it."""
LOG_BYTES_MAX: Final = 1 << 20
_ENTRY_BYTES: Final = 200
_TAIL_LINES: Final = 10


class Build:
    """One requested build.

    Attributes:
        step: the running or failed step: `base`, a number from 1, or `finalize`.
        tail: the last lines of that step's output.
        recipe: the inputs of the evicted template that it restores, if any.
        notices: the warnings for the job that started it.
        is_abandoned: whether that job has ended.
    """

    def __init__(
        self, name: TemplateName, tags: list[str], cores: int, memory_mib: int, clock: Clock
    ) -> None:
        self.id: Final = str(uuid.uuid4())
        self.name, self.tags, self.cores, self.memory_mib = name, tags, cores, memory_mib
        self.status: Literal["waiting", "building", "ready", "error"] = "waiting"
        self.step, self.error = "base", ""
        self.entries: list[dict[str, str]] = []
        self.tail = deque[str](maxlen=_TAIL_LINES)
        self.recipe: Recipe | None = None
        self.notices: tuple[str, ...] = ()
        self.is_abandoned = False
        self.ended: Final = asyncio.Event()
        self.requested_s: Final = clock.monotonic_s()
        self._clock, self._log_bytes = clock, 0

    def log(self, message: str, level: str = "info") -> None:
        """Logs the build's progress, which a wait may report many times."""
        if not self.entries or self.entries[-1]["message"] != message:
            self._append(message, level)

    def progress(self, step: str) -> None:
        """Logs a step of a pull or a wait for room, or raises `VmError` to end it."""
        if self.is_abandoned:
            raise VmError("the job that started the build has ended", code="MX2104")
        if isinstance(step, Notice) and step.warning not in self.notices:
            self.notices += (step.warning,)
        self.log(str(step))

    def _append(self, message: str, level: str) -> None:
        time = timestamp(int(self._clock.wall_s() * 1_000))
        entry = {"timestamp": time, "level": level, "message": message, "step": self.step}
        self.entries.append(entry)

    def log_output(self, line: str) -> None:
        """Logs a line from the guest, unless the log is full."""
        self.tail.append(line)
        if self._log_bytes < LOG_BYTES_MAX:
            self._append(line, "info")
            self._log_bytes += len(line) + _ENTRY_BYTES
            if self._log_bytes >= LOG_BYTES_MAX:
                self.log("the log is full, so further output is omitted", "warn")

    def fail(self, message: str) -> None:
        self.status, self.error = "error", message
        self.log(message, "error")


class Builds:
    """The builds that are unfinished, and the latest finished ones."""

    def __init__(
        self,
        builder: Builder,
        templates: TemplateStore,
        clients: BuildClients,
        operator: Caller,
        clock: Clock,
    ) -> None:
        self._builder, self._clients, self._clock = builder, clients, clock
        self._templates, self._operator = templates, operator
        self._builds: dict[str, Build] = {}
        self._finished = deque[str]()
        self._tasks: set[asyncio.Task[None]] = set()

    def request(self, name: TemplateName, tags: list[str], cores: int, memory_mib: int) -> Build:
        """Registers a build that waits for `start`; raises `E2bError` if there are too many."""
        oldest_s = self._clock.monotonic_s() - START_WAIT_S
        self._builds = {
            build.id: build
            for build in self._builds.values()
            if build.status != "waiting" or build.requested_s > oldest_s
        }
        limit = TENANT_UNFINISHED_MAX if name.grant_id else UNFINISHED_MAX
        own = [build for build in self._builds.values() if build.name.grant_id == name.grant_id]
        if sum(build.status in {"waiting", "building"} for build in own) >= limit:
            raise E2bError(HTTPStatus.TOO_MANY_REQUESTS, f"{limit:,} builds are unfinished")
        build = Build(name, tags, cores, memory_mib, self._clock)
        self._builds[build.id] = build
        return build

    def find(self, build_id: str, grant_id: str) -> Build | None:
        build = self._builds.get(build_id)
        return build if build is not None and build.name.grant_id == grant_id else None

    def start(
        self, build: Build, caller: Caller, definition: Definition, client: Caller | None = None
    ) -> None:
        """Starts a build once, with `caller`'s authority. `client`, if another, waits for it."""
        if build.status == "waiting":
            build.status = "building"
            spawn(self._tasks, self._run(build, caller, definition, client or caller))

    def reject(self, build: Build, message: str) -> None:
        """Ends a build whose start was refused."""
        if build.status == "waiting":
            build.fail(message)
            self._retire(build)

    async def restore_briefly(self, text: str, caller: Caller) -> None:
        """Restores a template if needed, and keeps it from eviction; raises `E2bError`."""
        try:
            await asyncio.wait_for(self._restore(text, caller), BUILD_WAIT_S)
        except TimeoutError:
            message = f"template {text[:200]!r} was evicted, and is being built again; try later"
            raise E2bError(HTTPStatus.SERVICE_UNAVAILABLE, message) from None

    async def _restore(self, text: str, caller: Caller) -> None:
        if await self._templates.lease(text, caller):
            return
        evicted = await asyncio.to_thread(lookup_evicted, text)
        if evicted is None or not evicted.origin.recipe:
            return
        recipe = msgspec.json.decode(evicted.origin.recipe, type=Recipe)
        # A client that may not change templates must have no control over the build's sandbox.
        may_build = not caller.grant_id and (caller.job is None or caller.job.is_trusted)
        names = await asyncio.to_thread(evicted.names)
        if not names or (recipe.is_from_job and not may_build):
            return
        running = (x for x in self._builds.values() if x.status == "building")
        build = shared = next((x for x in running if x.recipe == recipe), None)
        if build is None:
            tags = [translate_tag(name.rpartition(":")[2]) for name in names]
            name = TemplateName(recipe.name, "", "")
            build = self.request(name, tags, recipe.cores, recipe.memory_mib)
            build.recipe = recipe
            self.start(build, caller if may_build else self._operator, recipe.definition, caller)
        await build.ended.wait()
        if shared and shared.is_abandoned:  # Another client began it and left, so start again.
            await self._restore(text, caller)
        elif build.error:
            message = f"template {text[:200]!r} was evicted, and its build failed: {build.error}"
            raise E2bError(HTTPStatus.NOT_FOUND, message)
        await self._templates.lease(text, caller)

    async def _run(
        self, build: Build, caller: Caller, definition: Definition, client: Caller
    ) -> None:
        try:
            async with self._clients.watching(build, client):
                if base := definition.from_template:
                    await self._restore(build.recipe.base_digest if build.recipe else base, caller)
                await self._builder.run(build, caller, definition)
            build.status = "ready"
        except Exception as error:
            build.fail(as_e2b_error(error).message)
        self._retire(build)

    def _retire(self, build: Build) -> None:
        build.ended.set()
        self._finished.append(build.id)
        if len(self._finished) > FINISHED_MAX:
            del self._builds[self._finished.popleft()]
