"""Resumes sandboxes, and repeats the preparation of those that have restarted from their disks."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from http import HTTPStatus
from typing import TYPE_CHECKING, Final
from weakref import WeakValueDictionary

from maxwell.node.e2b.creation import prepare_guest
from maxwell.node.e2b.errors import E2bError
from maxwell.node.e2b.sandbox import find_sandbox
from maxwell.node.e2b.template_store import Template
from maxwell.records.api import models as api
from maxwell.runtimes.vm.images.store import find_image
from maxwell.runtimes.vm.spec import GUEST_RUNTIME
from maxwell.util.shared_tasks import result_of

if TYPE_CHECKING:
    from maxwell.node.e2b.sandbox import Sandbox

_MARK: Final = {"path": f"{GUEST_RUNTIME}/prepared"}
"""A file in the guest's memory, which lasts exactly as long as its processes."""
_STOP_POLLS_MAX: Final = 150
_preparing: Final = WeakValueDictionary[str, asyncio.Task[None]]()


class Stopped(E2bError):
    """The node cannot run a sandbox, but has kept its files."""


async def ensure_running(sandbox: Sandbox, *, as_holder: bool = False) -> None:
    """Resumes a sandbox if it is paused, and waits until it is ready; raises `E2bError`."""
    was_paused = sandbox.is_paused
    if sandbox.settings.is_stopping:
        sandbox = await require_unstopped(sandbox)
    if was_paused:
        query = {"as_holder": int(as_holder)}
        try:
            await sandbox.node.ask(api.Process, "POST", f"{sandbox.path}/resume", query=query)
        except E2bError as error:
            if error.node_code != "MX2002":  # After a failed restore, it starts from its disk.
                raise
        sandbox = await require_unstopped(sandbox)
    # A VM that has started and never restarted still has its processes. Check any other.
    if not sandbox.job.restarts and sandbox.job.vm_state:
        return
    if (task := _preparing.get(sandbox.id)) is None or task.done():
        task = _preparing[sandbox.id] = asyncio.create_task(_prepare(sandbox))
    try:
        await result_of(task)
    except E2bError:
        now = await require_unstopped(sandbox)
        if now.is_paused or now.job.restarts == sandbox.job.restarts:
            raise
        await ensure_running(now)


async def require_unstopped(sandbox: Sandbox) -> Sandbox:
    """Returns a sandbox's new status, or raises `Stopped`."""
    for _ in range(_STOP_POLLS_MAX):
        if not (sandbox := await find_sandbox(sandbox.node, sandbox.id)).settings.is_stopping:
            break
        await asyncio.sleep(0.1)
    if reason := sandbox.settings.stop_reason:
        message = f"sandbox {sandbox.id} cannot run: {reason}; `connect` resumes it"
        if sandbox.settings.owner:
            message += "; if it ends with its job first, `maxwell recover` has its files"
        raise Stopped(HTTPStatus.BAD_GATEWAY, message)
    return sandbox


async def _prepare(sandbox: Sandbox) -> None:
    """Repeats `prepare_guest` after a restart, unless `_MARK` shows that this was done."""
    path, record = f"{sandbox.path}/files/data", sandbox.record
    try:
        (await sandbox.node.open("GET", path, query=_MARK)).close()
    except E2bError as error:
        if error.status != HTTPStatus.NOT_FOUND or error.node_code == "MX2002":
            raise
    else:
        return
    if not (await find_sandbox(sandbox.node, sandbox.id)).job.restarts:
        return
    template = Template("", record.image_digest, record.user)
    image = record.image_digest and await asyncio.to_thread(find_image, record.image_digest)
    if image and (info := image.template):
        template = template._replace(
            start_command=info.start_command, ready_command=info.ready_command
        )
    with suppress(E2bError):  # A broken start command must not lock the client out of its files.
        await prepare_guest(sandbox, template)
    await sandbox.node.ask(object, "PUT", path, query=_MARK)
