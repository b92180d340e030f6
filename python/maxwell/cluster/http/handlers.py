"""HTTP handlers that extend the single-node API to all jobs in the cluster.

`ClusterHandlers` finds the node for an operator's request, and `LocalHandlers` answers it there. A
cluster job has a row in the store. A *pinned* process has none, because it stays on its node.
`REQUEST_GRANT` is set if the client is the holder of a grant, whose jobs are all pinned.

Most methods of `ClusterHandlers` first ask `JobLocator` for the job's row. They answer from the row
if no node can, and otherwise use `row.node`. Without a row, the name is that of a job whose row was
deleted (`_pruned_job`), or of a batch or pinned process, whose node `route_to_owner` finds.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace
from starlette.responses import Response, StreamingResponse
from starlette.routing import Route

from maxwell.batch.submission import with_total
from maxwell.cluster.core import vm_rows
from maxwell.cluster.core.job_status import (
    describe_funding_wait,
    describe_status,
    download_advice,
    failure_of,
    has_kept_result,
    is_delivering,
    process_of,
)
from maxwell.cluster.core.move_explanation import describe_cost, describe_history
from maxwell.cluster.core.outdated_peers import outdated_peers_error
from maxwell.cluster.core.provider_reach import describe_failures, is_cut_off
from maxwell.cluster.http.batches.wait import wait_through_takeover
from maxwell.cluster.http.fund import JobFunding
from maxwell.cluster.http.job_logs import ClusterLogs
from maxwell.cluster.http.job_registration import cluster_timeout_error
from maxwell.cluster.http.job_request_router import JobLocator, with_node_down
from maxwell.cluster.http.keys.bills import total_of
from maxwell.cluster.http.keys.call_lists import KEY_NAME, KeyCallLists
from maxwell.cluster.http.kill import JobKiller
from maxwell.cluster.http.peer_process_lookup import PEER_TIMEOUT_S
from maxwell.cluster.http.process_list import ProcessLister
from maxwell.cluster.http.results import ResultReader
from maxwell.cluster.http.revocations import revoke
from maxwell.cluster.http.row_updates import local_only_text, update_row
from maxwell.cluster.http.samples import with_cluster_samples
from maxwell.cluster.http.submit import PLACEMENT_TIMEOUT_S, SubmissionRouter
from maxwell.cluster.jobs.name_reservations import NAMES_PATH
from maxwell.cluster.jobs.result_search import Wanted
from maxwell.cluster.jobs.spec import is_portable
from maxwell.cluster.jobs.vms.portability import is_plain_vm
from maxwell.cluster.node_api_models import NODES
from maxwell.config.account_names import is_qualified
from maxwell.config.batches import member_name, split_member_name
from maxwell.errors import ConfigError, MaxwellError, NodeError
from maxwell.node.http.grant_auth import REQUEST_GRANT
from maxwell.node.http.handlers import Handlers
from maxwell.node.http.job_logs import LogQuery
from maxwell.node.http.query import Query
from maxwell.node.http.responses import JSON_TYPE, ClosingStreamingResponse, encode, json_response
from maxwell.node.http.short_names import NAME_PREFIX
from maxwell.node.http.task_logs import task_attempt_logs
from maxwell.node.http.validation import read_funding, read_json_body
from maxwell.node.rpc import messages
from maxwell.node.rpc.batch_messages import GetRetrySubmission, RetrySubmission
from maxwell.node.rpc.ledger_messages import Ledgers, ListHoldings
from maxwell.records.api import models as api

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable
    from pathlib import Path

    from starlette.requests import Request
    from starlette.types import ASGIApp

    from maxwell.cluster.core.state_schema import JobRow
    from maxwell.cluster.http.batches.submitter import BatchSubmitter
    from maxwell.cluster.http.usage import ClusterUsage
    from maxwell.cluster.member import Member
    from maxwell.node.http.engine_client import EngineClient, EventQueue
    from maxwell.node.http.recent_samples import History
    from maxwell.node.storage.uploads import UploadStore

BATCH_TIMEOUT_S: Final = PEER_TIMEOUT_S / 3
"""Limits the wait for a batch's running jobs, because a peer may be waiting for its status."""
BRIEF_WAIT_S: Final = 0.1
"""A longer wait gets a streamed response, which costs more but notices a client that has left."""
_process_decoder: Final = msgspec.json.Decoder(api.Process)


class LocalHandlers(Handlers):
    """Serves requests for local processes, adding this node's name to responses."""

    cluster_usage: ClusterUsage
    batches: BatchSubmitter
    cluster_app: ASGIApp | None = None
    """Serves the requests that a listing makes for a peer, because its logs are on any node."""

    def __init__(
        self,
        engine: EngineClient,
        history: History,
        logs: Path,
        uploads: UploadStore,
        member: Member,
    ) -> None:
        super().__init__(engine, history, logs, uploads)
        self._member = member
        self.name = member.name
        self._locator = JobLocator(member, engine)
        self._lister = ProcessLister(member, engine, self._locator)
        self.killer: Final = JobKiller(member, self._process_response)

    async def process(self, request: Request) -> Response:
        batch = await self._spread_batch(request)
        return await super().process(request) if batch is None else json_response(batch)

    async def tasks(self, request: Request) -> Response:
        """Streams the table of a local batch, with the outputs that any node keeps."""
        if self.cluster_app is not None:
            request.scope["app"] = self.cluster_app
        return await super().tasks(request)

    async def _spread_batch(self, request: Request) -> api.Process | None:
        """Returns a local batch that has active cluster jobs, with their usage added."""
        name: str = request.path_params["name"]
        if REQUEST_GRANT.get() or not self._member.pinned.is_live(name):
            return None
        nodes = {
            row.node
            for row in self._member.reconciler.unsettled.values()
            if row.state != "ended" and split_member_name(row.name)[0] == name
        }
        if not nodes:
            return None
        wanted = messages.ListProcesses(prefix=name)
        listed = await self._lister.processes(wanted, nodes, timeout_s=BATCH_TIMEOUT_S)
        return next((p for p in listed if p.name == name and p.batch), None)

    async def why(self, request: Request) -> Response:
        """Explains a local process's state, its moves, and why it has not left this node."""
        if (batch := await self._spread_batch(request)) is not None:
            from maxwell.batch.views.summary import explain_batch

            text = explain_batch(batch) + self._describe_provider_wait(batch.name)
            text += self._describe_unreachable(batch.name)
            return Response(text, media_type="text/plain")
        response = await super().why(request)
        if REQUEST_GRANT.get():
            return response
        name, reconciler = request.path_params["name"], self._member.reconciler
        listing = await self._engine.request(messages.GetProcess(name), messages.ProcessList)
        process, row = listing.processes[0], await self._member.rows.find_job(name)
        row = row and reconciler.with_local_state(row)
        text = ""
        if row is not None and (row.node, row.pid) == (self.name, process.pid):
            text = describe_history(row)
            text += describe_cost(row, process, process.price_ppm or reconciler.metrics.price_ppm)
            if process.outcome is None:
                text += self._describe_pending_move(row)
            text += describe_failures(row, reconciler.nodes.values())
        elif process.batch:
            text = self._describe_unreachable(process.name)
        elif process.vm_state and process.outcome is None and self._is_evacuating:
            text = f"It stays on node {self.name} because it is not a cluster job"
            # A VM that is pinned for any other reason has a warning, which the text includes.
            why = ": it was submitted with a grant, in a fleet file or without NATS"
            text += f"{'' if process.warnings else why}.\n"
        return Response(bytes(response.body) + text.encode(), media_type="text/plain")

    def _describe_provider_wait(self, batch: str) -> str:
        """Explains the wait of a batch's next job, if only some nodes have its provider."""
        rows = self._member.reconciler.unsettled.values()
        waiting = (row for row in rows if row.batch == batch and row.state == "waiting")
        return next((describe_status(row) for row in waiting if row.providers), "")

    def _describe_unreachable(self, batch: str) -> str:
        """Names the nodes that cannot reach a batch's provider."""
        reconciler = self._member.reconciler
        row = next((row for row in reconciler.jobs.values() if row.batch == batch), None)
        return "" if row is None else describe_failures(row, reconciler.nodes.values())

    @property
    def _is_evacuating(self) -> bool:
        leases = self._member.reconciler.leases
        return leases.is_draining or leases.is_overheated

    def _describe_pending_move(self, row: JobRow) -> str:
        """Explains why a running job is still on this node, if it should leave."""
        reconciler = self._member.reconciler
        attempt = reconciler.attempts.get(row.name)
        if attempt is not None and attempt.move.is_active:
            return f"It is moving to node {attempt.move.target}.\n"
        local = reconciler.nodes.get(self.name)
        if local and not row.is_movable and is_cut_off(row, local, reconciler.nodes.values()):
            return f"It stays on node {self.name} because of --restart never.\n"
        if not (row.is_movable and self._is_evacuating):
            return ""
        home = reconciler.nodes.get(row.home)
        if not row.grants and (row.home == self.name or (home and home.state == "draining")):
            return describe_funding_wait(row)
        if row.vm is None:
            return ""
        return f"It stays on node {self.name} until another node can take its VM.\n"

    async def _kept_submission(self, wanted: GetRetrySubmission) -> api.Submission:
        """Decrypts the submission, and names its account as this node does now."""
        if REQUEST_GRANT.get():
            return await super()._kept_submission(wanted)
        name = wanted.name
        await self.batches.await_corrections(name)
        kept = await self._engine.request(wanted, RetrySubmission)
        text = with_total(self._member.env.decrypt_json(kept.text), kept.total_microusd)
        submission = msgspec.json.decode(text, type=api.Submission)
        status = await self._locator.local_process(name)
        process = submission.process or {}
        submitted_account = str(process.get("account", ""))
        if status is not None and (is_qualified(status.account) or is_qualified(submitted_account)):
            submission.process = process | {"account": status.account}
        return submission

    def _submission_warnings(self) -> tuple[str, ...]:
        if not self._member.reconciler.leases.is_draining:
            return ()
        return (f"node {self.name} is drained, but the job is pinned to it and runs there anyway",)

    async def calls(self, request: Request) -> Response:
        """Also lists the calls that a model key made while other nodes held its grant."""
        key = await self._find_key(request)
        response = await super().calls(request)
        if key is not None and isinstance(response, StreamingResponse):
            lists = KeyCallLists(self._member, self._locator)
            response.body_iterator = lists.after_other_nodes(key, response.body_iterator)
        return response

    async def _find_key(self, request: Request) -> api.Process | None:
        """Returns the requested process if it is named like a key, and the client may see it."""
        name: str = request.path_params["name"]
        if not KEY_NAME.fullmatch(name):
            return None
        key = None if REQUEST_GRANT.get() else await self._locator.peer_process(name)
        return key or await self._locator.local_process(name)

    async def _moved_key_status(self, request: Request) -> Response | None:
        """Returns the total bill of a model key that several nodes have billed, or else None."""
        parts = await self._lister.key_bills.parts_of(await self._find_key(request))
        return json_response(total_of(parts)) if len(parts) > 1 else None

    async def _explain_moved_key(self, request: Request) -> Response | None:
        """Like `_moved_key_status`, for `why`."""
        parts = await self._lister.key_bills.parts_of(await self._find_key(request))
        return await self._lister.key_bills.explain(parts) if len(parts) > 1 else None

    async def revoke_grant(self, request: Request) -> Response:
        """Also names the nodes that the revocation has not reached."""
        operation = messages.Revoke((await read_json_body(request, api.Revocation)).grant)
        return json_response(await revoke(self._member, self._engine, operation))

    async def usage(self, request: Request) -> Response:
        """Returns this node's daily usage and reserved credits."""
        return await self.cluster_usage.add_reservations(request, await super().usage(request))

    async def fund(self, request: Request) -> Response:
        """Also passes a batch's raised total on to its jobs on any node, and replicates it."""
        funding = read_funding(await read_json_body(request, api.Fund), request.path_params["name"])
        result = await self._engine.request(funding, messages.ProcessList)
        if result.is_cluster_batch:
            await JobFunding(self._member, self._engine).follow_total(result.processes[0])
            await self._await_replication(funding)
        return json_response(self._for_client(result.processes[0]))

    async def kill(self, request: Request) -> Response:
        """Kills a local process or batch.

        A peer whose schema is too old for a job's row also uses this endpoint to kill the job.
        """
        if REQUEST_GRANT.get():
            return await super().kill(request)
        name: str = request.path_params["name"]
        reason = (await read_json_body(request, api.Kill)).reason
        attempt = self._member.reconciler.attempts.get(name)
        if attempt is not None and attempt.is_active:
            return await self.killer.kill_local(name, reason)
        kill = messages.Kill(name, reason)
        result = await self._engine.request(kill, messages.ProcessList)
        if result.is_cluster_batch:
            await self.batches.confirm_kill(kill)
        return json_response(self._for_client(result.processes[0]))

    async def pause(self, request: Request) -> Response:
        return await self._set_paused(request, super().pause, is_paused=True)

    async def resume(self, request: Request) -> Response:
        return await self._set_paused(request, super().resume, is_paused=False)

    async def _pause_or_resume(self, operation: messages.Pause | messages.Resume) -> api.Process:
        """Also replicates the change to a portable batch, so that it survives this node."""
        result = await self._engine.request(operation, messages.ProcessList)
        if result.is_cluster_batch and isinstance(operation, messages.Pause):
            await self.batches.confirm_pause(operation.name)
        elif result.is_cluster_batch:
            await self._await_replication(operation)
        return result.processes[0]

    async def _await_replication(self, operation: messages.Operation) -> None:
        """Waits until the cluster has stored the effect of a request that the engine has served."""
        assert self._engine.replication is not None
        async with self._engine.replication(operation):
            pass

    async def _set_paused(
        self, request: Request, apply: Callable[[Request], Awaitable[Response]], *, is_paused: bool
    ) -> Response:
        """Responds once a cluster job's row has the new state too, for its later attempts."""
        name: str = request.path_params["name"]
        attempt = self._member.reconciler.attempts.get(name)
        response = await apply(request)
        attempt = attempt or self._member.reconciler.attempts.get(name)
        if attempt is None or REQUEST_GRANT.get():
            return response

        def change(row: JobRow) -> JobRow:
            is_next = row.state == "waiting" or attempt.is_for(row)
            return replace(row, is_paused=is_paused) if is_next else row

        done = "paused" if is_paused else "resumed"
        failure = local_only_text(name, done, self.name)
        row = await update_row(self._member, name, attempt.id, change, failure=failure)
        if row is not None and row.state != "ended" and row.is_paused != is_paused:
            raise NodeError(
                f"{name!r} was {done} on node {self.name} only, and has restarted since",
                code="MX2030",
                hint="repeat the command",
            )
        return response

    async def _process_response(self, operation: messages.Operation) -> Response:
        found = (await self._engine.request(operation, messages.ProcessList)).processes[0]
        self._remember_bid(operation, found)
        return json_response(self._for_client(found))

    def _for_client(self, process: api.Process) -> api.Process:
        return replace(self._with_result_notes(process), node=self.name)

    def _with_result_notes(self, process: api.Process) -> api.Process:
        """Warns if a job waits for its copies, or a finished batch's directory is out of reach."""
        process = self._member.results.with_warning(process)
        for row in self._member.jobs.values() if process.batch and process.outcome else ():
            is_kept = row.batch == process.name and row.folder != row.sent and has_kept_result(row)
            if is_kept and (row.awaits_space or not self._locator.is_up(row.directory_node)):
                is_member = row.directory_node in self._member.reconciler.members
                state = "is down or full" if is_member else "was removed"
                where = f"its directory is on node {row.directory_node}, which {state}"
                note = f"{where}; {download_advice(process.name)}"
                return replace(process, warnings=(*process.warnings, note))
        return process

    def _remember_bid(self, operation: object, process: api.Process) -> None:
        """Stores a VM's new bid in its job's row, so that the bid survives a move."""
        row = self._member.reconciler.jobs.get(process.name)
        if isinstance(operation, messages.Rebid) and row and row.vm and row.state != "ended":
            change = vm_rows.set_bid(operation.bid_ppm, operation.urgency_millis)
            self._member.rows.amend(row, change)


class ClusterHandlers(LocalHandlers):
    """Serves client requests for the whole cluster, forwarding to peers as needed."""

    def __init__(
        self,
        engine: EngineClient,
        history: History,
        logs: Path,
        uploads: UploadStore,
        member: Member,
    ) -> None:
        super().__init__(engine, history, logs, uploads, member)
        self.router: Final = SubmissionRouter(
            member,
            uploads,
            self._locator,
            self.submit_local,
            changed_env=self._changed_env,
            engine=engine,
            killer=self.killer,
        )
        self.funding: Final = JobFunding(member, engine)
        self._results = ResultReader(member, self._locator)
        self.peer_routes: Final = [
            self._results.peer_route,
            self._lister.peer_route,
            self._lister.key_bills.peer_route,
            Route(f"{NAMES_PATH}{{name}}", self._serve_name),
        ]

    async def take(self, submission: api.Submission) -> list[str]:
        """Schedules a job on any node, or runs it here if it depends on this node."""
        member = self._member
        # This may be a retry of a job that the cluster has stored, which must not also run here.
        may_be_stored = is_portable(submission) or is_plain_vm(submission)
        if may_be_stored:
            await member.rows.await_first_sync()
        await member.rows.wait_until(lambda: not member.is_awaiting_lease)
        if member.is_connected:
            return await self.router.submit(submission)
        leases = member.reconciler.leases
        if may_be_stored and leases.awaits_upgrade:
            raise outdated_peers_error(member.reconciler.membership.ring)
        if may_be_stored and not leases.has_name_conflict and await self._has_joined():
            raise cluster_timeout_error("the job was not submitted")
        is_restarted = (submission.process or {}).get("restart", "never") != "never"
        if may_be_stored and (submission.carry or is_restarted):  # It must outlive this node.
            raise NodeError(
                "the job was not submitted, because this node has not joined the cluster",
                code="MX2030",
                hint="`maxwell status` shows what it waits for; try again once it has joined",
            )
        return await super().take(submission)

    async def _has_joined(self) -> bool:
        """Returns whether this node has ever been a member, according to its database."""
        ledgers = await self._engine.request(ListHoldings(), Ledgers)
        return any(holding.term for holding in ledgers.holdings.values())

    async def usage(self, request: Request) -> Response:
        """Returns the daily usage of the accounts on all nodes."""
        return await self.cluster_usage.add_peers(request, await super().usage(request))

    def _event_lines(self, request: Request, feed: EventQueue) -> AsyncIterator[bytes]:
        list_active = partial(self._lister.processes, messages.ListProcesses())
        return with_cluster_samples(super()._event_lines(request, feed), self._member, list_active)

    # Process endpoints.

    async def processes(self, request: Request) -> Response:
        """Lists processes on all nodes, and jobs awaiting placement."""
        include_exited = request.query_params.get("all") in ("1", "true")
        wanted = messages.ListProcesses(include_exited, request.scope.get(NAME_PREFIX, ""))
        return json_response(await self._lister.processes(wanted))

    def _with_job_details(self, process: api.Process, node: str) -> api.Process:
        row = self._member.jobs.get(process.name)
        return self._lister.with_job_details(
            process, node, row and self._member.reconciler.with_local_state(row)
        )

    async def _serve_name(self, request: Request) -> Response:
        return json_response(self._member.pinned.is_used(request.path_params["name"]))

    def _for_client(self, process: api.Process) -> api.Process:
        return self._with_job_details(self._with_result_notes(process), self.name)

    async def process(self, request: Request) -> Response:
        if response := await self._moved_key_status(request):
            return response
        row = await self._locator.remote_job(request)
        if row is None:
            if kept := await self._pruned_job(request):
                return json_response(self._lister.status_of(kept))
            own = await self._locator.job(request)
            if own and own.state == "ended" and not await self._locator.local_process(own.name):
                return json_response(self._lister.status_of(own))  # It ran on a replaced machine.
            return await self._locator.route_to_owner(request, super().process)
        if row.state not in ("running", "ended") or self._locator.is_lost(row):
            return json_response(self._lister.status_of(row))
        if row.state == "ended" and (row.ending or not row.pid):
            return json_response(self._lister.status_of(row))
        response = await self._locator.forward(row.node, request)
        return json_response(
            self._with_job_details(_process_decoder.decode(bytes(response.body)), row.node)
        )

    async def _pruned_job(self, request: Request) -> JobRow | None:
        """Returns a deleted row from its job's result, unless a later process has the name."""
        name, locator = request.path_params["name"], self._locator
        if name in self._member.jobs or self._member.pinned.is_live(name):
            return None
        other = await locator.local_process(name)
        if (other and other.batch) or not (found := await self._results.find(Wanted(name))):
            return None
        row, other = found[1].row, await locator.peer_process(name) or other
        return None if other and other.submitted_at > process_of(row, None).submitted_at else row

    async def directory(self, request: Request) -> Response:
        """Streams a kept result from any node, or else a local VM's uploaded directory."""
        query = Query("directory", request.query_params)
        if not (result_id := query.string("result")):
            return await super().directory(request)
        wanted = Wanted.by_id(request.path_params["name"], result_id)
        chunks = await self._results.open(wanted, {"archive": str(query.number("attempt") or 1)})
        return ClosingStreamingResponse(chunks, api.TAR_TYPE, lambda: None)

    async def wait(self, request: Request) -> Response:
        """Waits for a process on any node to exit without restarting, and returns its status."""
        row = await self._locator.job(request)
        if row is None:
            if kept := await self._pruned_job(request):
                return json_response(self._lister.status_of(kept))
            wait = partial(self._locator.route_to_owner, request, super().wait)
            return await wait_through_takeover(self._member, request.path_params["name"], wait)

        def is_over() -> bool:
            return self._has_ended(row) or self._is_stranded(row)

        async def ending() -> AsyncIterator[bytes]:
            await self._member.rows.wait_until(is_over, job=row.name)
            yield encode(self._last_status(row))

        if await self._member.rows.wait_until(is_over, timeout_s=BRIEF_WAIT_S, job=row.name):
            return json_response(self._last_status(row))
        return ClosingStreamingResponse(ending(), JSON_TYPE, lambda: None)

    def _last_status(self, row: JobRow) -> api.Process:
        """Returns the status of a job that has ended or is stranded."""
        found = self._member.jobs.get(row.name)
        if found is None or found.id != row.id:
            # The exit was missed, so report neither success nor the result of another job.
            reason = "its record was replaced before this node saw how it ended"
            return replace(with_node_down(process_of(row, self._member.clock)), reason=reason)
        status = self._lister.status_of(found)
        return status if found.state == "ended" else with_node_down(status)

    def _has_ended(self, row: JobRow) -> bool:
        found = self._member.jobs.get(row.name)
        if found is None or found.id != row.id:
            return True
        # Results must be written back before a waiting client sees the exit.
        return found.state == "ended" and not is_delivering(found, self._locator.is_up)

    def _is_stranded(self, row: JobRow) -> bool:
        found = self._member.jobs.get(row.name, row)
        return found.awaits_its_node and self._locator.is_lost(found)

    async def why(self, request: Request) -> Response:
        """Returns a text explanation of a process's state, or a summary if its node is gone."""
        if response := await self._explain_moved_key(request):
            return response
        row = await self._locator.job(request)
        try:
            return await self._explain(request, row)
        except MaxwellError as error:
            row = row or await self._pruned_job(request)
            if error.code not in ("MX2002", "MX2031") or not row or row.state != "ended":
                raise
        from maxwell.batch.views.summary import short_bill

        note = f"no further details: node {row.node} is down or no longer has them\n"
        text = "\n".join((*short_bill(self._lister.status_of(row)), note))
        return Response(text + describe_history(row), media_type="text/plain")

    async def _explain(self, request: Request, row: JobRow | None) -> Response:
        if row and (status := self._lister.status_of(row)).cause == "results_missing":
            lines = (f"{row.name} exited; {status.reason}", *status.warnings, "")
            return Response("\n".join(lines), media_type="text/plain")
        if row is None or (row.node == self.name and row.pid):
            return await self._locator.route_to_owner(request, super().why)
        is_lost = self._locator.is_lost(row)
        if failure := failure_of(row):
            text = f"{row.name} failed: {failure}\n"
        elif is_lost or row.state in ("waiting", "reserved"):
            text = describe_status(row, is_lost=is_lost)
        elif row.vm is not None and not row.pid:  # It ended between two attempts.
            status = process_of(row, self._member.clock)
            text = f"{row.name} was {status.outcome}: {status.reason or 'its node failed'}\n"
        else:
            return await self._locator.forward(row.node, request)
        return Response(text + describe_history(row), media_type="text/plain")

    async def logs(self, request: Request) -> Response:
        """Streams a process's output, which is empty if it has not started."""
        name, query = request.path_params["name"], LogQuery(request.query_params)
        wanted = Wanted(member_name(name, query.task), pid=query.pid)
        if result_id := request.query_params.get("result"):
            wanted = Wanted.by_id(name, result_id)
        if result_id or (query.task and await self._results.find(wanted)):
            chunks = await self._results.open(wanted, request.query_params)
            return ClosingStreamingResponse(chunks, query.media_type, lambda: None)
        row = await self._locator.job(request) or await self._pruned_job(request)
        if row is None:
            return await self._locator.route_to_owner(request, super().logs)
        logs = ClusterLogs(self._member, self._locator, row, request.query_params, self._open_logs)
        try:
            return await logs.response()
        except ConfigError as missing:
            return await task_attempt_logs(request, missing)

    async def tasks(self, request: Request) -> Response:
        """Streams the table of a batch on any node, for a caller that counts its rows."""
        return await self._locator.route_to_owner(request, super().tasks)

    async def kill(self, request: Request) -> Response:
        row = await self._locator.job(request)
        if row is None or (row.state == "ended" and row.node == self._member.name):
            return await self._locator.route_to_owner(request, super().kill, api.Kill)
        reason = (await read_json_body(request, api.Kill)).reason
        return await self.killer.kill(row, reason)

    async def fund(self, request: Request) -> Response:
        """Adds credits to a process from the paying account on the home node."""
        row = await self._locator.job(request)
        if row is not None:
            body = await read_json_body(request, api.Fund)
            requested = read_funding(body, row.name)
            if isinstance(requested, messages.Give):
                row = await self._skip_queue(row)
                found = await self.funding.fund(row, requested.credits)
            elif (row := await self.funding.require_running(row)).node != self._member.name:
                response = await self._locator.forward(row.node, request, encode(body))
                found = msgspec.json.decode(response.body, type=api.Process)
            else:
                found = (await self._engine.request(requested, messages.ProcessList)).processes[0]
            if isinstance(requested, messages.Allow) and requested.spend_max_microusd is not None:
                await self.funding.record_spend_max(row, requested.spend_max_microusd)
            return json_response(self._with_job_details(found, row.node))
        return await self._locator.route_to_owner(request, super().fund)

    async def bid(self, request: Request) -> Response:
        row = await self._locator.remote_job(request)
        if row is None:
            return await self._locator.route_to_owner(request, super().bid)
        if not (row := await self._skip_queue(row)).pid:
            row = await self.funding.require_running(row)
        return await self._locator.forward(row.node, request)

    async def _skip_queue(self, row: JobRow) -> JobRow:
        """Lets a queued job join an auction, where a bid or a balance has an effect."""
        member, reconciler = self._member, self._member.reconciler

        def latest() -> JobRow:
            return reconciler.with_local_state(member.jobs.get(row.name, row))

        is_queued = row.state == "waiting" and reconciler.assignment.is_queued(row)
        if not (is_queued and reconciler.pick_node(row)):
            return row
        member.rows.amend(row, lambda now: replace(now, is_urgent=True))
        await member.rows.wait_until(
            lambda: latest().state in ("running", "ended"),
            timeout_s=PLACEMENT_TIMEOUT_S,
            job=row.name,
        )
        return latest()

    async def page(self, request: Request) -> Response:
        """Serves the web UI with the node list enabled."""
        found = await super().page(request)
        text = bytes(found.body).replace(b"<body>", f'<body data-nodes="{NODES}">'.encode(), 1)
        headers = {key: value for key, value in found.headers.items() if key != "content-length"}
        return Response(text, headers=headers)
