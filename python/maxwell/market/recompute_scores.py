"""Recomputes scores, payments due and lost stakes from a run's event log alone.

`events.jsonl` records the process's probability and the baseline probability of each actual
outcome: every symbol in a predicted block, every claim, and every result with the attempts before
it. Given the stream's text, `check_public` also verifies the baseline probabilities. A result with
`score = "ratio"` records the previous and the new best value instead.
"""

from __future__ import annotations

import base64
import binascii
import struct
from typing import TYPE_CHECKING, cast

import msgspec

from maxwell.config.result_verifier_options import parse_decimal
from maxwell.errors import ConfigError
from maxwell.market.fixed_point_math import (
    PROBABILITY_MIN,
    BaselineModel,
    bits_q32,
    gain_credits,
    loss_credits,
    ratio_bits_q32,
)
from maxwell.records.events import as_integer
from maxwell.util.fixed_point import ONE

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from maxwell.records.events import Event


class Recomputed(msgspec.Struct, kw_only=True):
    """A process's scores and payments, recomputed from the event log."""

    bits_q32: int = 0
    """The total score, in units of 2^-32 bit."""
    beliefs: int = 0
    """Number of symbols and claims for which the process made a prediction."""
    due_credits: int = 0
    """Credits that the scores are worth, minus earlier payments for the same outcomes."""
    paid_credits: int = 0
    """Logged payments. Less than `due_credits` if an escrow ran out."""
    lost_credits: int = 0
    results: int = 0
    """Number of results that were scored in bits."""


def recompute_bits(events: Iterable[Event]) -> dict[str, Recomputed]:
    """Recomputes every process's information score and payments from the events of a run.

    Args:
        events: the output of `maxwell.records.events.read_events`, in order.

    Returns:
        Totals by process name, omitting processes without a scored prediction or result.

    Raises:
        ConfigError: MX1002 if an event names an unknown question, lacks probabilities, or records
            an overpayment.
    """
    kappas: dict[str, int] = {}
    already_paid: dict[tuple[str, object], int] = {}
    totals: dict[str, Recomputed] = {}
    for event in events:
        if event.name == "question":
            kappas[event.text("question")] = event.integer("kappa_credits")
        if event.name == "result" and "bits_q32" in event.fields:
            total = totals.setdefault(event.text("process"), Recomputed())
            if "score" in event.fields:
                _add_improvement(total, event)
            else:
                total.bits_q32 += _result_bits(event)
            total.results += 1
        if event.name not in ("belief", "claim"):
            continue
        question = event.text("question")
        kappa = kappas.get(question)
        if kappa is None:
            raise _corrupt_event_error(event, f"unknown question {question!r}")
        own, public = _probabilities(event)
        bits = sum(bits_q32(o, p) for o, p in zip(own, public, strict=True) if o)
        paid = event.integer("paid_credits")
        position = event.integer("start") if event.name == "belief" else event.text("number")
        what = (question, position)
        due = max(0, gain_credits(kappa, bits) - already_paid.get(what, 0))
        if paid > due:
            raise _corrupt_event_error(event, f"{paid} credits were paid, but only {due} were due")
        already_paid[what] = already_paid.get(what, 0) + paid
        total = totals.setdefault(event.text("process"), Recomputed())
        total.bits_q32 += bits
        total.beliefs += sum(1 for probability in own if probability)
        total.due_credits += due
        total.paid_credits += paid
        total.lost_credits += loss_credits(kappa, bits)
    return totals


def check_public(event: Event, text: bytes, alphabet: bytes = b"") -> bool:
    """Returns whether an event's baseline probabilities match the order-0 model of `text`.

    Args:
        event: a `belief` event.
        text: the stream's text, whose digest is in the `question` event.
        alphabet: the stream's symbols; empty for all byte values.
    """
    symbols = alphabet or bytes(range(256))
    start = event.integer("start")
    _, public = _probabilities(event)
    belief = BaselineModel(len(symbols))
    for symbol in text[:start]:
        belief.observe(symbols.index(symbol))
    for symbol, probability in zip(text[start : start + len(public)], public, strict=True):
        outcome = symbols.index(symbol)
        if belief.probability(outcome) != probability:
            return False
        belief.observe(outcome)
    return True


def _add_improvement(total: Recomputed, event: Event) -> None:
    """Recomputes the score and payment of a result that was scored by its ratio."""
    if event.text("score") != "ratio":
        raise _corrupt_event_error(event, f"unknown scoring rule {event.text('score')!r}")
    previous, value = (parse_decimal(event.text(key)) for key in ("previous", "value"))
    if previous is None or value is None or min(previous, value) <= 0:
        raise _corrupt_event_error(event, "previous and value must be positive numbers")
    bits, logged_bits = ratio_bits_q32(previous, value), event.integer("bits_q32")
    if bits != logged_bits:
        raise _corrupt_event_error(event, f"bits_q32 is {logged_bits}, but the values give {bits}")
    due, paid = gain_credits(event.integer("kappa_credits"), bits), event.integer("paid_credits")
    if paid > due:
        raise _corrupt_event_error(event, f"{paid} credits were paid, but only {due} were due")
    total.bits_q32 += bits
    total.due_credits += due
    total.paid_credits += paid


def _result_bits(event: Event) -> int:
    """Recomputes a result's score in 2^-32 bit. Scores from a sponsor's function are trusted."""
    own, public = _probabilities(event)
    logged_bits = event.integer("bits_q32")
    bits = sum(map(bits_q32, own, public, strict=True)) if own else logged_bits
    if bits != logged_bits:
        raise _corrupt_event_error(
            event, f"bits_q32 is {logged_bits}, but the probabilities give {bits}"
        )
    return bits


def _probabilities(event: Event) -> tuple[Sequence[int], Sequence[int]]:
    if event.name == "claim":
        own, public = [event.integer("own")], [event.integer("public")]
    elif event.name == "result":
        own, public = _integers(event, "own"), _integers(event, "public")
    else:
        own, public = _unpack(event, "own"), _unpack(event, "public")
    bad = [p for p in (*own, *public) if not PROBABILITY_MIN <= p < ONE and p != 0]
    if len(own) != len(public) or bad or 0 in public:
        raise _corrupt_event_error(event, "probabilities are out of range or differ in count")
    return own, public


def _integers(event: Event, key: str) -> Sequence[int]:
    values = event.fields.get(key)
    if not isinstance(values, list):
        raise _corrupt_event_error(event, f"invalid probabilities in field {key!r}")
    return [as_integer(value, what=f"result.{key}") for value in cast("list[object]", values)]


def _unpack(event: Event, key: str) -> Sequence[int]:
    try:
        packed = base64.b64decode(event.text(key), validate=True)
        return struct.unpack(f"<{len(packed) // 4}I", packed)
    except (binascii.Error, struct.error) as error:
        raise _corrupt_event_error(event, f"invalid probabilities in field {key!r}") from error


def _corrupt_event_error(event: Event, why: str) -> ConfigError:
    return ConfigError(
        f"event {event.name} at {event.t_ns} ns: {why}",
        code="MX1002",
        hint="check whether the event log was modified or truncated after the run",
    )
