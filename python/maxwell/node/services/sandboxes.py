"""Gives sandboxes their model access, and kills or pauses them when their timeouts end.

A timeout is a point in time, so it outlasts a restart of the node and also ends a sandbox that is
still waiting to start. It does not apply during a `maxwell pause`.
"""

from __future__ import annotations

import math
from functools import partial
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.errors import ConfigError
from maxwell.node.services.sandbox_owners import SandboxOwners
from maxwell.node.services.tenants import provider_environment
from maxwell.records.exit_status import ExitStatus
from maxwell.units import NS_PER_S

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.config import ProcessConfig
    from maxwell.engine.auction_engine import AuctionEngine
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.errors import MaxwellError
    from maxwell.node.rpc import messages
    from maxwell.node.storage.state import PersistentState
    from maxwell.records.api.models import Process

_TIMED_OUT: Final = ExitStatus("deadline", "timeout", "reached its timeout")


class Sandboxes:
    """The node's sandboxes. `kill` ends a job for good."""

    def __init__(
        self,
        engine: AuctionEngine,
        persistent: PersistentState,
        kill: Callable[[ProcessEntry, ExitStatus], None],
    ) -> None:
        self._engine = engine
        self._persistent = persistent
        self._kill = kill
        self.owners: Final = SandboxOwners(engine, persistent, kill, self._stop_if_pause_failed)
        self._clock = engine.clock.source
        self._expires_s: dict[ProcessEntry, float] = {}
        self._next_s = math.inf  # No timeout ends before this time.
        self._resuming: list[ProcessEntry] = []

    def with_model_access(self, process: ProcessConfig) -> ProcessConfig:
        """Lets the operator's sandbox use the node's providers if its account has a daily limit.

        That amount is also the sandbox's own limit, which still holds if the account loses its.
        A job's sandbox gets that job's access instead.
        """
        if process.sandbox is not None and process.sandbox.owner:
            return self.owners.bind(process)
        if process.sandbox is None or process.holder:
            return process
        limit = self._engine.economy.ledger.daily_limits.limit_microusd(process.account)
        if limit is None or not (providers := provider_environment()):
            return process
        limit = min(limit, process.spend_max_microusd or limit)
        return replace(process, env=tuple(providers.items()), spend_max_microusd=limit)

    def add(self, entry: ProcessEntry) -> None:
        """Starts a new sandbox's timeout, or continues that of one from the previous boot."""
        if (sandbox := entry.config.sandbox) is None:
            return
        self.owners.add(entry)
        if sandbox.expires_s:
            self._watch(entry, sandbox.expires_s)
        else:
            self.restart_timeout(entry)

    def set_timeout(self, entry: ProcessEntry, request: messages.SetTimeout) -> None:
        """Handles a request; raises `ConfigError` (MX1009) if the job is not a sandbox."""
        if (sandbox := entry.config.sandbox) is None:
            raise ConfigError(
                f"cannot change the timeout of {entry.name!r}, which is not a sandbox",
                code="MX1009",
                hint="submit a VM with `sandbox` set, or give other jobs a --timeout",
            )
        on_timeout = request.on_timeout or sandbox.on_timeout
        sandbox = replace(sandbox, timeout_ns=request.timeout_ns, on_timeout=on_timeout)
        entry.config = replace(entry.config, sandbox=sandbox)
        self.restart_timeout(entry)

    def with_token(self, status: Process) -> Process:
        """Restores the access token that `process_status` hides."""
        entry = self._engine.processes.by_name.get(status.name)
        if not (status.sandbox and entry and entry.config.sandbox):
            return status
        return replace(status, sandbox=replace(status.sandbox, labels=entry.config.sandbox.labels))

    def on_resume(self, entry: ProcessEntry) -> None:
        """Restarts the timeout, and does so again once the sandbox runs."""
        if (sandbox := entry.config.sandbox) is not None:
            entry.config = replace(entry.config, sandbox=replace(sandbox, is_timed_out=False))
            self.restart_timeout(entry)
            self._resuming.append(entry)

    def set_network(self, entry: ProcessEntry, request: messages.SetNetwork) -> None:
        """Handles a request; raises `ConfigError` (MX1009) if the job is not a sandbox."""
        if (sandbox := entry.config.sandbox) is None:
            raise ConfigError(f"network: {entry.name!r} is not a sandbox", code="MX1009")
        sandbox = replace(sandbox, allow_out=request.allow_out, deny_out=request.deny_out)
        entry.config = replace(entry.config, sandbox=sandbox)
        self._persistent.save_process(entry, now_ns=self._engine.clock.elapsed_ns)
        if proxies := self._engine.listeners.proxies:
            proxies.expire_rules(entry)

    def restart_timeout(self, entry: ProcessEntry) -> None:
        if (sandbox := entry.config.sandbox) is not None:
            expires_s = self._clock.wall_s() + sandbox.timeout_ns / NS_PER_S
            entry.config = replace(entry.config, sandbox=replace(sandbox, expires_s=expires_s))
            self._persistent.save_process(entry, now_ns=self._engine.clock.elapsed_ns)
            self._watch(entry, expires_s)

    def forget(self, entry: ProcessEntry) -> None:
        self._expires_s.pop(entry, None)

    def poll(self) -> None:
        for entry in [e for e in self._resuming if not self._engine.pauses.is_resuming(e)]:
            self._resuming.remove(entry)
            if entry.exit_status is None:
                self.restart_timeout(entry)
        if not self._expires_s or (now_s := self._clock.wall_s()) < self._next_s:
            return
        for entry in [entry for entry, at_s in self._expires_s.items() if at_s <= now_s]:
            del self._expires_s[entry]
            self._expire(entry)
        self._next_s = min(self._expires_s.values(), default=math.inf)

    def _watch(self, entry: ProcessEntry, expires_s: float) -> None:
        self._expires_s[entry] = expires_s
        self._next_s = min(self._next_s, expires_s)

    def _expire(self, entry: ProcessEntry) -> None:
        assert entry.config.sandbox is not None
        if entry.exit_status is not None or entry in self._resuming:
            return
        if entry.job.is_paused_by_user or entry.config.sandbox.on_timeout == "pause":
            if not entry.job.is_paused_by_user:
                sandbox = replace(entry.config.sandbox, is_timed_out=True)
                entry.config = replace(entry.config, sandbox=sandbox)
            # A pause that is in progress may still fail.
            self._engine.pauses.request(
                entry, "pause", partial(self._stop_if_pause_failed, entry), "holder"
            )
        else:
            self._kill(entry, _TIMED_OUT)

    def _stop_if_pause_failed(self, entry: ProcessEntry, error: MaxwellError | None) -> None:
        if error is not None and not (entry.exit_status or entry.kill_status or entry.is_stopping):
            entry.warnings.append(error.message)
            # It keeps its disk, but not its memory.
            entry.job = replace(entry.job, paused_by="holder")
            self._engine.placement.kill(entry.name, ExitStatus("lost", "vm_failed", error.message))
