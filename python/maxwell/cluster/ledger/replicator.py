"""Runs ledger replication, and delays the responses that must survive the loss of this node.

`Holdings.held` has the ledgers in the engine by home: `OWN`, and those adopted from peers.
`Holdings.heads` has those that were verified against their replicas in NATS under the current
lease, whose number is its `epoch`. A ledger's `term` counts claims; 0 means never replicated.
"""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager, suppress
from contextvars import Context
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace
from nats.errors import Error as NatsError

from maxwell.cluster.jobs.error_boundary import log
from maxwell.cluster.ledger.holdings import Holdings
from maxwell.cluster.ledger.store import LedgerStore
from maxwell.cluster.ledger.takeover import Takeover
from maxwell.cluster.transport.storage_errors import out_of_storage_error
from maxwell.errors import MaxwellError, NodeError
from maxwell.node.async_tasks import within
from maxwell.node.http.engine_client import engine_stopped_error
from maxwell.node.rpc import messages
from maxwell.node.rpc.batch_messages import Reserve
from maxwell.node.rpc.ledger_messages import OWN, LedgerChanged, Ledgers, ListHoldings
from maxwell.util.shared_tasks import result_of
from maxwell.util.ticks import until_tick_s

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Callable

    from maxwell.cluster.core.reconciler import Reconciler
    from maxwell.cluster.transport.connection import Client
    from maxwell.node.http.engine_client import EngineClient

INTERVAL_S: Final = 0.5
"""Interval between checks for takeovers and for changes that no request waits for."""
RETRY_S: Final = 0.1
REQUEST_TIMEOUT_S: Final = 15.0
"""How long a request waits for NATS. This covers a failover between servers."""
SHUTDOWN_TIMEOUT_S: Final = 2.0
SWEEP_CHUNKS: Final = 32
"""Maximum number of unused chunks deleted per interval."""
_OFFLINE: Final = "this node is out of contact with the cluster"
_HINT: Final = "check that this node can reach NATS with `maxwell node ls`"


class LedgerReplicator:
    """Replicates the ledgers that this node holds, from its first lease in a cluster on."""

    def __init__(
        self,
        reconciler: Reconciler,
        engine: EngineClient,
        now_ms: Callable[[], int],
        wake: Callable[[], None],
    ) -> None:
        self._reconciler, self._engine, self._now_ms = reconciler, engine, now_ms
        self._clock = engine.clock
        self._wake_member = wake
        self._holdings = Holdings(reconciler.name, engine)
        self._takeover = Takeover(reconciler, self._holdings, self._clock)
        self._is_away: bool | None = None
        """Whether the engine was last told that a peer has this node's accounts."""
        self._wakeup = asyncio.Event()
        self._progress = asyncio.Event()
        self._requested = self._flushed = 0
        """The number of the latest request for a flush, and of the latest that was met."""
        self._is_changed = False  # Whether the engine may have changes that NATS lacks.
        self._rebalance_at_s = 0.0
        self._final: Ledgers | None = None  # The last export of an engine that has stopped.
        self._failure = ""
        """The error of the latest attempt to replicate, if it failed."""
        self._storage_error: MaxwellError | None = None
        """Set while this node's disk or JetStream is full, which fails requests at once."""
        engine.on_ledger_change = self._on_change
        engine.replication = self._replicated

    def holds(self, home: str) -> bool:
        """Returns whether this node manages the accounts of `home`, which may be itself."""
        holdings = self._holdings
        home = OWN if home == self._reconciler.name else home
        if not self._is_enabled:
            return home == OWN and bool(holdings.held)
        return home in holdings.heads and holdings.epoch == self._reconciler.leases.epoch

    @property
    def has_yielded(self) -> bool:
        """Whether this node leaves its accounts to a peer until it has recovered."""
        return self._takeover.has_yielded

    async def flush(self) -> bool:
        """Waits until the engine's changes so far are replicated; returns False if they are not."""
        with suppress(MaxwellError):
            async with self._replicated(ListHoldings()):
                pass
            return True
        return False

    @property
    def _is_enabled(self) -> bool:
        was_replicated = any(holding.term for holding in self._holdings.held.values())
        return was_replicated or self._reconciler.has_lease(self._now_ms())

    @property
    def _is_verified(self) -> bool:
        """Whether every ledger in the engine was compared with its replica under this lease."""
        holdings = self._holdings
        return (
            holdings.heads.keys() == holdings.held.keys()
            and holdings.epoch == self._reconciler.leases.epoch
            and self._reconciler.has_lease(self._now_ms())
        )

    @property
    def _is_offline(self) -> bool:
        return bool(self._failure) or not self._reconciler.has_lease(self._now_ms())

    def _on_change(self, change: LedgerChanged) -> None:
        self._is_changed, self._final = True, change.final
        if change.is_awaited:
            self._wakeup.set()

    async def run(self, client: Client) -> None:
        """Replicates until the engine stops."""
        self._holdings.store = LedgerStore(client)
        loop = asyncio.create_task(self._loop())
        try:
            await result_of(loop)
        finally:  # A shutdown cancels this task, but the last changes should still be stored.
            self._wakeup.set()
            self._notify()
            with suppress(NatsError, TimeoutError):
                await asyncio.wait_for(loop, SHUTDOWN_TIMEOUT_S)

    def _notify(self) -> None:
        self._progress.set()
        self._progress = asyncio.Event()

    async def _loop(self) -> None:
        while not self._engine.ended.is_set():
            self._wakeup.clear()
            try:
                await self._step()
                self._failure, self._storage_error = "", None
            except (NatsError, TimeoutError, MaxwellError) as error:
                if self._engine.ended.is_set():
                    break
                self._storage_error = out_of_storage_error(error)
                if isinstance(error, MaxwellError) and error.code == "MX2007":
                    self._storage_error = error
                self._is_changed = True
                if self._failure != repr(error):
                    self._failure = repr(error)
                    log(f"failed to replicate the ledger: {str(error) or 'timeout'}; retrying")
                await asyncio.sleep(INTERVAL_S)
            self._advertise()
            self._notify()
            is_settled = self._holdings.heads or self._reconciler.metrics.problem
            await within(until_tick_s(INTERVAL_S if is_settled else RETRY_S), self._wakeup.wait())
        if self._final is not None:
            await self._holdings.finish(self._final)

    async def _step(self) -> None:
        holdings, reconciler = self._holdings, self._reconciler
        if not holdings.held:
            await holdings.request(ListHoldings())
        await self._update_batches()
        if not (reconciler.has_lease(self._now_ms()) and self._is_enabled):
            return
        if holdings.epoch != reconciler.leases.epoch:
            holdings.epoch, holdings.heads = reconciler.leases.epoch, {}
        await self._takeover.verify()
        if holdings.heads and (self._is_changed or self._flushed < self._requested):
            requested, self._is_changed = self._requested, False
            await holdings.flush()
            if self._is_verified:  # Otherwise, the flush has left out some ledger.
                self._flushed = requested
        if self._clock.monotonic_s() >= self._rebalance_at_s:
            self._rebalance_at_s = self._clock.monotonic_s() + INTERVAL_S / 2
            await holdings.store.sweep(SWEEP_CHUNKS)
            await self._takeover.rebalance()

    async def _update_batches(self) -> None:
        """Hides the engine's outdated copies of batches while a problem keeps its accounts away."""
        reconciler = self._reconciler
        is_adopted = reconciler.holder_of(reconciler.name) != reconciler.name
        # A ledger that the peer has released is still outdated here, until it is verified.
        has_left = is_adopted or self._is_away
        is_away = bool(reconciler.metrics.problem and has_left and not self._is_verified)
        if is_away != self._is_away:
            await self._engine.request(messages.HideClusterBatches(is_away), messages.Done)
            self._is_away = is_away

    def _advertise(self) -> None:
        """Publishes the adopted homes in this node's heartbeat, each once it has been verified."""
        reconciler, holdings = self._reconciler, self._holdings
        known = {*reconciler.metrics.adopted, *holdings.heads}
        adopted = tuple(sorted(home for home in holdings.held if home != OWN and home in known))
        if adopted != reconciler.metrics.adopted:
            reconciler.metrics = replace(reconciler.metrics, adopted=adopted)
            reconciler.request_heartbeat()
            self._wake_member()

    @asynccontextmanager
    async def _replicated(self, operation: messages.Operation) -> AsyncGenerator[None]:
        """Surrounds an engine request whose effect must be replicated before it is acknowledged.

        Before the request, this waits until the ledgers are verified. Afterwards it takes a ticket
        from `_requested`, and waits until a flush that `_step` began later has raised `_flushed`.

        Raises:
            NodeError: MX2030 if NATS is unavailable or another node has taken over the ledger,
                MX2007 or MX2034 if storage is full.
        """
        if not self._holdings.held:  # The new context drops the caller's grant.
            await asyncio.create_task(self._holdings.request(ListHoldings()), context=Context())
        if self._takeover.has_yielded and (problem := self._reconciler.metrics.problem):
            raise NodeError(
                f"node {self._reconciler.name} has handed over its accounts: {problem}",
                code="MX2030",
                hint="use the node that `maxwell node ls` shows under `accounts on`",
            )
        if self._is_enabled and isinstance(operation, messages.Revoke | messages.LimitAccount):
            # These take effect here even without NATS, but wait for a ledger that is returning.
            with suppress(NodeError):
                await self._wait(lambda: self._is_verified or self._is_offline, _OFFLINE)
        elif self._is_enabled:
            await self._wait(lambda: self._is_verified, _refusal(operation))
        losses = self._holdings.losses  # It rises if unreplicated changes may have been discarded.
        yield
        if not self._is_enabled:
            return
        ticket = self._requested = self._requested + 1
        unconfirmed = "the change was made on this node, but the cluster has not stored it yet"
        note = f"; {unconfirmed}"
        if isinstance(operation, Reserve):  # It is refunded unless it is acknowledged.
            unconfirmed, note = _OFFLINE, ""
        await self._wait(lambda: self._flushed >= ticket, unconfirmed, note)
        if self._holdings.losses != losses:
            raise NodeError(
                "the accounts moved between nodes during the request",
                code="MX2030",
                hint="check whether the change took effect, and repeat it if not",
            )

    async def _wait(self, is_done: Callable[[], bool], failure: str, note: str = "") -> None:
        """Raises `failure` after a timeout, or a storage error with `note` appended."""
        if is_done():
            return
        self._wakeup.set()
        try:
            async with asyncio.timeout(REQUEST_TIMEOUT_S):
                while not is_done():
                    if self._engine.ended.is_set():
                        raise engine_stopped_error()
                    await self._progress.wait()
                    if (full := self._storage_error) is not None and not is_done():
                        raise NodeError(full.message + note, code=full.code, hint=full.hint)
        except TimeoutError:
            raise NodeError(failure, code="MX2030", hint=_HINT) from None


def _refusal(operation: messages.Operation) -> str:
    match operation:
        case messages.Submit():
            return f"{_OFFLINE}: {operation.processes[0].name!r} was not submitted"
        case Reserve():
            return _OFFLINE
        case _:
            return f"cannot change accounts while {_OFFLINE}"
