"""Authorizes each call of a grant's model key, and opens the process that bills it.

The node stores no keys. A token and its options determine the process's name, and a new process
takes over the bill and the call log of the last one with that name.
"""

from __future__ import annotations

from hashlib import sha256
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.config import ProcessConfig
from maxwell.config.job_names import qualified_name, unqualified_name
from maxwell.engine.drivers.model_calls.key_driver import IDLE, NO_WORKLOAD, KeyDriver, is_busy
from maxwell.errors import ConfigError, NodeError
from maxwell.market.grants.token import grant_of
from maxwell.node.rpc.messages import KeyAccess
from maxwell.node.services.conversation_totals import restore_totals
from maxwell.node.services.tenants import provider_environment
from maxwell.records.job_usage import JobUsage
from maxwell.units import NS_PER_S

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.engine.auction_engine import AuctionEngine
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.node.replication.service import LedgerService
    from maxwell.node.rpc.messages import UseKey
    from maxwell.node.services.grants import GrantManager
    from maxwell.node.services.key_conversations import KeyConversations
    from maxwell.node.storage.exit_history import ExitHistory
    from maxwell.records.api.models import What
    from maxwell.records.log_files import LogWriter

OPEN_KEYS_MAX: Final = 256
"""The limit for one grant and its sub-grants. A further key closes the one idle for longest."""


class ModelKeys:
    """Handles `UseKey`. `is_active` returns whether a job or batch has a name."""

    def __init__(
        self,
        engine: AuctionEngine,
        grants: GrantManager,
        ledgers: LedgerService,
        *,
        exited: ExitHistory,
        conversations: KeyConversations,
        call_logs: LogWriter,
        is_active: Callable[[str], bool],
        publish: Callable[[What, ProcessEntry], None],
    ) -> None:
        driver = engine.drivers[KeyDriver.name]
        assert isinstance(driver, KeyDriver)
        self.driver: Final = driver
        self._engine, self._grants, self._ledgers = engine, grants, ledgers
        self._exited, self._call_logs = exited, call_logs
        self._is_active, self._publish = is_active, publish
        self.conversations: Final = conversations
        self.has_forwarded_calls = False

    def use(self, request: UseKey) -> KeyAccess:
        """Returns where to send a call. Only a `NodeError` means that a retry may succeed."""
        config = self._config_of(request)
        name = unqualified_name(config.name)
        if not request.is_call:
            return KeyAccess(name)
        self._ledgers.check_can_pay([config])
        entry = self._engine.processes.by_name.get(config.name)
        if entry is None or not entry.config.is_key or entry.config.account != config.account:
            entry = self._open(config)
        if entry.calls is None:
            why = entry.exit_status.reason if entry.exit_status else "; ".join(entry.warnings)
            self.driver.stop(entry, IDLE)
            raise NodeError(f"the node's gateway is unavailable: {why}")
        if entry in self.driver.retiring:
            raise NodeError("the key's grant is moving to another node", code="MX2030")
        if entry.is_stopping:
            raise NodeError("the key was stopped, and its last calls are being billed")
        self.driver.used_ns[entry] = self._engine.clock.elapsed_ns
        return KeyAccess(name, entry.calls.gateway.port, entry.calls.gateway.key)

    def _config_of(self, request: UseKey) -> ProcessConfig:
        terms = request.terms
        grant = self._grants.authorize_key(terms.grant)
        self.driver.providers = self.driver.providers or provider_environment()
        if not self.driver.providers:
            raise ConfigError(
                "the node has no provider's key",
                code="MX1050",
                hint="set a key such as OPENAI_API_KEY for `maxwell up`",
            )
        identity = f"{grant.accounts[-1]} {terms.conversation_spend_max_microusd} {terms.on_loop}"
        identity = " ".join([identity, *terms.discounts])
        return ProcessConfig(
            name=qualified_name(f"key-{sha256(identity.encode()).hexdigest()[:10]}", grant.id),
            account=grant.accounts[-1],
            holder=grant.holder,
            is_key=True,
            confine=True,
            has_unpaid_calls=grant.is_dollar_only,
            conversation_spend_max_microusd=terms.conversation_spend_max_microusd,
            on_loop=terms.on_loop,
            discounts=terms.discounts,
        )

    def _open(self, config: ProcessConfig) -> ProcessEntry:
        if self._is_active(config.name):
            raise NodeError(f"a job has the key's name, {config.name!r}", code="MX2005")
        self._make_room(grant_of(config.account))
        last = self._exited.find(config.name)
        entry = self._engine.add(config, NO_WORKLOAD)
        if last is not None and last.process.account == config.account:
            usage = JobUsage(last.process.used_uj, last.process.models)
            entry.job = replace(entry.job, prior=usage)
            self._call_logs.continue_log(last.process.pid, entry.number)
            restore_totals(entry, self._call_logs)
        if self._ledgers.is_member and config.conversation_spend_max_microusd is not None:
            self.conversations.track(entry)
        self._publish("submitted", entry)
        self._engine.placement.place(entry)
        self._engine.usage_store.save(entry, is_reservation=False)
        return entry

    def _make_room(self, grant: str) -> None:
        used_ns, table = self.driver.used_ns, self._engine.processes
        keys = [entry for entry in used_ns if grant_of(entry.config.account) == grant]
        if len(keys) < OPEN_KEYS_MAX and len(table.current) < table.capacity:
            return
        before_ns = self._engine.clock.elapsed_ns - NS_PER_S  # A request may still be on its way.
        idle = [entry for entry in keys if used_ns[entry] < before_ns and not is_busy(entry)]
        if not idle:
            raise NodeError(f"too many keys are in use (maximum {OPEN_KEYS_MAX} for a grant)")
        self.driver.stop(min(idle, key=used_ns.__getitem__), IDLE)
