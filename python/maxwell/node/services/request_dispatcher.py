"""Routes client requests to services between event-loop iterations.

Most requests are handled immediately; submissions wait for compilation
(`maxwell.node.services.submissions`).
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.engine.job_status import process_status
from maxwell.errors import MaxwellError
from maxwell.node.rpc import batch_messages, ledger_messages, messages, reward_messages
from maxwell.node.services.accounts import credit_supply
from maxwell.node.services.metrics import dollar_limits

if TYPE_CHECKING:
    from collections.abc import Iterable

    from maxwell.engine.auction_engine import AuctionEngine
    from maxwell.node.services.node_services import NodeServices

_READ_ONLY_REQUESTS: Final = (
    messages.ListProcesses,
    messages.ListAttempts,
    messages.GetProcess,
    messages.GetExecSocket,
    messages.Explain,
    messages.ListAccounts,
    messages.GetNode,
    messages.GetMetrics,
    messages.SetSampling,
    messages.SetSubscribed,
    messages.HideClusterBatches,
    messages.ListGrants,
    messages.GetSupply,
    messages.GetUsage,
    batch_messages.GetBatchRoom,
    batch_messages.GetTasks,
    batch_messages.GetRetrySubmission,
    batch_messages.ListShares,
    reward_messages.ListRewards,
    reward_messages.SetRewardOwner,
    messages.Lease,
    messages.Renew,
    messages.ResumeVm,
    messages.SetReserved,
    messages.SizeShare,
    messages.ListPayments,
    messages.UseSandbox,
    messages.Replicated,
    messages.CallsAnswered,
    messages.ForwardCalls,
    messages.SetOpenReplies,
    messages.RepliesDelivered,
    messages.BoundUsage,
    ledger_messages.ListHoldings,
    ledger_messages.ConfirmLedgers,
)
"""Request types that do not modify the state database."""
_SHUTDOWN_REQUESTS: Final = (
    ledger_messages.ExportLedgers,
    batch_messages.ReportCalls,
    batch_messages.Settle,
    messages.Revoke,
    messages.LimitAccount,
)
"""Writes that a stopping node accepts, because its accounts pay for peers' jobs until it exits."""
_BALANCE_REQUESTS: Final = (
    messages.Submit,
    messages.Give,
    messages.Allow,
    messages.ListAccounts,
    messages.OpenAccount,
    messages.LimitAccount,
    messages.CloseAccount,
    messages.GetSupply,
    messages.GetMetrics,
    messages.MakeGrant,
    messages.LimitGrant,
    batch_messages.Reserve,
    batch_messages.ExtendGrant,
    batch_messages.Settle,
)
"""Request types that read or spend account balances, or change income shares.

Cluster heartbeats are excluded, so that they do not make an idle node write to its database.
"""


class RequestDispatcher:
    """Passes each request from the API process to the service that handles it."""

    def __init__(self, engine: AuctionEngine, services: NodeServices) -> None:
        self._engine = engine
        self._services = services
        self._awaiting_admission: list[messages.RpcRequest] = []

    def handle(self, requests: Iterable[messages.RpcRequest]) -> None:
        """Handles requests in order, and queues the responses that are not deferred."""
        services = self._services
        for request in requests:
            # Reap or restart exited processes before a request sees them.
            services.exits.publish_and_reap()
            if services.idle.is_idle and isinstance(request.operation, _BALANCE_REQUESTS):
                services.idle.pay_income()
            response = self._dispatch(request)
            if response is None:
                continue
            if isinstance(request.operation, _READ_ONLY_REQUESTS):
                services.responder.respond_to_read(request.number, response)
            else:
                services.responder.respond(request.number, response)

    def retry_awaiting_admission(self) -> None:
        """Handles the requests that were deferred because their jobs were still compiling."""
        if requests := self._awaiting_admission:
            self._awaiting_admission = []
            self.handle(requests)

    def _dispatch(self, request: messages.RpcRequest) -> messages.Result | None:
        """Handles a request. Returns None if the response is deferred."""
        try:
            self._require_acceptable(request.operation)
            if request.grant:
                find = partial(self._services.queries.find, suggests=False)
                return self._services.grants.handle_holder_request(request, find, self._execute)
            return self._execute(request.number, request.operation)
        except MaxwellError as error:
            return messages.ErrorResult(error.code, error.message, error.hint)

    def _require_acceptable(self, operation: messages.Operation) -> None:
        """Refuses a write if storage is failing or full, or if the node is shutting down."""
        if isinstance(operation, _READ_ONLY_REQUESTS):
            return
        is_binding_kill = isinstance(operation, messages.Kill) and operation.is_binding
        if not is_binding_kill:
            self._services.storage.require_writable()
        if not self._is_served_during_shutdown(operation):
            self._services.shutdown.require_running()
        if _is_new_work(operation):
            self._services.storage.require_space(is_batch=_is_batch(operation))

    def _is_served_during_shutdown(self, operation: messages.Operation) -> bool:
        if isinstance(operation, batch_messages.Reserve | batch_messages.ExtendGrant):
            # The next boot takes the balances of preserved VMs from the accounts again.
            return not self._services.vms.preserved
        return isinstance(operation, _SHUTDOWN_REQUESTS)

    def _execute(self, number: int, operation: messages.Operation) -> messages.Result | None:
        """Returns the response, None if that is deferred, or `Done` if there is no result."""
        services = self._services
        match operation:
            case messages.Submit():
                services.ledgers.check_can_pay(operation.processes)
                return services.submissions.submit(number, operation)
            case messages.UseKey():
                return services.keys.use(operation)
            case messages.ForwardCalls():
                services.shutdown.require_running()
                services.keys.has_forwarded_calls = True
            case messages.SetOpenReplies(gateway_keys=gateway_keys):
                services.keys.driver.open_replies = gateway_keys
            case messages.RepliesDelivered():
                services.keys.driver.end_deliveries()
            case batch_messages.SyncBatches():
                return services.batches.cluster.sync(
                    operation, is_admitting=services.submissions.has_portable_batch
                )
            case batch_messages.GetBatchRoom():
                return services.batches.room.for_cluster(operation)
            case batch_messages.GetTasks():
                return services.queries.task_page(operation)
            case batch_messages.GetRetrySubmission(name, is_resume):
                return services.queries.retry_submission(name, is_resume=is_resume)
            case messages.ListProcesses():
                return messages.ProcessList(services.queries.statuses(operation))
            case messages.GetProcess(name, awaits_admission=True) | messages.Kill(
                name, is_binding=True
            ) if services.submissions.is_compiling(name):
                if isinstance(operation, messages.Kill):
                    services.submissions.withhold(name)
                self._awaiting_admission.append(messages.RpcRequest(number, operation))
                return None
            case messages.ListAttempts() if services.submissions.is_resuming_attempts:
                self._awaiting_admission.append(messages.RpcRequest(number, operation))
                return None
            case messages.ListAttempts():
                return messages.ProcessList(services.attempts.statuses())
            case messages.GetProcess(name=name, with_token=True):
                status = services.queries.find(name)
                return messages.ProcessList([services.sandboxes.with_token(status)])
            case messages.GetProcess(name=name, suggests=suggests):
                if operation.reads_meter:
                    services.queries.read_meter(name)
                return messages.ProcessList([services.queries.find(name, suggests=suggests)])
            case messages.Explain(name=name, bill=bill):
                return messages.Text(services.queries.explain(name, bill=bill))
            case messages.Kill():
                return services.control.kill(operation)
            case messages.Pause() | messages.Resume():
                services.control.pause_or_resume(number, operation)
                return None
            case messages.GetExecSocket(name=name):
                return services.queries.exec_socket(name)
            case messages.SuspendVm(name=name):
                entry = services.queries.require_active(name)
                services.vms.suspend(entry, partial(services.responder.respond, number))
                return None
            case messages.ResumeVm(name=name, note=note):
                services.vms.resume(services.queries.require_active(name), note)
            case messages.Give(name=name, credits=credits, is_account=True):
                services.accounts.fund(name, credits)
                return messages.AccountList([services.accounts.record(name)])
            case messages.Give(name=name, credits=credits):
                return messages.ProcessList([services.control.fund(name, credits)])
            case messages.Allow():
                return services.control.allow(operation)
            case messages.SetTimeout(name=name):
                entry = services.queries.require_active(name)
                services.sandboxes.set_timeout(entry, operation)
                return messages.ProcessList([process_status(entry)])
            case messages.SetNetwork(name=name):
                entry = services.queries.require_active(name)
                services.sandboxes.set_network(entry, operation)
                return messages.ProcessList([process_status(entry)])
            case messages.UseSandbox():
                services.sandboxes.owners.use(operation)
            case messages.Rebid():
                return services.control.rebid(operation)
            case messages.Lease():
                services.attempts.set_lease(operation)
            case messages.Renew(name=name, epoch=epoch):
                services.attempts.renew(name, epoch)
            case messages.Replicated(pid=pid, version=version):
                services.attempts.on_replicated(pid, version)
            case messages.BoundUsage(process=process, prior=prior):
                return messages.UsageBound(services.checkpoints.before_start(process, prior))
            case messages.ListAccounts():
                return messages.AccountList(services.accounts.records())
            case messages.OpenAccount(account=account):
                services.accounts.open([account])
                return messages.AccountList([services.accounts.record(account.name)])
            case messages.LimitAccount(name=name, daily_microusd=daily_microusd):
                services.accounts.limit(name, daily_microusd)
                limited = services.accounts.record(name)
                return messages.AccountList([services.ledgers.unreached.add_to_account(limited)])
            case messages.CloseAccount(name=name):
                return messages.AccountList([services.accounts.close(name, services.processes)])
            case messages.GetSupply():
                return messages.SupplyResult(credit_supply(self._engine))
            case messages.MakeGrant():
                return messages.GrantMade(services.grants.issue(operation))
            case messages.LimitGrant():
                return messages.GrantList([services.grants.raise_limits(operation)])
            case messages.ListGrants():
                return messages.GrantList(services.grants.records())
            case messages.Revoke(grant=grant):
                revoked = services.grants.revoke(grant)
                services.reservations.finish_revoked()
                return messages.GrantList([revoked])
            case (
                batch_messages.Reserve()
                | batch_messages.ExtendGrant()
                | batch_messages.Settle()
                | batch_messages.ListShares()
            ):
                return services.reservations.handle(operation)
            case batch_messages.ReportCalls():
                return services.reservations.approve(operation)
            case messages.CallsAnswered(answers):
                services.call_reports.on_answers(answers, self._engine.clock.elapsed_ns)
            case messages.SetReserved():
                return services.attempts.set_reserved(operation)
            case messages.SizeShare(process=process):
                return messages.ShareSize(services.attempts.share_credits(process))
            case messages.ListPayments():
                return services.attempts.payments()
            case messages.GetUsage(pid=pid, name=name):
                return services.attempts.usage(pid, name)
            case messages.GetNode():
                services.storage.check_disk()
                return replace(
                    services.status.info(),
                    is_shutting_down=services.shutdown.has_begun,
                    is_quiescing=services.batches.gate.is_quiescing,
                )
            case messages.HideClusterBatches(on=on):
                services.hidden.set_hidden(on=on)
            case messages.GetMetrics():
                ledger = self._engine.economy.ledger
                limits = dollar_limits(
                    ledger,
                    accounts=self._engine.economy.shares_ppm,
                    grants=services.grants.usable(),
                    batches=services.batches.queries.configs,
                )
                return services.metrics.snapshot(services.status.record(), limits)
            case messages.SetSubscribed(on=on):
                services.events.has_subscribers = on
            case messages.SetSampling(on=on):
                services.sampler.has_subscribers = on
            case messages.WriteStdin():
                return services.control.write_stdin(number, operation)
            case _:
                if isinstance(operation, ledger_messages.LedgerOperation):
                    return services.ledgers.handle(operation)
                return services.rewards.handle(operation)
        return messages.Done()


def _is_batch(operation: messages.Operation) -> bool:
    processes = operation.processes if isinstance(operation, messages.Submit) else ()
    return any(process.is_template for process in processes)


def _is_new_work(operation: messages.Operation) -> bool:
    """Excludes the attempts of cluster jobs, which a node with a problem does not claim."""
    if isinstance(operation, messages.Submit):
        return not operation.job.epoch
    return isinstance(operation, messages.OpenAccount | messages.MakeGrant)
