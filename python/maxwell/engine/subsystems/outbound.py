"""Reserves credits for guests' outbound HTTP requests, sends them and bills them."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from maxwell.engine.core.hooks import Subsystem
from maxwell.engine.core.protocol import Requested
from maxwell.errors import ConfigError, InternalError

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from maxwell.config import FleetConfig, RequestConfig
    from maxwell.engine.core.hooks import EngineContext
    from maxwell.engine.core.process import ProcessEntry
    from maxwell.engine.core.protocol import CellEvent, Message
    from maxwell.outbound.broker import Broker, PendingRequest, RequestResult


class _PendingRequest:
    """An outbound request that is awaiting its response."""

    def __init__(self, entry: ProcessEntry, event: Requested, price_unanswered: int) -> None:
        self.entry = entry
        self.event = event
        self.price_unanswered = price_unanswered
        """The price if the process exits before the response arrives."""
        self.asked: PendingRequest | None = None
        """The broker's handle, or None until the request is sent."""


class Requests(Subsystem):
    """Sends and bills the node's outbound requests.

    Args:
        host: the engine.
        fleet: the validated configuration. No broker starts if no process can make requests.
        environ: the source of secret header values.

    Raises:
        ConfigError: MX1016 if a secret header's variable is unset or invalid.
    """

    event_types = (Requested,)

    def __init__(
        self, host: EngineContext, fleet: FleetConfig, environ: Mapping[str, str] = os.environ
    ) -> None:
        self._host = host
        self._rules = {rule.name: rule for rule in fleet.requests}
        self._open: dict[int, dict[int, _PendingRequest]] = {}
        """Pending requests by pid and request ID."""
        self._unsent: list[_PendingRequest] = []
        """Pending requests whose reservation may not be persisted yet."""
        self._broker: Broker | None = None
        granted = {name for process in fleet.processes for name in process.requests}
        if not fleet.processes:  # processes are submitted later
            granted = set(self._rules)
        if granted:
            from maxwell.outbound.broker import Broker

            self._broker = Broker(_secrets([self._rules[name] for name in granted], environ))

    @property
    def poll_fd(self) -> int | None:
        """The broker's descriptor, or None if outbound requests are disabled."""
        return None if self._broker is None else self._broker.fileno()

    def spawn_fields(self, entry: ProcessEntry) -> Message:
        """Returns the request prices that the cell charges in advance."""
        granted = self._granted(entry)
        if not granted:
            return {"request_terms": None}
        from maxwell.outbound.rules import reservation_terms

        return {"request_terms": reservation_terms(granted)}

    def on_event(self, entry: ProcessEntry, event: CellEvent) -> None:
        """Reserves a request's prepayment and queues it for sending."""
        if not isinstance(event, Requested) or self._broker is None:
            raise InternalError(f"requests hear {event!r}")
        from maxwell.outbound.rules import reservation_terms

        self._host.settle(entry)
        rules = self._granted(entry)
        self._host.economy.ledger.hold_request(entry.pid, event.credits)
        agreed = reservation_terms(rules)
        assert agreed is not None
        kib = -(-len(event.data) // 1024)
        unanswered = agreed["credits_per_request"] + kib * agreed["credits_per_kib"]
        pending = _PendingRequest(entry, event, min(event.credits, unanswered))
        self._open.setdefault(entry.pid, {})[event.id] = pending
        self._unsent.append(pending)

    def poll(self) -> None:
        """Sends queued requests, then bills and delivers completed responses."""
        if self._broker is None:
            return
        # Persist reservations first: the remote service may charge even if this node crashes.
        if self._unsent and self._host.commit():
            for pending in self._unsent:
                entry, event = pending.entry, pending.event
                rules = self._granted(entry)
                pending.asked = self._broker.submit(entry.pid, event.id, rules, event.data)
            self._unsent.clear()
        for answer in self._broker.take_results():
            of_process = self._open.get(answer.pid, {})
            pending = of_process.pop(answer.id, None)
            if pending is None:
                continue  # The process has exited.
            if not of_process:
                del self._open[answer.pid]
            price = min(answer.credits, pending.event.credits)
            refund = self._settle(pending, price)
            self._tell(pending.entry, answer, refund)

    def _tell(self, entry: ProcessEntry, answer: RequestResult, refund_credits: int) -> None:
        self._host.journal.event(
            "request",
            self._host.clock.elapsed_ns,
            process=entry.name,
            rule=answer.rule,
            method=answer.method,
            url=answer.url,
            status=answer.status,
            errno=answer.errno,
            why=answer.why,
            bytes_out=answer.bytes_out,
            bytes_in=answer.bytes_in,
            took_ns=answer.took_ns,
            paid_credits=answer.credits,
        )
        if not entry.is_alive:
            return
        # Refund first, since the guest may spend the credits as soon as it resumes.
        self._host.fund(entry, refund_credits)
        fields: Message = {"id": answer.id, "errno": answer.errno, "data": answer.data}
        self._host.send(entry, {"op": "answer", "pid": entry.pid, **fields})

    def before_exit(self, entry: ProcessEntry) -> None:
        """Settles an exiting process's pending requests before its lease is closed.

        A request that was already sent is billed as if its response were empty.
        """
        for pending in self._open.pop(entry.pid, {}).values():
            if pending.asked is None:
                self._unsent.remove(pending)
                self._settle(pending, 0)
            else:
                pending.asked.cancel()
                self._settle(pending, pending.price_unanswered)

    def _settle(self, pending: _PendingRequest, price: int) -> int:
        entry = pending.entry
        entry.requests += pending.asked is not None
        entry.request_credits += price
        held = pending.event.credits
        self._host.economy.ledger.settle_request(entry.pid, held, price)
        return held - price

    def _granted(self, entry: ProcessEntry) -> list[RequestConfig]:
        return [self._rules[name] for name in entry.config.requests]


def _secrets(rules: Iterable[RequestConfig], environ: Mapping[str, str]) -> dict[str, str]:
    from maxwell.outbound.message import VALUE

    secrets: dict[str, str] = {}
    for rule in rules:
        for header, variable in rule.secret_headers:
            value = environ.get(variable)
            if value is None:
                raise ConfigError(
                    f"request {rule.name!r}: the header {header} needs the environment variable "
                    f"{variable}, which is not set",
                    code="MX1016",
                    hint=f"export {variable}=... before the run; guests never see it",
                )
            if not VALUE.fullmatch(value.strip()):
                raise ConfigError(
                    f"request {rule.name!r}: the value of {variable} for the header {header} has "
                    "characters that no header can hold",
                    code="MX1016",
                    hint="one line of printable text; a newline at its end is dropped",
                )
            secrets[variable] = value.strip()
    return secrets
