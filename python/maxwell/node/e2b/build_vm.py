"""Runs the commands of a build in a sandbox of its client."""

from __future__ import annotations

import asyncio
import gzip
import zlib
from contextlib import asynccontextmanager, closing, suppress
from typing import TYPE_CHECKING, Final

from maxwell.errors import MaxwellError
from maxwell.node.e2b.build_plan import ARCHIVE, ROOT
from maxwell.node.e2b.creation import READY_TIMEOUT_S, NewSandbox, kill_sandbox
from maxwell.node.e2b.errors import E2bError, invalid
from maxwell.node.e2b.guest_commands import output_of, start_command
from maxwell.node.e2b.node_calls import successful
from maxwell.records.api.exec_models import ExecRequest
from maxwell.runtimes.vm.images.template_images import IMAGE_BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Callable
    from pathlib import Path

    from maxwell.node.e2b.build_plan import Action, Settings
    from maxwell.node.e2b.callers import Caller
    from maxwell.node.e2b.creation import SandboxFactory
    from maxwell.node.e2b.sandbox import Sandbox
    from maxwell.node.e2b.template_store import Template

    Log = Callable[[str], None]

LEASE_S: Final = 120
"""The sandbox's timeout, which the build renews. It ends a sandbox whose build has been lost."""
_PART_BYTES: Final = 256 << 10
_LINE_BYTES_MAX: Final = 2_000
_READY_INTERVAL_S: Final = 0.5


@asynccontextmanager
async def build_sandbox(
    factory: SandboxFactory, caller: Caller, template: Template, build_id: str
) -> AsyncGenerator[Sandbox]:
    """Yields a new sandbox, and kills it afterwards."""
    body = NewSandbox(template_id="build", timeout=LEASE_S, metadata={"maxwell.build": build_id})
    sandbox = await factory.create(caller, body, template)

    async def renew() -> None:
        while True:
            await asyncio.sleep(LEASE_S / 4)
            with suppress(E2bError, MaxwellError):  # A step reports a sandbox that has ended.
                await sandbox.restart_timeout(LEASE_S)

    renewal = asyncio.create_task(renew())
    try:
        yield sandbox
    finally:
        renewal.cancel()
        with suppress(E2bError, MaxwellError, TimeoutError):
            async with asyncio.timeout(LEASE_S / 4):
                await kill_sandbox(sandbox, "its build has ended")


async def run_action(sandbox: Sandbox, action: Action, log: Log) -> int:
    """Runs a command, logs its lines and returns its exit status."""
    request = ExecRequest(
        command=action.command, user=action.user, cwd=action.cwd, env=dict(action.env)
    )
    rest = b""
    with closing(await start_command(sandbox, request)) as events:
        while (event := await events.next()).exit_code is None:
            *lines, rest = (rest + output_of(event)).replace(b"\r", b"\n").split(b"\n")
            rest = rest[:_LINE_BYTES_MAX]
            for line in filter(None, lines):
                log(line[:_LINE_BYTES_MAX].decode(errors="replace"))
            await asyncio.sleep(0)  # A fast command must not starve other requests.
    if rest:
        log(rest.decode(errors="replace"))
    return event.exit_code


async def send_archive(sandbox: Sandbox, path: Path) -> None:
    """Writes an upload to `ARCHIVE`. The host decompresses it, because it is faster."""
    query = {"path": ARCHIVE, "user": ROOT}
    with (
        path.open("rb") as file,
        closing(sandbox.node.begin("PUT", f"{sandbox.path}/files/data", query)) as request,
    ):
        source = gzip.GzipFile(fileobj=file) if file.peek(2).startswith(b"\x1f\x8b") else file
        room_bytes = min(IMAGE_BYTES_MAX, sandbox.settings.disk_max_bytes)
        try:
            while part := await asyncio.to_thread(source.read, _PART_BYTES):
                if (room_bytes := room_bytes - len(part)) < 0:
                    raise invalid("its files are larger than the sandbox's disk")
                await request.write(part)
        except (gzip.BadGzipFile, EOFError, zlib.error) as error:
            raise invalid(f"its upload is not a valid archive: {error}") from None
        await request.write(b"", is_last=True)
        await (await successful(request)).read_all()


async def try_start(sandbox: Sandbox, settings: Settings, start: str, ready: str, log: Log) -> None:
    """Raises `E2bError` if the start command fails before the ready command succeeds."""
    starting = asyncio.create_task(run_action(sandbox, settings.shell(start or ":"), log))
    try:
        async with asyncio.timeout(READY_TIMEOUT_S):
            while True:
                status = await run_action(sandbox, settings.shell(ready or ":"), log)
                if starting.done() and starting.result():
                    raise invalid(f"the start command exited with status {starting.result()}")
                if not status:
                    return
                await asyncio.sleep(_READY_INTERVAL_S)
    except TimeoutError:
        raise invalid(f"the ready command failed for {READY_TIMEOUT_S} s") from None
    finally:
        starting.cancel()
        await asyncio.gather(starting, return_exceptions=True)
