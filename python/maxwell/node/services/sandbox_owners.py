"""Ties each sandbox to the job that created it, or that has since connected to it.

A job is identified by its name and registration time, which its judge and the next boot keep. Its
exit waits until its sandboxes have ended or left (`LastReplies`), so that its bill is complete.

A sandbox is killed with its job, unless it `stays`, is paused or pauses at its timeout. It then
outlives the job without an owner, until another job with the same payer connects to it.

A sandbox that names a job is `_unmatched` until `match` finds that job's process, then `_owned`,
and `_ending` once the job is over. `poll` then clears its owner, unless it has been killed.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from msgspec.structs import replace

from maxwell.engine.core.spending_limits import energy_exhausted
from maxwell.engine.drivers.process.launch_setup import command_environment
from maxwell.errors import MaxwellError, NodeError
from maxwell.gateway.shared.environment import configured_providers
from maxwell.node.services.tenants import provider_environment
from maxwell.node.storage.usage import usage_account
from maxwell.records.exit_status import ExitStatus
from maxwell.util.host_port import narrow_allowlist

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.config import AssignedJob, JobRequest, ProcessConfig
    from maxwell.engine.auction_engine import AuctionEngine
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.node.rpc.messages import UseSandbox
    from maxwell.node.storage.state import PersistentState


class SandboxOwners:
    """Sets `ProcessEntry.owner`, and ends sandboxes with their jobs."""

    def __init__(
        self,
        engine: AuctionEngine,
        persistent: PersistentState,
        kill: Callable[[ProcessEntry, ExitStatus], None],
        stop_on_error: Callable[[ProcessEntry, MaxwellError | None], None],
    ) -> None:
        self._stop_on_error = stop_on_error
        self._engine, self._persistent, self._kill = engine, persistent, kill
        self._owned: dict[ProcessEntry, None] = {}
        self._unmatched: dict[ProcessEntry, bool] = {}
        """Sandboxes whose job has not been found, and whether each is from the previous boot."""
        self._ending: dict[ProcessEntry, bool] = {}
        """Sandboxes whose job is over. True means that one may run on, or that it has paused."""

    def bind(self, process: ProcessConfig) -> ProcessConfig:
        """Gives a new sandbox its job's payer, hosts and providers, or raises `NodeError`."""
        assert process.sandbox is not None
        owner = self._engine.processes.by_name.get(name := process.sandbox.owner)
        if owner is None or is_over(owner) or owner.config.sandbox or not owner.config.command:
            raise _not_running(name)
        config = owner.config
        is_foreign = process.holder and process.account != config.account
        if is_foreign or process.is_tenant != config.is_tenant:
            raise _not_running(name)
        providers = provider_environment(command_environment(config)) if owner.calls else {}
        if providers:
            limit = config.conversation_spend_max_microusd
            process = replace(process, conversation_spend_max_microusd=limit)
        if providers and process.on_loop == "refuse" and config.on_loop in {"warn", "ignore"}:
            process = replace(process, on_loop=config.on_loop)
        assert process.sandbox is not None
        return replace(
            process,
            sandbox=replace(process.sandbox, owner_registered_s=owner.job.registered_s),
            account=config.account,
            env=tuple(providers.items()),
            allow_hosts=_hosts_within(process, config),
            fallback_price_microusd=config.fallback_price_microusd,
            model_servers=config.model_servers,
            discounts=process.discounts or (config.discounts if providers else ()),
            has_soft_limit=config.has_soft_limit,
            has_unpaid_calls=config.has_unpaid_calls,
            home_node=config.home_node,
            home_account=config.home_account,
        )

    def add(self, entry: ProcessEntry) -> None:
        """Registers a sandbox before its timeout starts."""
        if (sandbox := entry.config.sandbox) is not None and sandbox.owner:
            self._unmatched[entry] = bool(sandbox.expires_s)  # Only a recovered one has it yet.
            self.match(lambda _name: True)  # Its job may still be on its way.

    def use(self, request: UseSandbox) -> None:
        """Gives an ownerless sandbox to a client; raises MX2002 if the client's job has ended."""
        owner = self._find(request.job, request.registered_s)
        if request.job and (owner is None or is_over(owner)):
            raise _not_running(request.job)
        if owner is not None:
            owner.warnings += [text for text in request.warnings if text not in owner.warnings]
        entry = self._engine.processes.by_name.get(request.sandbox)
        if entry is None or entry.exit_status or (sandbox := entry.config.sandbox) is None:
            return
        if sandbox.owner or not sandbox.stays or (entry.calls and entry.calls.gateway.in_flight):
            return
        config = entry.config
        if owner is None:  # The client is the operator or a tenant, and not a job.
            is_limited = self._engine.economy.ledger.limits_dollars(config.account)
            self._assign(entry, None, may_call_models=is_limited and not config.home_account)
        elif _payer(config) == _payer(owner.config) and (
            _hosts_within(config, owner.config) == config.allow_hosts
        ):
            needed = set(configured_providers(command_environment(config)))
            offered = set(configured_providers(command_environment(owner.config)))
            self._assign(entry, owner, may_call_models=needed <= offered)

    def on_exit(self, entry: ProcessEntry) -> None:
        """Detaches an exited job's sandboxes, or an exited sandbox, which completes the bill."""
        for sandbox in list(entry.sandboxes.active):
            self._detach(sandbox)
            self._unmatched[sandbox] = False  # The job's judge may follow.
        self._detach(entry)
        self._unmatched.pop(entry, None)
        self._ending.pop(entry, None)

    def match(self, is_expected: Callable[[str], bool]) -> None:
        """Finds the jobs of new sandboxes, and of those whose job continues as a new process."""
        for entry, is_recovered in list(self._unmatched.items()):
            sandbox = entry.config.sandbox
            assert sandbox is not None
            if entry.exit_status is not None:
                continue
            if owner := self._find(sandbox.owner, sandbox.owner_registered_s):
                self._assign(entry, owner, may_call_models=sandbox.may_call_models)
            elif is_expected(sandbox.owner):
                continue
            elif is_recovered:  # A restart of the node must not delete its files.
                self._ending[entry] = True
            else:
                self._end(entry, may_run=False)
            del self._unmatched[entry]

    def poll(self) -> None:
        """Ends the sandboxes of the jobs that are over."""
        for owner in dict.fromkeys(entry.owner for entry in self._owned if entry.owner):
            self._persistent.save_process_later(owner, self._engine.clock, is_binding=False)
            self._engine.wake(owner)
            config = owner.config
            is_limited = config.energy_max_uj is not None or not config.funding.is_refilled
            for entry in list(owner.sandboxes.active) if is_over(owner) else ():
                # One that `stays` is paused if its job had limited energy or a remote payer.
                self._end(entry, may_run=not (is_limited or config.home_account))
        for entry, is_ready in list(self._ending.items()):
            if entry.owner is not None and not entry.owner.sandboxes.are_awaited:
                continue  # Its job still runs, and could resume it outside its limits.
            if is_ready and not (entry.calls and entry.calls.gateway.in_flight):
                del self._ending[entry]
                if entry.exit_status is None:
                    self._assign(entry, None, may_call_models=False)

    def _end(self, entry: ProcessEntry, *, may_run: bool) -> None:
        """Leaves running a sandbox that `stays` and `may_run`, and pauses or kills any other."""
        sandbox = entry.config.sandbox
        if sandbox is None or entry in self._ending or entry.exit_status or entry.kill_status:
            return
        self._ending[entry] = sandbox.stays and may_run
        if self._ending[entry]:
            return
        is_paused = entry.job.is_paused_by_user and not sandbox.stop_reason
        if sandbox.stays or is_paused or sandbox.on_timeout == "pause":
            self._engine.pauses.request(entry, "pause", partial(self._on_pause, entry), "holder")
        else:
            reason = f"its job {sandbox.owner} has ended"
            # `SandboxKeeper` keeps the disk of one that could not run.
            is_unfunded = (owner := entry.owner) and (
                owner.sandboxes.keep_disks or energy_exhausted(owner)
            )
            cause = "start_failed" if sandbox.stop_reason or is_unfunded else "kill_requested"
            self._kill(entry, ExitStatus("killed", cause, reason))

    def _on_pause(self, entry: ProcessEntry, error: MaxwellError | None) -> None:
        self._stop_on_error(entry, error)
        self._ending[entry] = True

    def _find(self, name: str, registered_s: float) -> ProcessEntry | None:
        owner = self._engine.processes.by_name.get(name)
        if owner is None or owner.exit_status or owner.job.registered_s != registered_s:
            return None
        return owner

    def _assign(
        self, entry: ProcessEntry, owner: ProcessEntry | None, *, may_call_models: bool
    ) -> None:
        self._detach(entry)
        assert entry.config.sandbox is not None
        entry.config = replace(
            entry.config,
            sandbox=replace(
                entry.config.sandbox,
                owner=owner.name if owner else "",
                owner_registered_s=owner.job.registered_s if owner else 0.0,
                stays=entry.config.sandbox.stays or owner is None,
                may_call_models=may_call_models,
            ),
            home_share=owner.config.home_share if owner else "",
        )
        if owner is not None:
            entry.owner = owner
            self._owned[entry] = None
            owner.sandboxes.add(entry)
        if entry.calls is not None:
            entry.calls.on_owner_changed()
            entry.calls.accept_owner_key()
        self._persistent.save_process(entry, now_ns=self._engine.clock.elapsed_ns)

    def _detach(self, entry: ProcessEntry) -> None:
        if (owner := entry.owner) is not None:
            owner.sandboxes.remove(entry)
            entry.owner = None
            del self._owned[entry]


def is_over(owner: ProcessEntry) -> bool:
    """Returns whether a job may no longer run sandboxes."""
    return owner.sandboxes.are_awaited or energy_exhausted(owner) is not None


def _payer(config: AssignedJob) -> tuple[str, str, bool]:
    return usage_account(config), config.home_account, config.is_tenant


def _hosts_within(sandbox: JobRequest, owner: JobRequest) -> tuple[str, ...]:
    hosts = sandbox.allow_hosts
    return narrow_allowlist(hosts, owner.allow_hosts) if owner.confine else hosts


def _not_running(name: str) -> NodeError:
    return NodeError(f"job {name[:200]!r} is not running on this node", code="MX2002")
