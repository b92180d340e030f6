"""The key driver: bills the model calls of programs that Maxwell did not start.

A key's process runs nothing. It has no cell and no balance, so it pays no rent, and its account
pays for its calls and their premiums directly. It ends when it has been idle for long.

A key ends in two other ways. It *retires* when another node takes over its account: its sent calls
finish first. At a shutdown it is *delivering* until its clients have read their replies. In both
cases, `on_epoch` *drains* its gateway, so that the calls that have not been sent fail.
"""

from __future__ import annotations

from hashlib import sha256
from pathlib import Path
from typing import TYPE_CHECKING, Final

from maxwell.config.schema import HORIZON_DIVISOR
from maxwell.engine.core.driver import Driver
from maxwell.engine.core.prepared_workload import NO_MODULE, PreparedWorkload
from maxwell.engine.core.spending_limits import GRACE_NS
from maxwell.engine.drivers.process.state_machine import start_failure
from maxwell.errors import MaxwellError
from maxwell.records.exit_status import NODE_SHUTDOWN, ExitStatus
from maxwell.units import NS_PER_S

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from maxwell.config import ProcessConfig
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.subsystem_interface import EngineContext
    from maxwell.engine.core.worker_protocol import Message
    from maxwell.engine.drivers.model_calls.gateway_manager import GatewayManager

IDLE_NS: Final = 3_600 * NS_PER_S
"""How long an unused key's conversations are remembered."""
DELIVERY_NS_MAX: Final = 3_600 * NS_PER_S
"""Bounds a shutdown's wait for a reply that never ends, or for a client that barely reads."""
RETIREMENT_NS_MAX: Final = 600 * NS_PER_S
"""How long a key's calls may delay the move of its ledger."""
CUT_OFF_WAIT_NS: Final = 10 * NS_PER_S
"""How long a call waits on a cut-off node. Unlike a job, its client may reach another node."""
_TRANSIT_NS: Final = NS_PER_S
"""The time that a request or a reply is given between the API process and the gateway."""
IDLE: Final = ExitStatus("finished", "exited", "idle until its next call", 0)
_DIGEST: Final = f"sha256:{sha256(b'maxwell model key').hexdigest()}"
NO_WORKLOAD: Final = PreparedWorkload(Path(), _DIGEST, Path(), NO_MODULE)


class KeyDriver(Driver):
    """Opens and closes the gateway for keys.

    Attributes:
        providers: the node's provider settings, which are never stored with a process.
        used_ns: when each open key was last used.
        retiring: when each key that takes no further calls was told so.
        open_replies: the gateway keys whose replies are being read, which can outlast their bills.
    """

    name = "key"

    def __init__(self, engine: EngineContext, calls: GatewayManager) -> None:
        self._engine, self._calls = engine, calls
        self.providers: Mapping[str, str] = {}
        self.used_ns: Final[dict[ProcessEntry, int]] = {}
        self.retiring: Final[dict[ProcessEntry, int]] = {}
        self.open_replies: frozenset[str] = frozenset()
        self._delivering = calls.last_replies.delivering
        self._delivery_due_ns = 0

    @property
    def is_delivering(self) -> bool:
        return bool(self._delivering) or self._calls.last_replies.awaits_forwarded

    def await_forwarded_calls(self) -> None:
        """Has a shutdown wait for `end_deliveries`, even if no key is open here."""
        self._calls.last_replies.awaits_forwarded = True
        self._delivery_due_ns = self._engine.clock.elapsed_ns + DELIVERY_NS_MAX

    def retire(self, entry: ProcessEntry) -> None:
        """Ends a key once its sent calls are over. Clients can retry the others."""
        if entry in self.used_ns:
            self.retiring.setdefault(entry, self._engine.clock.elapsed_ns)

    def probe(self) -> None:
        """Does nothing, because a key needs nothing of the host."""

    def prepare(self, specs: Sequence[ProcessConfig], base: Path) -> dict[str, PreparedWorkload]:
        del base
        return {spec.name: NO_WORKLOAD for spec in specs}

    def start(
        self, entry: ProcessEntry, cpus: Sequence[int], ready: Callable[[Message], None]
    ) -> None:
        del cpus, ready
        entry.launch.launched_ns = self.used_ns[entry] = now_ns = self._engine.clock.elapsed_ns
        # It bids for turns as a job with default funds does.
        entry.bid.opening_credits = entry.config.funds_uj
        entry.bid.horizon_uj = entry.config.funds_uj // HORIZON_DIVISOR
        try:
            self._calls.start(entry, self.providers)
        except (OSError, MaxwellError) as error:
            self._engine.end(entry, start_failure(error), now_ns)

    def stop(self, entry: ProcessEntry, status: ExitStatus) -> None:
        """Disconnects the clients. At a shutdown, that waits for `end_deliveries`."""
        if status.cause == "node_shutdown" and entry.calls is not None and entry in self.used_ns:
            del self.used_ns[entry]
            self.retiring.pop(entry, None)
            self._delivering[entry] = None
            self._delivery_due_ns = self._engine.clock.elapsed_ns + DELIVERY_NS_MAX
            entry.calls.gateway.drain()
        else:
            self._disconnect(entry, status)

    def end_deliveries(self) -> None:
        """Disconnects the clients of the keys that a shutdown has kept open."""
        self._calls.last_replies.awaits_forwarded = False
        for entry in list(self._delivering):
            self._disconnect(entry, NODE_SHUTDOWN)

    def _disconnect(self, entry: ProcessEntry, status: ExitStatus) -> None:
        engine, entry.is_stopping = self._engine, True
        if status.cause == "grant_ended" and not is_busy(entry):
            status = ExitStatus("finished", "exited", "its grant has ended", 0)

        def end() -> None:
            engine.end(entry, status, engine.clock.elapsed_ns)

        self.destroy(entry)
        if not self._calls.last_replies.defer(entry, end):
            end()

    def on_epoch(self) -> None:
        now_ns = self._engine.clock.elapsed_ns
        if self._calls.last_replies.is_skipped or now_ns >= self._delivery_due_ns:
            self.end_deliveries()
        for entry in list(self._delivering):
            if entry.calls is not None:
                entry.calls.gateway.drain()
        for entry, used_ns in list(self.used_ns.items()):
            if entry.calls is not None and is_busy(entry):
                self.used_ns[entry] = now_ns
                entry.calls.gateway.fail_cut_off_calls(CUT_OFF_WAIT_NS)
            elif now_ns - used_ns >= IDLE_NS:
                self.stop(entry, IDLE)
            elif now_ns - used_ns >= GRACE_NS and entry.calls and entry.calls.overrun_status:
                self.stop(entry, entry.calls.overrun_status)  # Even a raised limit would not help.
        for entry, since_ns in list(self.retiring.items()):
            is_read = entry.calls is not None and entry.calls.gateway.key in self.open_replies
            is_idle = not is_read and now_ns - self.used_ns[entry] >= _TRANSIT_NS
            if is_idle or now_ns - since_ns >= RETIREMENT_NS_MAX:
                self.stop(entry, IDLE)
            elif entry.calls is not None and now_ns - since_ns >= 2 * _TRANSIT_NS:
                entry.calls.gateway.drain()

    def destroy(self, entry: ProcessEntry) -> None:
        self.retiring.pop(entry, None)
        self.used_ns.pop(entry, None)
        self._delivering.pop(entry, None)


def is_busy(entry: ProcessEntry) -> bool:
    """Returns whether a key has calls that wait or are in flight."""
    if entry.calls is None:
        return False
    calls, flex_waits = entry.calls.gateway.calls, entry.calls.gateway.flex_waits
    return bool(flex_waits or calls.in_flight or calls.is_waiting or entry.call_status.wait)
