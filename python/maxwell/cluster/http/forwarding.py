"""Forwards requests to the home node of the account or grant that pays for them.

With `--carry`, a job takes a copy of its directory to whichever node runs it. A batch's *carrier*
(`carry_node`) is the node that has the original. A retry packs that again, so it takes up to two
hops: `_retry` here, `_accept` and `_retry` on the carrier, and `_accept` on the batch's home.
"""

from __future__ import annotations

import asyncio
import secrets
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace
from starlette.requests import Request
from starlette.routing import Route

from maxwell.batch.code_digests import found_code
from maxwell.cluster.http.account_home_lookup import home_down_error
from maxwell.cluster.http.peer_process_lookup import PeerProcesses
from maxwell.cluster.http.submit import CarriedDirectory
from maxwell.cluster.jobs.spec import is_portable, to_submit_request, upload_files
from maxwell.cluster.jobs.vms.images import with_image_digest
from maxwell.cluster.jobs.vms.portability import is_plain_vm, pin_reason
from maxwell.config.tasks import TaskTemplate
from maxwell.errors import ConfigError, MaxwellError
from maxwell.node.http.handlers import read_submit_body
from maxwell.node.http.responses import encode, error_response, json_response
from maxwell.node.http.validation import read_json_body
from maxwell.node.rpc.messages import DEFAULT_ACCOUNT
from maxwell.records.api import models as api

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable

    from starlette.types import ASGIApp, Receive, Scope, Send

    from maxwell.batch.core.versions import FoundCode
    from maxwell.cluster.http.account_home_lookup import HomeNodes
    from maxwell.cluster.http.handlers import ClusterHandlers
    from maxwell.cluster.http.job_request_router import JobLocator
    from maxwell.cluster.http.proxy import ProxyClient
    from maxwell.cluster.member import Member
    from maxwell.config import ProcessConfig
    from maxwell.node.storage.uploads import UploadStore

_SUBMIT_PATH: Final = f"{api.API}/processes"
_CREATED: Final = 201


class _ForwardedSubmission(msgspec.Struct, frozen=True):
    submission: api.Submission
    directory: CarriedDirectory | None
    has_default_parallel: bool = False
    """Repeats the field of `submission`. A node of schema 9 sends both, but reads only this."""


class HomeForwarder:
    """Forwards requests whose paying account or grant is on another node.

    Attributes:
        routes: override the operator's routes on the node that the client connects to.
        home_routes: serve the operator's forwarded requests on the home node.
    """

    def __init__(
        self,
        member: Member,
        handlers: ClusterHandlers,
        homes: HomeNodes,
        proxy: ProxyClient,
        uploads: UploadStore,
        *,
        locator: JobLocator,
    ) -> None:
        self._member, self._handlers, self._homes = member, handlers, homes
        self._proxy, self._uploads, self._locator = proxy, uploads, locator
        self.routes: Final = [
            Route(_SUBMIT_PATH, self._submit, methods=["POST"]),
            Route(f"{_SUBMIT_PATH}/{{name}}/stdin", self._stdin, methods=["POST"]),
            Route(f"{_SUBMIT_PATH}/{{name}}/tasks", partial(self._read, handlers.tasks)),
            Route(f"{_SUBMIT_PATH}/{{name}}/copy", partial(self._read, handlers.batch_copy)),
            Route(f"{_SUBMIT_PATH}/{{name}}/private", partial(self._read, handlers.private_terms)),
            Route(f"{_SUBMIT_PATH}/{{name}}/retry", partial(self._read, handlers.retry_submission)),
        ]
        self.home_routes: Final = [Route(_SUBMIT_PATH, self._accept, methods=["POST"])]

    async def route_grant(self, token: str, is_owner: bool) -> ASGIApp | None:
        """Returns an application that proxies to the grant's home node, or None if that is here.

        Implements `GrantRouter`. The home node gives the client the permissions of a remote client.
        """
        node = await self._homes.of_token(token)
        if node == self._member.name:
            return None
        down = home_down_error("the grant", node)

        async def forward(scope: Scope, receive: Receive, send: Send) -> None:
            app = self._proxy.to(node, grant=token, unreachable=down)
            # Unix socket clients send paths instead of uploads. Only they may read local files.
            if is_owner and (scope["method"], scope["path"]) == ("POST", _SUBMIT_PATH):
                try:
                    submission = await read_json_body(
                        Request(scope, receive), api.Submission, has_tasks=True
                    )
                    # This route forwards standard input, but no directory.
                    if not is_portable(replace(submission, carry=False, attach=False)):
                        raise ConfigError(
                            f"the grant is on node {node}; through another node, it can run only "
                            "modules that use no local resources",
                            code="MX1009",
                            hint=f"submit the job on node {node}, or use --account with --carry",
                        )
                    spec = await asyncio.to_thread(upload_files, submission, self._uploads)
                    files = await asyncio.to_thread(self._stored, spec.files.values())
                    app = self._proxy.to(
                        node, grant=token, unreachable=down, body=encode(spec), files=files
                    )
                except (MaxwellError, OSError) as error:
                    app = error_response(error)
            await app(scope, receive, send)

        return forward

    def _stored(self, digests: Iterable[str]) -> tuple[str, ...]:
        """Omits the files that were uploaded with a grant, which only its home node has."""
        return tuple(digest for digest in digests if self._uploads.find(digest) is not None)

    async def _submit(self, request: Request) -> ASGIApp:
        submission = await read_submit_body(request)
        process = submission.process or {}
        if submission.is_retry:
            return await self._retry(submission)
        if isinstance(reference := process.get("account"), str):
            node, account = await self._homes.of_account(reference)
            submission = replace(submission, process=process | {"account": account})
            if node != self._member.name:
                return await self._forward(submission, account, node)
        return await self._take(submission)

    async def _take(self, submission: api.Submission) -> ASGIApp:
        names = await self._handlers.take(submission)
        return json_response(api.Submitted(processes=names), _CREATED)

    async def _home_of(self, batch: str) -> str:
        """Returns the node that has a batch, or this node if the name is unknown."""
        found = await self._locator.peer_process(batch)
        return self._member.name if found is None else str(found.node)

    async def _read(
        self, local_handler: Callable[[Request], Awaitable[ASGIApp]], request: Request
    ) -> ASGIApp:
        """Serves a request from a batch's home. The proxy does not hide an incomplete response."""
        name: str = request.path_params["name"]
        if (home := await self._home_of(name)) == self._member.name:
            return await local_handler(request)
        return self._proxy.to(home, grant=None, unreachable=home_down_error(repr(name), home))

    async def _retry(self, submission: api.Submission) -> ASGIApp:
        """Sends a retry to its batch's home, through the node that has its carried directory."""
        process = submission.process or {}
        name = str(process.get("name", ""))
        home = await self._home_of(name) if name else self._member.name
        carrier = self._member.reconciler.nodes.get(submission.carry_node)
        node = carrier.name if carrier and self._locator.is_up(carrier.name) else home
        if node == self._member.name and await self._handlers.router.lacks_directory(submission):
            node = home  # The home has the copy that was last sent.
        if node != self._member.name:
            what = repr(name) if node == home else f"the directory of {name!r}"
            body = encode(_ForwardedSubmission(submission, None, submission.has_default_parallel))
            down = home_down_error(what, node)
            return self._proxy.to(node, grant=None, unreachable=down, body=body)
        if home == node:
            return await self._take(submission)
        return await self._forward(submission, str(process.get("account", DEFAULT_ACCOUNT)), home)

    async def _forward(self, submission: api.Submission, account: str, node: str) -> ASGIApp:
        member = self._member
        if is_plain_vm(submission):  # It needs no `--carry`, and moves unless something pins it.
            config = (await to_submit_request(submission, self._uploads)).processes[0]
            submission = replace(submission, carry=not pin_reason(submission, config))
        # Piped input pins only a carried command. A module's is forwarded by `_stdin`.
        if not is_portable(submission if submission.carry else replace(submission, attach=False)):
            raise ConfigError(
                f"account {account!r} is on node {node} and cannot pay for a job that is pinned to "
                f"node {member.name}",
                code="MX1009",
                hint=f"submit the job on node {node}, or run a command with --carry and without "
                "piped input",
            )
        spec = await asyncio.to_thread(upload_files, submission, self._uploads)
        spec = await with_image_digest(spec)
        spec.id = spec.id or secrets.token_hex(16)
        if "judge" in (spec.process or {}):  # Only this node can check its files.
            parsed = await to_submit_request(spec, self._uploads)
            if spec.has_new_judge:
                await asyncio.to_thread(_check_new_judge, parsed.processes[0])
        directory = await self._handlers.router.pack(submission)
        if directory is not None:
            directory = replace(directory, code=await self._code_of(spec))
        forwarded = _ForwardedSubmission(spec, directory, spec.has_default_parallel)
        return self._proxy.to(
            node,
            grant=None,
            unreachable=home_down_error(f"account {account!r}", node),
            body=encode(forwarded),
            files=(*spec.files.values(), *([directory.digest] if directory else [])),
        )

    async def _code_of(self, spec: api.Submission) -> FoundCode | None:
        """Reads the code in the directory that a batch carries from this node."""
        parsed = await to_submit_request(spec, self._uploads)
        config, tasks = parsed.processes[0], parsed.tasks
        if not config.is_template:
            return None
        earlier = await self._locator.peer_process(config.name) if spec.is_retry else None
        if earlier is not None and (batch := earlier.batch) and batch.columns:
            tasks = TaskTemplate(list(batch.columns), folder=batch.task_folder, vary=batch.vary)
        return await asyncio.to_thread(found_code, config, tasks)

    async def _accept(self, request: Request) -> ASGIApp:
        forwarded = await read_json_body(request, _ForwardedSubmission, has_tasks=True)
        is_carrier = forwarded.submission.carry_node == self._member.name
        if is_carrier and forwarded.directory is None:  # A retry has come for its directory.
            return await self._retry(forwarded.submission)
        names = await self._handlers.router.submit(forwarded.submission, forwarded.directory)
        return json_response(api.Submitted(processes=names), _CREATED)

    async def _stdin(self, request: Request) -> ASGIApp:
        """Forwards standard input to an attached process, which runs on the home node."""
        name: str = request.path_params["name"]
        is_local = self._member.pinned.is_live(name)
        found = None if is_local else await PeerProcesses(self._member).find(name)
        if found is None:
            return await self._handlers.stdin(request)
        node = str(found.node)
        down = home_down_error(f"process {name!r}", node)
        return self._proxy.to(node, grant=None, unreachable=down)


def _check_new_judge(config: ProcessConfig) -> None:
    """Accepts a judge that works with or without task directories; only the home knows which."""
    from maxwell.runtimes.command.judge import check_judge

    try:
        check_judge(config, has_task_directories=True)
    except ConfigError:
        check_judge(config, has_task_directories=False)
