"""HTTP handlers that translate API requests into engine requests.

Most validate the request, send one message to the engine and encode its answer. A cluster
subclasses `Handlers`, which is why some methods here do little or ignore an argument. `_for_client`
is one of these hooks. `REQUEST_GRANT` has the client's grant token, and is empty for the operator.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import cached_property, partial
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace
from starlette.requests import ClientDisconnect
from starlette.responses import Response

from maxwell.batch.submission import with_total
from maxwell.batch.withheld_variables import changed_variables
from maxwell.config.batches import member_name, split_member_name
from maxwell.config.job_names import qualified_name, unqualified_name
from maxwell.config.umask import umask_hint
from maxwell.errors import ConfigError, MaxwellError, NodeError
from maxwell.market.grants.token import grant_of
from maxwell.node.http import price_list
from maxwell.node.http.added_tasks import with_only_added_tasks
from maxwell.node.http.batch_copy import COPIES_AT_ONCE_MAX, copy_response
from maxwell.node.http.engine_client import EventQueue, ProcessWatch
from maxwell.node.http.grant_auth import (
    OPERATOR_FILES,
    REQUEST_GRANT,
    check_submission,
    is_operator_with_grant,
    read_grant_limit,
    read_grant_terms,
    request_grant_id,
    restrict_tenant,
)
from maxwell.node.http.job_access import JobAccess
from maxwell.node.http.job_archive import ArchiveService
from maxwell.node.http.job_calls import calls_response, transcript_response
from maxwell.node.http.job_exec import ExecService
from maxwell.node.http.job_files import FileService
from maxwell.node.http.job_logs import LocalLogs, LogQuery, stream_logs
from maxwell.node.http.job_ports import connect_port
from maxwell.node.http.query import Query
from maxwell.node.http.responses import JSON_TYPE, ClosingStreamingResponse, encode, json_response
from maxwell.node.http.routes import CSV_TYPE, LINES_TYPE, METRICS_TYPE, TEXT_TYPE
from maxwell.node.http.sandbox_submissions import as_sandbox, read_network, read_timeout
from maxwell.node.http.short_names import NAME_PREFIX
from maxwell.node.http.streams import LogFollowThrottle, read_feed
from maxwell.node.http.task_listing import TaskListing
from maxwell.node.http.task_logs import task_attempt_logs
from maxwell.node.http.upload import receive_upload
from maxwell.node.http.validation import (
    check_in_place,
    has_options,
    read_account,
    read_bid,
    read_daily_limit,
    read_funding,
    read_json_body,
    read_submission,
)
from maxwell.node.http.work_directories import WorkDirectoryService
from maxwell.node.rpc import messages
from maxwell.node.rpc.batch_messages import GetRetrySubmission, GetTasks, RetrySubmission, TaskPage
from maxwell.node.storage.uploads import InsufficientStorage, UploadError
from maxwell.records.api import models as api
from maxwell.records.api.daily_usage import read_daily_usage
from maxwell.records.api.metrics_snapshot import MetricsSnapshot
from maxwell.records.api.state_dir import DATABASE_FILE
from maxwell.records.log_files import has_log, log_path
from maxwell.records.private_terms import PrivateTerms
from maxwell.util.file_trees.tenant_space import tenant_space

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from pathlib import Path

    from starlette.requests import Request

    from maxwell.node.http.engine_client import EngineClient
    from maxwell.node.http.recent_samples import History
    from maxwell.node.storage.uploads import UploadStore

INPUT_BYTES: Final = 64 << 10
"""Maximum amount of stdin data in flight to a process."""
_RESUME_HINT: Final = (
    f"to pass variables or other options, add them to the response of GET {api.API}/processes/NAME/"
    "retry?resume=1, and submit that"
)


class Handlers:
    """Implements each route in `ROUTES` as an attribute of the same name."""

    def __init__(
        self, engine: EngineClient, history: History, logs: Path, uploads: UploadStore
    ) -> None:
        self._engine = engine
        self._logs = logs
        self._history = history
        self._uploads = uploads
        self._throttle = LogFollowThrottle()
        self._directories = WorkDirectoryService(engine, uploads)
        self._probing = asyncio.Lock()
        self._copying = asyncio.Semaphore(COPIES_AT_ONCE_MAX)

        # The routes that enter a job.
        access = JobAccess(engine)
        commands, files, archives = ExecService(access), FileService(access), ArchiveService(access)
        self.exec, self.exec_input = commands.start, commands.input
        self.exec_commands = commands.commands
        self.files, self.file_action, self.file_events = files.entries, files.act, files.watch
        self.file_data, self.put_file_data = files.read, files.write
        self.archive, self.put_archive = archives.download, archives.upload
        self.port = partial(connect_port, access)

    async def submit(self, request: Request) -> Response:
        names = await self.take(await read_submit_body(request))
        return json_response(api.Submitted(processes=names), 201)

    async def take(self, submission: api.Submission) -> list[str]:
        """Validates a submission, sends it to the engine and returns the process names."""
        check_in_place(submission)
        return await self.submit_local(await with_only_added_tasks(self._engine, submission))

    async def submit_local(
        self, submission: api.Submission, warnings: tuple[str, ...] = ()
    ) -> list[str]:
        """Submits to this node's engine, and attaches `warnings` to the process."""
        uploads = self._client_uploads()
        try:
            check_submission(submission)
            await self._copy_operator_files(submission)
            operation = restrict_tenant(await read_submission(submission, uploads))
            operation = as_sandbox(operation, submission)
            operation = replace(operation, changed_env=await self._changed_env(submission))
            if operation.task_rows and REQUEST_GRANT.get():
                self._check_task_space(operation.task_rows.size_bytes)
            if "funds" not in (submission.process or {}):
                operation = replace(operation, is_funded=False)
            name = (submission.process or {}).get("name")
            if isinstance(name, str) and self._may_supersede(name):
                operation = replace(operation, supersedes=name)
            if warnings := warnings + self._submission_warnings():
                operation = replace(operation, warnings=operation.warnings + warnings)
            return await self._directories.submit(submission, operation)
        except MaxwellError as error:
            error.message = uploads.strip_store_paths(error.message)
            if error.code == UploadError.default_code and not isinstance(error, UploadError):
                # An error from the engine has its code, but not its class and HTTP status.
                raise InsufficientStorage(error.message, hint=error.hint) from error
            raise

    def _client_uploads(self) -> UploadStore:
        """Returns the store of the client's root grant, or else the operator's."""
        return self._uploads.of_grant(request_grant_id())

    async def _copy_operator_files(self, submission: api.Submission) -> None:
        """Gives a grant the operator's uploads that the operator submits with it."""
        digests = set(OPERATOR_FILES.get())
        if is_operator_with_grant():
            digests = {*submission.files.values(), submission.directory} - {""}
        if digests and REQUEST_GRANT.get():
            await self._check_holder()
            await asyncio.to_thread(self._client_uploads().copy_from, self._uploads, digests)

    def _check_task_space(self, size: int) -> None:
        if 2 * size > tenant_space(self._logs.parent).size_bytes:
            raise InsufficientStorage(
                "failed to store the task list: the node's disk is nearly full",
                hint="ask the node's owner to free some disk space",
            )

    def _may_supersede(self, name: str) -> bool:
        """Returns whether a job paid by a grant may reuse the name of an exited operator job."""
        return is_operator_with_grant()

    def _submission_warnings(self) -> tuple[str, ...]:
        """Returns warnings about this node's state to attach to a new job."""
        return ()

    async def upload(self, request: Request) -> Response:
        """Reports whether a file is already stored, or rejects one that would not fit."""
        await self._check_holder()
        digest, size = _digest(request), _query(request, "upload").number("bytes")
        uploads = self._client_uploads()
        found = await asyncio.to_thread(uploads.find, digest)
        if found is None:
            await asyncio.to_thread(uploads.check, digest, size)
        return json_response(api.Upload(digest=digest, bytes=found or 0, is_here=found is not None))

    async def take_upload(self, request: Request) -> Response:
        await self._check_holder()
        digest = _digest(request)
        size = await receive_upload(request, self._client_uploads(), digest)
        return json_response(api.Upload(digest=digest, bytes=size, is_here=True), 201)

    async def processes(self, request: Request) -> Response:
        include_exited = _query(request, "processes").flag("all")
        operation = messages.ListProcesses(include_exited, request.scope.get(NAME_PREFIX, ""))
        result = await self._engine.request(operation, messages.ProcessList)
        return json_response(result.processes)

    async def process(self, request: Request) -> Response:
        return await self._process_response(messages.GetProcess(_name(request), with_token=True))

    async def wait(self, request: Request) -> Response:
        watch = await self._engine.watch(_name(request))
        if watch.has_ended and watch.process.restart != "on-failure":
            return json_response(self._for_client(watch.process))
        return ClosingStreamingResponse(
            self._final_status(watch), JSON_TYPE, lambda: self._engine.unwatch(watch)
        )

    async def why(self, request: Request) -> Response:
        operation = messages.Explain(_name(request), bill=_query(request, "why").flag("bill"))
        result = await self._engine.request(operation, messages.Text)
        return Response(result.text, headers={"content-type": TEXT_TYPE})

    async def logs(self, request: Request) -> Response:
        """Streams a log. It seeks a missing attempt in the job's batch, then in earlier jobs."""
        query = LogQuery(request.query_params)
        if query.task:
            source = await self._open_task_logs(_name(request), query)
        else:
            source = await self._open_logs(_name(request), query)
        try:
            chunks = stream_logs(source, query, query.select(_name(request), source))
        except MaxwellError as missing:
            source.close()
            with suppress(ConfigError):
                return await task_attempt_logs(request, missing)
            if (namesake := await self._open_namesake_logs(_name(request), query)) is None:
                raise
            source, chunks = namesake, stream_logs(namesake, query, namesake.current())
        return ClosingStreamingResponse(chunks, query.media_type, source.close)

    async def calls(self, request: Request) -> Response:
        return await calls_response(request, self.logs, self._logs)

    async def transcript(self, request: Request) -> Response:
        _query(request, "transcript")  # Rejects unknown parameters.
        return await transcript_response(request, self.logs, self._logs)

    async def tasks(self, request: Request) -> Response:
        query = _query(request, "tasks")
        is_csv, only = query.flag("csv"), query.number("task")
        outputs = is_csv or query.flag("outputs")
        listing = TaskListing(request, self._engine, self._logs, only=only, outputs=outputs)
        lines = listing.lines(await listing.page(), is_csv=is_csv)
        return ClosingStreamingResponse(lines, CSV_TYPE if is_csv else LINES_TYPE, lambda: None)

    async def comparison(self, request: Request) -> Response:
        from maxwell.node.http.comparison import read_comparison

        _query(request, "comparison")  # Rejects unknown parameters.
        return json_response(await read_comparison(request))

    async def threshold(self, request: Request) -> Response:
        from maxwell.batch.views.threshold import ThresholdBuilder
        from maxwell.node.http.batch_rows import read_batch, read_rows

        _query(request, "threshold")  # Rejects unknown parameters.
        batch = await read_batch(request)
        builder = ThresholdBuilder(batch, request.query_params.get("solved_min"))
        await read_rows(request, batch, builder.add)
        return json_response(builder.threshold())

    async def batch_copy(self, request: Request) -> Response:
        with_judge = _query(request, "batch_copy").flag("with_judge")
        page = await self._engine.request(GetTasks(_name(request), count_max=1), TaskPage)
        name, _ = split_member_name(page.tasks[0].name)
        if grant_id := request_grant_id():
            name = qualified_name(unqualified_name(name), grant_id)
        return await copy_response(self._logs.parent, name, self._copying, with_judge=with_judge)

    async def private_terms(self, request: Request) -> Response:
        _query(request, "private_terms")  # Rejects unknown parameters.
        wanted = GetTasks(_name(request), count_max=0, with_private_terms=True)
        page = await self._engine.request(wanted, TaskPage)
        return json_response(page.private_terms or PrivateTerms())

    async def _kept_submission(self, wanted: GetRetrySubmission) -> api.Submission:
        kept = await self._engine.request(wanted, RetrySubmission)
        text = with_total(kept.text, kept.total_microusd)
        return msgspec.json.decode(text, type=api.Submission)

    async def _changed_env(self, retry: api.Submission) -> tuple[str, ...] | None:
        """Returns the variables that a retry changes. The engine cannot compare encrypted ones."""
        process = retry.process or {}
        if not (retry.is_retry and process.get("judge")):
            return ()
        try:
            wanted = GetRetrySubmission(str(process["name"]), is_resume=True)
            return changed_variables(await self._kept_submission(wanted), retry)
        except MaxwellError:
            return None  # The engine refuses the request, unless it repeats an accepted one.

    async def retry_submission(self, request: Request) -> Response:
        is_resume = _query(request, "retry_submission").flag("resume")
        return json_response(await self._next_submission(_name(request), is_resume=is_resume))

    async def _next_submission(self, name: str, *, is_resume: bool) -> api.Submission:
        submission = await self._kept_submission(GetRetrySubmission(name, is_resume))
        submission.process = (submission.process or {}) | {"name": unqualified_name(name)}
        check_submission(submission)  # The node's owner may have submitted it with the grant.
        return replace(submission, is_resume=is_resume)

    async def _open_task_logs(self, batch: str, query: LogQuery) -> LocalLogs:
        """Opens an exited attempt of a batch's task, whose name may now be that of a retry."""
        status = self._for_client(await self._status(batch))
        name, found = member_name(status.name, query.task), None
        directory = self._logs / query.kind
        if not status.node and has_log(log_path(directory, query.pid)):
            wanted_task = GetTasks(batch, query.task - 1, count_max=1)
            page = await self._engine.request(wanted_task, TaskPage)
            if any(query.pid in task.result.pids for task in page.tasks):
                found = replace(status, pid=query.pid)
        if found is None:  # In a cluster, a task's pid may be that of another node.
            wanted = messages.ListProcesses(all=True, prefix=name, batches=False)
            jobs = (await self._engine.request(wanted, messages.ProcessList)).processes
            found = next((job for job in jobs if (job.name, job.pid) == (name, query.pid)), None)
        if found is None:
            raise NodeError(f"the attempt with pid {query.pid} is not available", code="MX2002")
        query.follow = False
        return LocalLogs(self._engine, ProcessWatch(found), self._logs, query, self._throttle)

    async def _open_namesake_logs(self, name: str, query: LogQuery) -> LocalLogs | None:
        """Opens the earlier job of the same name that `previous` or `pid` selects, if any."""
        latest = await self._status(name)
        wanted = messages.ListProcesses(all=True, prefix=latest.name, batches=False)
        earlier = [
            job
            for job in (await self._engine.request(wanted, messages.ProcessList)).processes
            if job.name == latest.name and job.pid < latest.pid
            if query.previous or job.pid == query.pid
        ]
        if query.task or not earlier:
            return None
        query.follow = False
        watch = ProcessWatch(max(earlier, key=lambda job: job.pid))
        return LocalLogs(self._engine, watch, self._logs, query, self._throttle)

    async def _open_logs(self, name: str, query: LogQuery) -> LocalLogs:
        watch = await self._engine.watch(name)
        if watch.process.batch:
            self._engine.unwatch(watch)
            raise ConfigError(
                f"{name!r} is a batch, which has no log of its own",
                hint="select one of its jobs from `maxwell ps --all`",
            )
        return LocalLogs(self._engine, watch, self._logs, query, self._throttle)

    async def stdin(self, request: Request) -> Response:
        """Forwards the request body to a process's stdin, with backpressure."""
        name = _name(request)
        try:
            async for part in request.stream():
                for start in range(0, len(part), INPUT_BYTES):
                    await self._engine.request(
                        messages.WriteStdin(name, part[start : start + INPUT_BYTES]), messages.Done
                    )
        except ClientDisconnect:
            # Still close stdin, or the process would block on it forever.
            pass
        await self._engine.request(messages.WriteStdin(name, b"", is_last=True), messages.Done)
        return Response(status_code=204)

    async def directory(self, request: Request) -> Response:
        """Streams the changes to a VM's uploaded directory."""
        manifest = _query(request, "directory").flag("manifest")
        return await self._directories.download(_name(request), manifest=manifest)

    async def delete_directory(self, request: Request) -> Response:
        await self._directories.delete(_name(request))
        return Response(status_code=204)

    async def pause(self, request: Request) -> Response:
        status = await self._pause_or_resume(messages.Pause(_name(request)))
        return json_response(self._for_client(status))

    async def resume(self, request: Request) -> Response:
        """Ends a pause, or submits the next run of a finished batch."""
        name, query = _name(request), _query(request, "resume")
        if await has_options(request):
            await self._refuse_batch_options(name)
        role = "holder" if query.flag("as_holder") else "owner"
        status = await self._pause_or_resume(messages.Resume(name, role))
        batch = status.batch
        has_stopped = status.outcome and batch and (batch.has_unfinished or batch.has_judge_files)
        lacks_grant = grant_of(status.account) and not REQUEST_GRANT.get()
        # The next run is a new submission, which for a grant's batch needs that grant's token.
        if has_stopped and not lacks_grant and not query.flag("only_unpause"):
            status = await self._resume_batch(name)
        return json_response(self._for_client(status))

    async def _pause_or_resume(self, operation: messages.Pause | messages.Resume) -> api.Process:
        return (await self._engine.request(operation, messages.ProcessList)).processes[0]

    async def _status(self, name: str) -> api.Process:
        found = await self._engine.request(messages.GetProcess(name), messages.ProcessList)
        return found.processes[0]

    async def _refuse_batch_options(self, name: str) -> None:
        if (await self._status(name)).batch:
            raise ConfigError("this request takes no body", code="MX1009", hint=_RESUME_HINT)

    async def _resume_batch(self, name: str) -> api.Process:
        submission = await self._next_submission(name, is_resume=True)
        try:
            await self.take(submission)
        except MaxwellError as error:
            if error.code in {"MX1004", "MX1009"}:  # It needs a variable, or `allows_new_agent`.
                error.hint = _RESUME_HINT
            raise
        return await self._status(name)

    async def kill(self, request: Request) -> Response:
        reason = (await read_json_body(request, api.Kill)).reason
        return await self._process_response(messages.Kill(_name(request), reason))

    async def fund(self, request: Request) -> Response:
        body = await read_json_body(request, api.Fund)
        return await self._process_response(read_funding(body, _name(request)))

    async def timeout(self, request: Request) -> Response:
        body = await read_json_body(request, api.Timeout)
        return await self._process_response(read_timeout(body, _name(request)))

    async def network(self, request: Request) -> Response:
        body = await read_json_body(request, api.Network)
        return await self._process_response(read_network(body, _name(request)))

    async def bid(self, request: Request) -> Response:
        body = await read_json_body(request, api.Bid)
        return await self._process_response(read_bid(body, _name(request)))

    async def node(self, request: Request) -> Response:
        return json_response(
            (await self._engine.request(messages.GetNode(), messages.NodeInfo)).node
        )

    async def vm(self, request: Request) -> Response:
        """Names the monitor that a new VM would use, and the current step of preparing one."""
        from maxwell.runtimes.vm.monitors.selection import select_backend

        await self._check_holder()
        emulate = _query(request, "vm").flag("emulate")
        async with self._probing:
            backend = await asyncio.to_thread(select_backend, emulate=emulate)
        grant = REQUEST_GRANT.set("")  # A holder sees only this field of the node's status.
        try:
            node = (await self._engine.request(messages.GetNode(), messages.NodeInfo)).node
        finally:
            REQUEST_GRANT.reset(grant)
        return json_response(
            api.VmSupport(
                backend=backend.description,
                is_emulated=backend.is_emulated,
                progress=node.vm_progress,
            )
        )

    async def history(self, request: Request) -> Response:
        return json_response(list(self._history.samples))

    async def accounts(self, request: Request) -> Response:
        return json_response(
            (await self._engine.request(messages.ListAccounts(), messages.AccountList)).accounts
        )

    async def open_account(self, request: Request) -> Response:
        operation = read_account(await read_json_body(request, api.NewAccount))
        return json_response(await self._changed_account(operation), 201)

    async def fund_account(self, request: Request) -> Response:
        fund = await read_json_body(request, api.Fund)
        operation = read_funding(fund, _name(request), is_account=True)
        return json_response(await self._changed_account(operation))

    async def limit_account(self, request: Request) -> Response:
        body = await read_json_body(request, api.AccountLimit)
        operation = messages.LimitAccount(_name(request), read_daily_limit(body.spend_max))
        return json_response(await self._changed_account(operation))

    async def close_account(self, request: Request) -> Response:
        operation = messages.CloseAccount(_name(request))
        return json_response(await self._changed_account(operation))

    async def _changed_account(self, operation: messages.Operation) -> api.Account:
        return (await self._engine.request(operation, messages.AccountList)).accounts[0]

    async def supply(self, request: Request) -> Response:
        return json_response(
            (await self._engine.request(messages.GetSupply(), messages.SupplyResult)).supply
        )

    async def make_grant(self, request: Request) -> Response:
        operation = read_grant_terms(await read_json_body(request, api.NewGrant))
        return json_response((await self._engine.request(operation, messages.GrantMade)).made, 201)

    async def grants(self, request: Request) -> Response:
        return json_response(
            (await self._engine.request(messages.ListGrants(), messages.GrantList)).grants
        )

    async def limit_grant(self, request: Request) -> Response:
        operation = read_grant_limit(await read_json_body(request, api.GrantLimit))
        return json_response((await self._engine.request(operation, messages.GrantList)).grants[0])

    async def grant_env(self, request: Request) -> Response:
        """See `ModelKeyApp.issuing`."""
        body = await read_json_body(request, api.NewGrantEnv)
        if (issue := request.scope.get("issue_key")) is None:
            raise ConfigError("a node issues model keys only to its own clients", code="MX1009")
        return json_response(await issue(body, request.scope))

    async def revoke_grant(self, request: Request) -> Response:
        operation = messages.Revoke((await read_json_body(request, api.Revocation)).grant)
        return json_response((await self._engine.request(operation, messages.GrantList)).grants[0])

    async def usage(self, request: Request) -> Response:
        """Returns daily usage per account, as of the last commit."""
        query = _query(request, "usage")
        days = asyncio.to_thread(
            read_daily_usage,
            self._logs.parent / DATABASE_FILE,
            query.day("since"),
            query.day("until"),
        )
        return json_response(await days)

    async def prices(self, request: Request) -> Response:
        _query(request, "prices")
        return await price_list.show_prices()

    async def update_prices(self, request: Request) -> Response:
        is_fresh = _query(request, "update_prices").flag("fresh")
        return await price_list.update_prices(request, is_fresh=is_fresh)

    async def reset_prices(self, request: Request) -> Response:
        _query(request, "reset_prices")
        return await price_list.reset_prices()

    async def events(self, request: Request) -> Response:
        query = _query(request, "events")
        feed = EventQueue(samples=query.flag("samples"), pauses=query.flag("pauses"))
        self._engine.subscribe(feed)
        return ClosingStreamingResponse(
            self._event_lines(request, feed), LINES_TYPE, lambda: self._engine.unsubscribe(feed)
        )

    def _event_lines(self, request: Request, feed: EventQueue) -> AsyncIterator[bytes]:
        return read_feed(feed)

    async def metrics(self, request: Request) -> Response:
        from maxwell.views.node_metrics import metrics_text

        snapshot = await self._engine.request(messages.GetMetrics(), MetricsSnapshot)
        return Response(metrics_text(snapshot), headers={"content-type": METRICS_TYPE})

    async def openapi(self, request: Request) -> Response:
        return Response(self._description, media_type=JSON_TYPE)

    async def page(self, request: Request) -> Response:
        return self._page

    @cached_property
    def _description(self) -> bytes:
        from maxwell.node.http.openapi import openapi_document

        return encode(openapi_document())

    @cached_property
    def _page(self) -> Response:
        from maxwell.node.http.web_ui import page_response

        return page_response()

    async def _check_holder(self) -> None:
        """Validates the client's grant, if any. For handlers that do not call the engine."""
        if REQUEST_GRANT.get():
            await self._engine.request(messages.ListGrants(), messages.GrantList)

    async def _process_response(self, operation: messages.Operation) -> Response:
        found = (await self._engine.request(operation, messages.ProcessList)).processes[0]
        return json_response(self._for_client(found))

    async def _final_status(self, watch: ProcessWatch) -> AsyncIterator[bytes]:
        while True:
            while not watch.has_ended:
                await watch.wait_for_update()
            may_restart = watch.process.restart == "on-failure"
            if not (may_restart and await self._engine.follow_restart(watch)):
                break
        yield encode(self._for_client(watch.process))

    def _for_client(self, process: api.Process) -> api.Process:
        """Returns the engine's status as clients see it. A cluster node adds its name."""
        return process


def _name(request: Request) -> str:
    name: str = request.path_params["name"]
    return name


def _digest(request: Request) -> str:
    digest: str = request.path_params["digest"]
    return digest.lower()


async def read_submit_body(request: Request) -> api.Submission:
    """Reads a submission, and applies the query parameters and the default judge-only columns."""
    submission = await read_json_body(request, api.Submission, has_tasks=True)
    if "has_default_parallel" in request.query_params:
        submission.has_default_parallel |= _query(request, "submit").flag("has_default_parallel")
    if submission.umask is None and "umask" in request.query_params:
        submission.umask = _query(request, "submit").number("umask")
        digits = request.query_params["umask"]
        if digits.startswith("0") and submission.umask > 7:
            raise ConfigError(
                f"umask: expected a decimal number without a leading zero, found {digits}",
                code="MX1006",
                hint=umask_hint(digits),
            )
    if submission.tasks is None or REQUEST_GRANT.get():  # A grant's job cannot have a judge.
        return submission
    from maxwell.client.task_lists.answer_keys import with_hidden_keys

    return await asyncio.to_thread(with_hidden_keys, submission)


def _query(request: Request, route: str) -> Query:
    return Query(route, request.query_params)
