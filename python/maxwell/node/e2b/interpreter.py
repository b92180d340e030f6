"""Starts the server in `guest/`, which runs the code of `run_code`, on a sandbox's first call."""

from __future__ import annotations

import asyncio
from contextlib import closing, suppress
from http import HTTPStatus
from pathlib import Path
from typing import TYPE_CHECKING, Final

from maxwell.node.e2b.errors import E2bError
from maxwell.node.e2b.guest_commands import INTERPRETER_TAG, output_of, start_command
from maxwell.node.e2b.node_calls import successful
from maxwell.node.e2b.port_proxy import PortClosed, connect_port
from maxwell.node.e2b.template_store import DEFAULT_USER, INTERPRETER
from maxwell.node.e2b.work_slots import NamedLocks
from maxwell.node.http.job_access import START_TIMEOUT_S
from maxwell.records.api.exec_models import ExecRequest
from maxwell.runtimes.vm.spec import GUEST_RUNTIME

if TYPE_CHECKING:
    from maxwell.node.e2b.sandbox import Sandbox
    from maxwell.node.http.internal_request import InternalRequest

INTERPRETER_PORT: Final = 49_999
_SOURCES: Final = {
    path.name: path.read_bytes() for path in Path(__file__).with_name("guest").glob("*.py")
}
_DIRECTORY: Final = f"{GUEST_RUNTIME}/e2b"
_starting: Final = NamedLocks()


async def connect_interpreter(sandbox: Sandbox) -> InternalRequest:
    """Returns a connection to a sandbox's server; raises `E2bError` if that cannot start."""
    with suppress(PortClosed):
        return await connect_port(sandbox, INTERPRETER_PORT)
    async with _starting.of(sandbox.id):
        with suppress(PortClosed):
            return await connect_port(sandbox, INTERPRETER_PORT)
        await asyncio.gather(*(_copy(sandbox, name) for name in _SOURCES))
        try:
            await asyncio.wait_for(_start(sandbox), START_TIMEOUT_S)
        except TimeoutError:
            message = f"the sandbox's python3 did not start within {START_TIMEOUT_S} s"
            raise E2bError(HTTPStatus.GATEWAY_TIMEOUT, message) from None
    return await connect_port(sandbox, INTERPRETER_PORT)


async def _copy(sandbox: Sandbox, name: str) -> None:
    query = {"path": f"{_DIRECTORY}/{name}"}
    with closing(sandbox.node.begin("PUT", f"{sandbox.path}/files/data", query)) as request:
        await request.write(_SOURCES[name], is_last=True)
        await (await successful(request)).read_all()


async def _start(sandbox: Sandbox) -> None:
    request = ExecRequest(
        command=["python3", f"{_DIRECTORY}/server.py", str(INTERPRETER_PORT)],
        cwd=sandbox.record.workdir or f"/home/{DEFAULT_USER}",
        detach=True,
        tag=INTERPRETER_TAG,
    )
    output = b""
    with closing(await start_command(sandbox, request)) as events:
        while (event := await events.next()).exit_code is None:
            output = (output + output_of(event))[-2_000:]
            if event.stdout and output.endswith(b"ready\n"):
                return
    raise E2bError(
        HTTPStatus.BAD_REQUEST,
        f"run_code needs Python and IPython, which the template {INTERPRETER} has: "
        + output.decode(errors="replace").strip(),
    )
