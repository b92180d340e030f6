"""Starts a sandbox's job, and waits until it can run commands.

A sandbox's ID derives from the request's retry key, so repeats of a request wait for one sandbox.
If they all disconnect before any has received the ID, nobody could use it, so it is killed. Until
it is ready, it has a timeout for starting, which the client's own then replaces.
"""

from __future__ import annotations

import asyncio
import re
import secrets
from contextlib import closing, suppress
from http import HTTPStatus
from typing import TYPE_CHECKING, Annotated, Final

import msgspec
from msgspec.structs import replace

from maxwell.node.e2b.errors import E2bError, invalid, unsupported
from maxwell.node.e2b.guest_commands import AGENT, guest_path, run_command, start_command
from maxwell.node.e2b.network import NetworkRules, read_rules
from maxwell.node.e2b.sandbox import NotFound, Record, exit_of, find_sandbox, new_id
from maxwell.node.e2b.template_store import BASE, DEFAULT_USER
from maxwell.node.http.job_access import START_TIMEOUT_S
from maxwell.node.http.responses import encode
from maxwell.node.http.sandbox_submissions import TIMEOUT_S_MAX
from maxwell.records.api import models as api
from maxwell.records.api.exec_models import ExecRequest
from maxwell.records.api.sandbox_label import LABEL

if TYPE_CHECKING:
    from starlette.types import Message

    from maxwell.node.e2b.callers import Caller
    from maxwell.node.e2b.sandbox import Sandbox
    from maxwell.node.e2b.settings import E2bSettings
    from maxwell.node.e2b.template_store import Template
    from maxwell.util.clock import Clock

TIMEOUT_S: Final = 300
METADATA_BYTES_MAX: Final = 8 << 10
READY_TIMEOUT_S: Final = 300
_CLIENT_LEFT: Final = "its client left before it was ready"
_UNTIL_READY: Final = 'until "$0" -l -c "$1"; do sleep 0.2; done'

type Seconds = Annotated[int, msgspec.Meta(ge=0, le=TIMEOUT_S_MAX)]
type _Count = Annotated[int, msgspec.Meta(ge=1, le=1 << 24)]


class _AutoResume(msgspec.Struct, frozen=True):
    enabled: bool = False


class NewSandbox(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """The body of a creation request."""

    template_id: str = msgspec.field(default=BASE, name="templateID")
    timeout: Seconds | None = None
    cpu_count: _Count | None = None
    memory_mb: _Count | None = msgspec.field(default=None, name="memoryMB")
    auto_pause: bool | None = None
    auto_pause_memory: bool | None = None
    auto_resume: _AutoResume | None = None
    allow_internet_access: bool | None = msgspec.field(default=None, name="allow_internet_access")
    network: NetworkRules | None = None
    metadata: dict[str, str] | None = None
    env_vars: dict[str, str] | None = None
    paused_retention_seconds: object = None
    iam: object = None
    volume_mounts: object = None


class SandboxFactory:
    """Creates sandboxes under the operator's settings."""

    def __init__(self, settings: E2bSettings, clock: Clock) -> None:
        self._settings = settings
        self._clock = clock
        self._waiters: dict[str, int] = {}
        """The number of requests for each sandbox whose ID no client has received."""

    async def create(
        self,
        caller: Caller,
        body: NewSandbox,
        template: Template,
        retry_key: str = "",
        departure: asyncio.Future[Message] | None = None,
    ) -> Sandbox:
        """Returns a sandbox that is ready. `departure` completes when the client disconnects.

        Raises:
            E2bError: it was not created, or has been killed.
        """
        _check_features(body)
        seed = retry_key.encode() or secrets.token_bytes(32)
        sandbox = await self._submit(caller, body, template, seed)
        if sandbox.is_paused:
            return sandbox  # An earlier request with this key created it.
        if sandbox.id in self._waiters:
            self._waiters[sandbox.id] += 1
        preparation = asyncio.create_task(prepare_guest(sandbox, template))
        if departure is not None:
            await asyncio.wait((preparation, departure), return_when=asyncio.FIRST_COMPLETED)
            if departure.done():
                preparation.cancel()
                await self._leave(sandbox)
                raise E2bError(HTTPStatus.REQUEST_TIMEOUT, _CLIENT_LEFT)
        self._waiters.pop(sandbox.id, None)  # This client gets an answer, so others may leave.
        try:
            await preparation
            on_timeout = "pause" if body.auto_pause else "kill"
            timeout = TIMEOUT_S if body.timeout is None else body.timeout
            request = api.Timeout(timeout=f"{timeout} s", on_timeout=on_timeout)
            await sandbox.node.ask(api.Process, "POST", f"{sandbox.path}/timeout", request)
        except Exception as error:
            raise await _abandon(sandbox, error) from None
        return sandbox

    async def _submit(
        self, caller: Caller, body: NewSandbox, template: Template, seed: bytes
    ) -> Sandbox:
        name = new_id(seed, caller.grant_id)
        submission = self._submission(name, body, template, caller)
        await caller.node.ask(api.Submitted, "POST", "/processes", submission)
        try:
            sandbox = await find_sandbox(caller.node, name)
        except NotFound:
            ended = await exit_of(caller.node, name)
            if ended is None or ended.outcome != "killed":
                raise
            # This key's sandbox was killed, as when its client left. Derive the next ID.
            return await self._submit(caller, body, template, seed + b"\0")
        if submission.sandbox and submission.sandbox.labels == sandbox.settings.labels:
            self._waiters[name] = 0  # It has this request's token, so it is new.
        return sandbox

    async def _leave(self, sandbox: Sandbox) -> None:
        if (count := self._waiters.pop(sandbox.id, 0)) > 1:
            self._waiters[sandbox.id] = count - 1
        elif count:
            await kill_sandbox(sandbox, _CLIENT_LEFT)

    def _submission(
        self, name: str, body: NewSandbox, template: Template, caller: Caller
    ) -> api.Submission:
        rules = body.network or NetworkRules()
        rules = replace(rules, allow_internet_access=body.allow_internet_access)
        process: dict[str, object] = {
            "name": name,
            "command": [AGENT, "idle"],
            "image": template.image,
            "top_up": True,
            "env": {"E2B_SANDBOX": "true", "E2B_SANDBOX_ID": name, **(body.env_vars or {})},
            "cores": body.cpu_count or min(template.cores or 1, self._settings.cores_max),
        }
        if memory_mib := body.memory_mb or template.memory_mib:
            process["memory_max"] = f"{memory_mib} MiB"
        if hosts := self._settings.hosts:
            process["allow_hosts"] = hosts
        record = Record(
            template=body.template_id,
            token=secrets.token_hex(32),
            started_unix_ms=int(self._clock.wall_s() * 1_000),
            user=template.user,
            image_digest=template.digest,
            workdir=template.workdir,
            metadata=body.metadata or {},
            auto_resume=bool(body.auto_resume and body.auto_resume.enabled),
            is_private=rules.allow_public_traffic is False,
            request_host=rules.mask_request_host or "",
        )
        sandbox = api.NewSandbox(
            timeout=f"{START_TIMEOUT_S + (READY_TIMEOUT_S if template.ready_command else 0)} s",
            owner=caller.job.name if caller.job else "",
            stays=record.metadata.get("maxwell.stay") == "true",
            labels={LABEL: encode(record).decode()},
            network=read_rules(rules, hosts),
            wants_internet=bool(body.allow_internet_access),
        )
        return api.Submission(id=name, process=process, sandbox=sandbox)


async def kill_sandbox(sandbox: Sandbox, reason: str = "requested by its client") -> None:
    """Kills a sandbox, and waits briefly until it no longer counts towards a grant's limits."""
    await sandbox.node.ask(api.Process, "POST", f"{sandbox.path}/kill", api.Kill(reason=reason))
    await exit_of(sandbox.node, sandbox.id)


def _check_features(body: NewSandbox) -> None:
    features = {
        "volume mounts": body.volume_mounts,
        "workload identity tokens (iam)": body.iam,
        "paused_retention": body.paused_retention_seconds,
        "a pause without memory (keep_memory=False)": body.auto_pause_memory is False,
    }
    if used := [name for name, value in features.items() if value]:
        raise unsupported(used[0])
    if len(encode(body.metadata)) > METADATA_BYTES_MAX:
        raise invalid(f"metadata: larger than {METADATA_BYTES_MAX >> 10} KiB")
    host = body.network and body.network.mask_request_host
    if host and re.fullmatch(r"[!-~]{1,255}", host) is None:
        raise invalid(f"mask_request_host: invalid host {host[:80]!r}")


async def prepare_guest(sandbox: Sandbox, template: Template) -> None:
    """Adds the default user, and starts the template's own command."""
    added = await run_command(sandbox, ExecRequest(command=[AGENT, "add-user", DEFAULT_USER]))
    if added.exit_code:
        raise E2bError(HTTPStatus.INTERNAL_SERVER_ERROR, added.output)
    user, cwd = template.user, guest_path(sandbox, "")
    if template.start_command:
        command = ["/bin/bash", "-l", "-c", template.start_command]
        request = ExecRequest(command=command, user=user, cwd=cwd, detach=True, tag="start")
        with closing(await start_command(sandbox, request)) as events:
            while not (event := await events.next()).pid:
                if event.exit_code is not None:
                    raise invalid("the template's start command cannot run /bin/bash")
    if template.ready_command:
        command = ["/bin/sh", "-c", _UNTIL_READY, "/bin/bash", template.ready_command]
        request = ExecRequest(
            command=command, user=user, cwd=cwd, timeout_ms=READY_TIMEOUT_S * 1_000
        )
        if (await run_command(sandbox, request)).exit_code:
            raise invalid(f"the template's ready command failed for {READY_TIMEOUT_S} s")


async def _abandon(sandbox: Sandbox, error: Exception) -> Exception:
    """Kills a sandbox that did not become ready, and returns the error to report."""
    try:
        job = (await find_sandbox(sandbox.node, sandbox.id)).job
    except NotFound:
        ended = await exit_of(sandbox.node, sandbox.id)
        is_broke = ended is not None and ended.outcome == "bankrupt"
        status = HTTPStatus.PAYMENT_REQUIRED if is_broke else HTTPStatus.INTERNAL_SERVER_ERROR
        reason = "it was killed" if ended is None else ended.reason
        return E2bError(status, f"the sandbox failed to start: {reason}")
    with suppress(E2bError):
        await kill_sandbox(sandbox, "it did not become ready")
    if job.state == "pending":
        return E2bError(HTTPStatus.SERVICE_UNAVAILABLE, f"the sandbox did not start: {job.reason}")
    return error
