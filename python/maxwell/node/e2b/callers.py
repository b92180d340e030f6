"""Identifies the client of a control request by its API key.

A key belongs to the operator, to a *tenant* who holds a grant, or to one running job of either. A
job is *trusted* if it could read its submitter's key anyway. A sandbox belongs to the job that
created it. One that `stays` outlives that job, and has no owner until another job takes it over.
"""

from __future__ import annotations

import asyncio
from http import HTTPStatus
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.config.job_names import qualified_name, unqualified_name
from maxwell.errors import MaxwellError
from maxwell.node.e2b.errors import E2bError
from maxwell.node.e2b.keys import KEY_PATTERN, JobKey, open_job_key, open_key
from maxwell.node.e2b.node_calls import NodeCalls
from maxwell.node.e2b.sandbox import NotFound, Sandbox, find_sandbox
from maxwell.node.http.grant_auth import REQUEST_GRANT
from maxwell.node.rpc.messages import Done, UseSandbox
from maxwell.records.api import models as api
from maxwell.records.api.state_dir import E2B_ENV_FILE

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.types import ASGIApp

    from maxwell.node.http.app import PeerKeyOpener
    from maxwell.node.http.engine_client import EngineClient
    from maxwell.records.api.auth_token import ReloadingToken

PEER_KEY_S: Final = 30
"""How long a peer's answer about its key is used, and so how late a rotation takes effect."""


class Caller(NamedTuple):
    """The operator, a tenant, or a job of either."""

    node: NodeCalls
    """Has the caller's limits and view."""
    grant_id: str = ""
    """The ID of a tenant's root grant."""
    job: JobKey | None = None

    @property
    def job_name(self) -> str | None:
        """The name of the calling job in the caller's view."""
        if self.job is None:
            return None
        return unqualified_name(self.job.name) if self.grant_id else self.job.name

    def owns(self, sandbox: Sandbox) -> bool:
        """Returns whether a sandbox belongs to the calling job."""
        return sandbox.settings.owner == self.job_name

    def lists(self, sandbox: Sandbox, *, by_metadata: bool) -> bool:
        """A job lists its own sandboxes, so that its clean-up cannot kill those of others."""
        if sandbox.grant_id != self.grant_id:
            return False
        if self.job is None or self.owns(sandbox):
            return True
        is_sought = by_metadata or sandbox.settings.stays  # A trusted job may find ownerless ones.
        return self.job.is_trusted and is_sought and not sandbox.settings.owner

    async def require_active_grant(self) -> None:
        """Raises `E2bError` if a tenant's grant has ended. Call it before work outside a job."""
        if self.grant_id:
            await self.node.ask(list[api.Grant], "GET", "/grants")


class Callers:
    """Opens this node's keys, and in a cluster has the peers open theirs."""

    def __init__(
        self,
        app: ASGIApp,
        token: ReloadingToken,
        engine: EngineClient,
        ask_peers: PeerKeyOpener | None,
    ) -> None:
        self._app, self._token, self._engine, self._ask_peers = app, token, engine, ask_peers
        self._clock = engine.clock
        self._peer_keys: dict[str, tuple[str, float]] = {}  # Each key's grant, and its expiry here.
        self._asking = asyncio.Lock()

    async def of(self, request: Request) -> Caller:
        """Returns a request's caller, or raises `E2bError`."""
        key = request.headers.get("x-api-key", "")
        if (job := open_job_key(str(self._token), key)) is not None:
            await self._use(job)
            grant = job.grant
        elif (grant := open_key(str(self._token), key)) is None:
            grant = await self._open_peer_key(key)
        if grant is None:
            raise E2bError(
                HTTPStatus.UNAUTHORIZED,
                f"missing or invalid API key; use the one in the node's {E2B_ENV_FILE}, or from "
                "`maxwell grant e2b`",
            )
        if not grant:  # The operator's key has an empty grant.
            return Caller(NodeCalls(self._app), job=job)
        from maxwell.market.grants.token import read_grant

        return Caller(NodeCalls(self._app, grant), read_grant(grant).id, job)

    async def authorize(self, request: Request, caller: Caller) -> None:
        """Applies the limits of a job's key, and hands over a sandbox whose job has ended.

        A job may use its own sandboxes. A trusted job (see `JobKey`) may also use the others of
        its grant, but may only read or connect to those that another job owns.

        Raises:
            E2bError: the key does not permit the request.
        """
        job, path, is_read = caller.job, str(request.scope["path"]), request.method == "GET"
        is_about_images = "/templates" in path or path.endswith("/snapshots")
        # An upload link replaces a build's files, and a snapshot's ID opens another sandbox's.
        is_harmless = is_read and "hash" not in request.path_params and path != "/snapshots"
        if job and is_about_images and not (is_harmless or job.is_trusted):
            raise E2bError(
                HTTPStatus.FORBIDDEN,
                "a confined or VM job needs `--env E2B_API_KEY` to manage templates and snapshots",
            )
        if is_about_images:  # They belong to the root grant, which outlives a revoked sub-grant.
            await caller.require_active_grant()
        connects = path.endswith(("/connect", "/resume"))
        if not ((name := request.path_params.get("id")) and (job or connects)):
            return
        sandbox = await find_sandbox(caller.node, name)
        is_left = sandbox.settings.stays and not sandbox.settings.owner  # It has outlived a job.
        if is_left and (connects or (job and not job.is_trusted)):
            await self._use(
                job, qualified_name(name, sandbox.grant_id) if sandbox.grant_id else name
            )
            sandbox = await find_sandbox(caller.node, name)
        if job is None or caller.owns(sandbox):
            return
        if not job.is_trusted or sandbox.grant_id != caller.grant_id:
            raise NotFound(name)
        if (owner := sandbox.settings.owner) and not (is_read or connects):
            raise E2bError(HTTPStatus.FORBIDDEN, f"sandbox {name} belongs to job {owner}")

    async def warn_job(self, job: JobKey, warnings: tuple[str, ...]) -> bool:
        """Adds to a job's warnings. Returns False if it has ended."""
        try:
            await self._use(job, warnings=warnings)
        except E2bError:
            return False
        return True

    async def _use(
        self, job: JobKey | None, sandbox: str = "", warnings: tuple[str, ...] = ()
    ) -> None:
        name, registered_s = (job.name, job.registered_s) if job else ("", 0)
        request = UseSandbox(name, registered_s, sandbox, warnings)
        REQUEST_GRANT.set("")
        try:
            await self._engine.request(request, Done)
        except MaxwellError as error:
            if error.code != "MX2002":
                raise
            raise E2bError(HTTPStatus.UNAUTHORIZED, "the job of this API key has ended") from None

    async def _open_peer_key(self, key: str) -> str | None:
        if self._ask_peers is None or KEY_PATTERN.fullmatch(key) is None:
            return None
        if (grant := self._remembered(key)) is not None:
            return grant
        async with self._asking:  # Invalid keys must not flood the cluster.
            if (grant := self._remembered(key)) is not None:
                return grant
            if (grant := await self._ask_peers(key)) is not None:
                now_s = self._clock.monotonic_s()
                self._peer_keys = {k: v for k, v in self._peer_keys.items() if v[1] > now_s}
                self._peer_keys[key] = grant, now_s + PEER_KEY_S
        return grant

    def _remembered(self, key: str) -> str | None:
        grant, until_s = self._peer_keys.get(key, ("", 0.0))
        return grant if until_s > self._clock.monotonic_s() else None
