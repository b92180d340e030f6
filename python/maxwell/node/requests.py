"""Reserves credits for guests' outbound HTTP requests, sends them and bills them."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from maxwell.errors import ConfigError, InternalError
from maxwell.node.part import Part
from maxwell.node.wire import Requested

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from maxwell.config import FleetConfig, RequestConfig
    from maxwell.node.entry import Entry
    from maxwell.node.part import Host
    from maxwell.node.wire import CellEvent, Message
    from maxwell.outbound.broker import Answer, Asked, Broker


class _Open:
    """An outbound request that is awaiting its response."""

    def __init__(self, entry: Entry, event: Requested, price_unanswered: int) -> None:
        self.entry = entry
        self.event = event
        self.price_unanswered = price_unanswered
        """The price if the process exits before the response arrives."""
        self.asked: Asked | None = None
        """The broker's handle, or None until the request is sent."""


class Requests(Part):
    """Sends and bills the node's outbound requests.

    Args:
        host: the engine.
        fleet: the validated configuration. No broker starts if no process can make requests.
        environ: the source of secret header values.

    Raises:
        ConfigError: MX1016 if a secret header's variable is unset or invalid.
    """

    hears = (Requested,)

    def __init__(
        self, host: Host, fleet: FleetConfig, environ: Mapping[str, str] = os.environ
    ) -> None:
        self._host = host
        self._rules = {rule.name: rule for rule in fleet.requests}
        self._open: dict[int, dict[int, _Open]] = {}
        """Pending requests by pid and request ID."""
        self._unsent: list[_Open] = []
        """Pending requests whose reservation may not be persisted yet."""
        self._broker: Broker | None = None
        granted = {name for process in fleet.processes for name in process.requests}
        if not fleet.processes:  # processes are submitted later
            granted = set(self._rules)
        if granted:
            from maxwell.outbound.broker import Broker

            self._broker = Broker(_secrets([self._rules[name] for name in granted], environ))

    @property
    def source(self) -> int | None:
        """The broker's descriptor, or None if outbound requests are disabled."""
        return None if self._broker is None else self._broker.fileno()

    def terms(self, entry: Entry) -> Message:
        """Returns the request prices that the cell charges in advance."""
        granted = self._granted(entry)
        if not granted:
            return {"request_terms": None}
        from maxwell.outbound.rules import terms

        return {"request_terms": terms(granted)}

    def hear(self, entry: Entry, event: CellEvent) -> None:
        """Reserves a request's prepayment and queues it for sending."""
        if not isinstance(event, Requested) or self._broker is None:
            raise InternalError(f"requests hear {event!r}")
        from maxwell.outbound.rules import terms

        self._host.settle(entry)
        rules = self._granted(entry)
        self._host.economy.ledger.hold_request(entry.pid, event.credits)
        agreed = terms(rules)
        assert agreed is not None
        kib = -(-len(event.data) // 1024)
        unanswered = agreed["credits_per_request"] + kib * agreed["credits_per_kib"]
        is_open = _Open(entry, event, min(event.credits, unanswered))
        self._open.setdefault(entry.pid, {})[event.id] = is_open
        self._unsent.append(is_open)

    def turn(self) -> None:
        """Sends queued requests, then bills and delivers completed responses."""
        if self._broker is None:
            return
        # Persist reservations first: the remote service may charge even if this node crashes.
        if self._unsent and self._host.secure():
            for is_open in self._unsent:
                entry, event = is_open.entry, is_open.event
                rules = self._granted(entry)
                is_open.asked = self._broker.ask(entry.pid, event.id, rules, event.data)
            self._unsent.clear()
        for answer in self._broker.take():
            of_process = self._open.get(answer.pid, {})
            is_open = of_process.pop(answer.id, None)
            if is_open is None:
                continue  # The process has exited.
            if not of_process:
                del self._open[answer.pid]
            price = min(answer.credits, is_open.event.credits)
            refund = self._settle(is_open, price)
            self._tell(is_open.entry, answer, refund)

    def _tell(self, entry: Entry, answer: Answer, refund_credits: int) -> None:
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
        self._host.tell(entry, {"op": "answer", "pid": entry.pid, **fields})

    def let_go(self, entry: Entry) -> None:
        """Settles an exiting process's pending requests before its lease is closed.

        A request that was already sent is billed as if its response were empty.
        """
        for is_open in self._open.pop(entry.pid, {}).values():
            if is_open.asked is None:
                self._unsent.remove(is_open)
                self._settle(is_open, 0)
            else:
                is_open.asked.drop()
                self._settle(is_open, is_open.price_unanswered)

    def _settle(self, is_open: _Open, price: int) -> int:
        entry = is_open.entry
        entry.requests += is_open.asked is not None
        entry.request_credits += price
        held = is_open.event.credits
        self._host.economy.ledger.settle_request(entry.pid, held, price)
        return held - price

    def _granted(self, entry: Entry) -> list[RequestConfig]:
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
