"""Finds the job behind a sandbox ID. All that the endpoint knows about it is in the job's label."""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import re
from base64 import b32encode
from contextlib import closing, suppress
from http import HTTPStatus
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from maxwell.config.job_names import qualified_name, unqualified_name
from maxwell.errors import MaxwellError
from maxwell.node.e2b.errors import E2bError
from maxwell.node.e2b.node_calls import successful
from maxwell.records.api import models as api
from maxwell.records.api.missing_nodes import MISSING_NODES_HEADER, describe_missing
from maxwell.records.api.sandbox_label import HIDDEN_TOKEN, LABEL

if TYPE_CHECKING:
    from maxwell.node.e2b.node_calls import NodeCalls

ID_PATTERN: Final = r"[a-z2-7]{24}(?:[0-9a-f]{16})?"
"""The job's name: a random part, followed by the ID of a tenant's grant."""
_RANDOM_LENGTH: Final = 24
_EXIT_WAIT_S: Final = 15


class Record(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The contents of a job's label. Paused sandboxes keep theirs across releases."""

    template: str
    token: str
    started_unix_ms: int
    user: str
    """The default user of commands and file operations."""
    image_digest: str = ""
    """The base of its snapshots. The image's name may have moved since."""
    workdir: str = ""
    """Their default directory; empty for the user's home."""
    metadata: dict[str, str] = {}
    auto_resume: bool = False
    is_private: bool = False
    """Whether a request to one of its ports needs the traffic token."""
    request_host: str = ""
    """Replaces the `Host` of such a request."""


class Sandbox(NamedTuple):
    """A sandbox that is running or paused."""

    id: str
    record: Record
    job: api.Process
    settings: api.Sandbox
    node: NodeCalls

    @property
    def path(self) -> str:
        """The job's path in the node API."""
        return _job_path(self.node, self.id)

    @property
    def is_paused(self) -> bool:
        return self.job.paused_by_user

    @property
    def grant_id(self) -> str:
        """The ID of a tenant's root grant; empty for the operator."""
        return self.id[_RANDOM_LENGTH:]

    @property
    def traffic_token(self) -> str:
        """Opens the sandbox's ports, but not its commands and files."""
        return hmac.new(self.record.token.encode(), b"traffic", "sha256").hexdigest()

    async def restart_timeout(self, timeout_s: int) -> None:
        body = api.Timeout(timeout=f"{timeout_s} s")
        await self.node.ask(api.Process, "POST", f"{self.path}/timeout", body)


class NotFound(E2bError):
    """A sandbox does not exist, has ended or is another tenant's. SDKs match the words."""

    def __init__(self, sandbox_id: str, reason: str = "") -> None:
        message = f"sandbox {sandbox_id[:64]} was not found"
        super().__init__(HTTPStatus.NOT_FOUND, f"{message}: {reason}" if reason else message)


def new_id(seed: bytes, grant_id: str) -> str:
    """Returns an ID with 120 bits of `seed`. Knowing it opens the sandbox's public ports."""
    return b32encode(hashlib.sha256(seed).digest())[:_RANDOM_LENGTH].decode().lower() + grant_id


async def find_sandbox(node: NodeCalls, sandbox_id: str) -> Sandbox:
    """Returns a sandbox that `node`'s client can see, or raises `E2bError`."""
    if re.fullmatch(ID_PATTERN, sandbox_id) is None:
        raise NotFound(sandbox_id)
    with closing(node.begin("GET", _job_path(node, sandbox_id))) as request:
        await request.write(b"", is_last=True)
        if await request.status() == HTTPStatus.NOT_FOUND:
            if missing := request.headers.get(MISSING_NODES_HEADER):
                message = f"cannot find sandbox {sandbox_id}: {describe_missing(missing)}"
                raise E2bError(HTTPStatus.SERVICE_UNAVAILABLE, message)
            raise NotFound(sandbox_id)
        job = msgspec.json.decode(await (await successful(request)).read_all(), type=api.Process)
    if (sandbox := sandbox_of(node, job)) is None or sandbox.record.token == HIDDEN_TOKEN:
        raise NotFound(sandbox_id, job.reason or "")
    return sandbox


async def exit_of(node: NodeCalls, sandbox_id: str) -> api.Process | None:
    """Returns the final status of a sandbox that is exiting, unless that takes long."""
    with suppress(TimeoutError, MaxwellError, E2bError):
        async with asyncio.timeout(_EXIT_WAIT_S):
            return await node.ask(api.Process, "GET", f"{_job_path(node, sandbox_id)}/wait")
    return None


async def list_sandboxes(node: NodeCalls) -> list[Sandbox]:
    """Returns the sandboxes that `node`'s client can see on live nodes, without their tokens."""
    jobs = await node.ask(list[api.Process], "GET", "/processes")
    return [sandbox for job in jobs if (sandbox := sandbox_of(node, job)) is not None]


def sandbox_of(node: NodeCalls, job: api.Process) -> Sandbox | None:
    """Returns None if a job is exiting, or is not one of the endpoint's."""
    name = unqualified_name(job.name)
    if not job.sandbox or job.outcome or re.fullmatch(ID_PATTERN, name) is None:
        return None
    # A tenant can submit any name and label through the node API.
    grant_id = job.account.removeprefix("grant:")[:16] if job.holder else ""
    with suppress(msgspec.DecodeError, RecursionError):
        record = msgspec.json.decode(job.sandbox.labels.get(LABEL, ""), type=Record)
        if name[_RANDOM_LENGTH:] == grant_id and record.token:
            return Sandbox(name, record, job, job.sandbox, node)
    return None


def _job_path(node: NodeCalls, sandbox_id: str) -> str:
    grant_id = "" if node.grant else sandbox_id[_RANDOM_LENGTH:]
    return f"/processes/{qualified_name(sandbox_id, grant_id) if grant_id else sandbox_id}"
