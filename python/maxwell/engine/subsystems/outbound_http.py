"""Bills Wasm guests' outbound HTTP requests, which a *broker* sends in the background."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from maxwell.engine.core.subsystem_interface import Subsystem
from maxwell.engine.core.worker_protocol import OutboundRequested
from maxwell.errors import ConfigError, InternalError

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from maxwell.config import FleetConfig, RequestConfig
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.subsystem_interface import EngineContext
    from maxwell.engine.core.worker_protocol import CellEvent, Message
    from maxwell.runtimes.outbound.request_executor import Broker, PendingRequest, RequestResult


class _PendingRequest:
    """An outbound request that is awaiting its response."""

    def __init__(
        self, entry: ProcessEntry, event: OutboundRequested, price_unanswered: int
    ) -> None:
        self.entry = entry
        self.event = event
        self.price_unanswered = price_unanswered
        """The price if the process exits before the response arrives."""
        self.handle: PendingRequest | None = None
        """The broker's handle, or None until the request is sent."""


class OutboundSubsystem(Subsystem):
    """Sends and bills the node's outbound requests.

    Args:
        fleet: the validated configuration. No broker starts if no process can make requests.
        environ: the source of secret header values.

    Raises:
        ConfigError: MX1016 if a secret header's variable is unset or invalid.
    """

    event_types = (OutboundRequested,)

    def __init__(
        self, engine: EngineContext, fleet: FleetConfig, environ: Mapping[str, str] = os.environ
    ) -> None:
        self._engine = engine
        self._rules = {rule.name: rule for rule in fleet.requests}
        self._pending: dict[int, dict[int, _PendingRequest]] = {}
        """Pending requests by pid and request ID."""
        self._unsent: list[_PendingRequest] = []
        """Pending requests whose reservation may not be persisted yet."""
        self._broker: Broker | None = None
        granted = {name for process in fleet.processes for name in process.requests}
        if not fleet.processes:  # processes are submitted later
            granted = set(self._rules)
        if granted:
            from maxwell.runtimes.outbound.request_executor import Broker

            self._broker = Broker(_secrets([self._rules[name] for name in granted], environ))

    @property
    def poll_fd(self) -> int | None:
        """The broker's descriptor, or None if outbound requests are disabled."""
        return None if self._broker is None else self._broker.fileno()

    def spawn_fields(self, entry: ProcessEntry) -> Message:
        """Returns the HTTP request prices that the process's worker charges in advance."""
        granted = self._allowed_rules(entry)
        if not granted:
            return {"request_terms": None}
        from maxwell.runtimes.outbound.rules import reservation_terms

        return {"request_terms": reservation_terms(granted)}

    def on_event(self, entry: ProcessEntry, event: CellEvent) -> None:
        """Reserves a request's prepayment and queues it for sending."""
        if not isinstance(event, OutboundRequested) or self._broker is None:
            raise InternalError(f"unexpected event for outbound requests: {event!r}")
        from maxwell.runtimes.outbound.rules import reservation_terms

        self._engine.settle(entry)
        rules = self._allowed_rules(entry)
        self._engine.economy.ledger.hold_request(entry.pid, event.credits)
        terms = reservation_terms(rules)
        assert terms is not None
        kib = -(-len(event.data) // 1024)
        unanswered = terms["credits_per_request"] + kib * terms["credits_per_kib"]
        pending = _PendingRequest(entry, event, min(event.credits, unanswered))
        self._pending.setdefault(entry.pid, {})[event.id] = pending
        self._unsent.append(pending)

    def poll(self) -> None:
        """Sends queued requests, then bills and delivers completed responses."""
        if self._broker is None:
            return
        # Persist reservations first: the remote service may charge even if this node crashes.
        if self._unsent and self._engine.commit():
            for pending in self._unsent:
                entry, event = pending.entry, pending.event
                rules = self._allowed_rules(entry)
                pending.handle = self._broker.submit(entry.pid, event.id, rules, event.data)
            self._unsent.clear()
        for response in self._broker.take_results():
            process_requests = self._pending.get(response.pid, {})
            pending = process_requests.pop(response.id, None)
            if pending is None:
                continue  # The process has exited.
            if not process_requests:
                del self._pending[response.pid]
            price = min(response.credits, pending.event.credits)
            refund = self._settle(pending, price)
            self._deliver_response(pending.entry, response, refund)

    def _deliver_response(
        self, entry: ProcessEntry, response: RequestResult, refund_credits: int
    ) -> None:
        self._engine.journal.event(
            "request",
            self._engine.clock.elapsed_ns,
            process=entry.name,
            rule=response.rule,
            method=response.method,
            url=response.url,
            status=response.status,
            errno=response.errno,
            why=response.why,
            bytes_out=response.bytes_out,
            bytes_in=response.bytes_in,
            took_ns=response.took_ns,
            paid_credits=response.credits,
        )
        if not entry.is_alive:
            return
        # Refund first, since the guest may spend the credits as soon as it resumes.
        self._engine.fund(entry, refund_credits)
        fields: Message = {"id": response.id, "errno": response.errno, "data": response.data}
        self._engine.send(entry, {"op": "answer", "pid": entry.pid, **fields})

    def before_exit(self, entry: ProcessEntry) -> None:
        """Bills an exiting process's pending HTTP requests before its balance is refunded.

        A request that was already sent is billed as if its response were empty.
        """
        for pending in self._pending.pop(entry.pid, {}).values():
            if pending.handle is None:
                self._unsent.remove(pending)
                self._settle(pending, 0)
            else:
                pending.handle.cancel()
                self._settle(pending, pending.price_unanswered)

    def _settle(self, pending: _PendingRequest, price: int) -> int:
        entry = pending.entry
        entry.bill.requests += pending.handle is not None
        entry.bill.request_credits += price
        reserved = pending.event.credits
        self._engine.economy.ledger.settle_request(entry.pid, reserved, price)
        return reserved - price

    def _allowed_rules(self, entry: ProcessEntry) -> list[RequestConfig]:
        return [self._rules[name] for name in entry.config.requests]


def _secrets(rules: Iterable[RequestConfig], environ: Mapping[str, str]) -> dict[str, str]:
    from maxwell.runtimes.outbound.guest_message_codec import VALUE

    secrets: dict[str, str] = {}
    for rule in rules:
        for header, variable in rule.secret_headers:
            value = environ.get(variable)
            if value is None:
                raise ConfigError(
                    f"request {rule.name!r}: header {header} requires the environment "
                    f"variable {variable}, which is not set",
                    code="MX1016",
                    hint=f"export {variable}=... before the run; the value is not exposed to "
                    "modules",
                )
            if not VALUE.fullmatch(value.strip()):
                raise ConfigError(
                    f"request {rule.name!r}: {variable} contains characters that are "
                    f"invalid in header {header}",
                    code="MX1016",
                    hint=f"set {variable} to one line of printable text; a trailing newline is "
                    "ignored",
                )
            secrets[variable] = value.strip()
    return secrets
