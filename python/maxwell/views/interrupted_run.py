"""Rebuilds a process's record from the event log of a run killed before writing a report.

A process still running at the last event gets the outcome `lost` and its last sampled totals.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, cast

import msgspec

from maxwell.errors import ConfigError, choices_hint
from maxwell.records.events import as_integer, read_events
from maxwell.records.gpu_bill import GpuBill
from maxwell.records.reply_record import ReplyRecord, count_event
from maxwell.records.run_metrics import EXIT_EVENT_FIELDS, ProcessRecord
from maxwell.views.model_call_format import ModelCallReplay

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.records.events import Event
    from maxwell.records.states import Outcome

_REASON: Final = "the run has no report; it was killed or is still in progress"

COUNTER_FIELDS: Final = tuple(
    name for name in EXIT_EVENT_FIELDS if name not in {"outcome", "cause", "reason", "exit_code"}
)
"""Record fields that the `died` event carries."""


class _ProcessReplay:
    """Accumulates one process's state from events."""

    def __init__(self) -> None:
        self.texts: dict[str, str] = {"outcome": "lost", "cause": "node_lost", "reason": _REASON}
        self.counters: dict[str, int] = dict.fromkeys(COUNTER_FIELDS, 0)
        self.admission_credits = 0
        self.funds_credits = 0
        self.born_ns = 0
        self.died_ns = 0  # When the process exited, or else was last seen.
        self.cell = -1
        self.last_bid_ppm = 0
        self.last_price_ppm = 0
        self.exit_code: int | None = None
        self.has_exited = False
        self.replies: ReplyRecord | None = None
        self.gpu: GpuBill | None = None
        self.calls = ModelCallReplay()

    def apply_event(self, event: Event) -> None:
        match event.name:
            case "admitted":
                self.texts["digest"] = event.text("module_digest")
                self.admission_credits = event.integer("admission_credits")
            case "spawned":
                self.texts["account"] = event.text("account")
                self.texts["metered_by"] = event.text("metered_by")
                self.cell = event.integer("cell")
                self.funds_credits = event.integer("funds_credits")
                self.born_ns = self.died_ns = event.t_ns
                self.counters["paid_credits"] = self.admission_credits
                self.counters["returned_credits"] = self.funds_credits
            case "result":
                self.counters["results"] += 1
                self.counters["earned_credits"] += event.integer("paid_credits")
                if "bits_q32" in event.fields:
                    self.counters["bits_q32"] += event.integer("bits_q32")
            case "inference":
                self.counters["inference_uj"] += event.integer("run_uj")
                self.counters["proof_uj"] += event.integer("proof_uj")
                if event.text("call") == "infer" and event.integer("errno") == 0:
                    self.counters["inferences"] += event.integer("batch")
                    self.counters["macs"] += event.integer("macs")
            case "stake_forfeited":
                self.counters["stake_lost_credits"] += event.integer("lost_credits")
                self.replies = count_event(self.replies, event)
            case "inference_paid" | "reply_paid":
                if event.name == "reply_paid":
                    self.replies = count_event(self.replies, event)
                self.counters["results"] += 1
                self.counters["claims_paid"] += 1
                self.counters["earned_credits"] += event.integer("paid_credits")
            case "refused_claim":
                # Older logs have one event per claim and no `count` field.
                self.counters["claims_refused"] += (
                    event.integer("count") if "count" in event.fields else 1
                )
            case "belief" | "claim":
                paid = event.integer("paid_credits")
                self.counters["bits_q32"] += event.integer("bits_q32")
                self.counters["beliefs"] += (
                    1 if event.name == "claim" else event.integer("believed")
                )
                self.counters["information_credits"] += paid
                self.counters["earned_credits"] += paid
                self.counters["stake_lost_credits"] += event.integer("lost_credits")
            case "model_call":
                self.calls.apply_event(event)
            case "refused_belief":
                self.counters["beliefs_refused"] += event.integer("count")
            case "died":
                self.has_exited = True
                self.gpu = msgspec.convert(event.fields.get("gpu"), GpuBill | None, strict=False)
                self.texts |= {key: event.text(key) for key in ("outcome", "cause", "reason")}
                self.died_ns = max(event.t_ns, self.born_ns)
                for key in COUNTER_FIELDS:
                    if key in event.fields:
                        self.counters[key] = event.integer(key)
                if event.fields.get("exit_code") is not None:
                    self.exit_code = event.integer("exit_code")
            case _:
                pass

    def apply_sample(self, t_ns: int, row: list[object]) -> None:
        if self.has_exited:
            return
        bid_ppm, price_ppm, balance, energy_uj = (
            as_integer(value, what="sample") for value in row[2:6]
        )
        self.last_bid_ppm, self.last_price_ppm = bid_ppm, price_ppm
        self.died_ns = t_ns
        self.counters["energy_uj"] = energy_uj
        self.counters["returned_credits"] = balance
        gained = self.counters["earned_credits"] - self.counters["stake_lost_credits"]
        spent = self.funds_credits + gained - balance
        self.counters["paid_credits"] = self.admission_credits + max(0, spent)


def unfinished_process(events: Path, name: str) -> ProcessRecord:
    """Rebuilds a process's record from a run's `events.jsonl`.

    Raises:
        ConfigError: MX1001 if the run had no such process; MX1000 if the file is corrupt.
    """
    replay = _ProcessReplay()
    fleet: list[str] = []
    for event in read_events(events):
        if event.name == "run_started":
            fleet = [str(entry) for entry in cast("list[object]", event.fields.get("fleet", []))]
        elif event.name == "sample":
            rows = event.fields.get("processes")
            for row in cast("list[object]", rows) if isinstance(rows, list) else []:
                columns = cast("list[object]", row) if isinstance(row, list) else []
                if len(columns) == 6 and columns[0] == name:
                    replay.apply_sample(event.t_ns, columns)
        elif event.text("process") == name:
            replay.apply_event(event)
    if not fleet:
        raise ConfigError(
            f"no events in {events}: the run has not started, or was killed during startup",
            code="MX1002",
            hint="wait for the run to start, or run it again; nothing was charged",
        )
    if name not in fleet:
        raise ConfigError(
            f"process {name!r} not found in this run",
            code="MX1001",
            hint=choices_hint(name, fleet),
        )
    models = replay.calls.models()
    return ProcessRecord(
        name=name,
        account=replay.texts.get("account", name),
        outcome=cast("Outcome", replay.texts["outcome"]),
        cause=replay.texts["cause"],
        reason=replay.texts["reason"],
        exit_code=replay.exit_code,
        module_digest=replay.texts.get("digest", ""),
        metered_by=replay.texts.get("metered_by", ""),
        models=models,
        prior=None,
        warnings=(),
        requests=sum(model.calls for model in models),
        request_credits=replay.calls.paid_credits,
        larger_purse="",
        energy_basis=None,
        vm=None,
        replies=replay.replies,
        loop=None,
        conversations=None,
        gpu=replay.gpu,
        sandboxes=None,
        has_soft_limit=False,
        preload_bill=None,
        discounts=(),
        **replay.counters,
        admission_credits=replay.admission_credits,
        cpu_ns=0,
        host_calls=0,
        host_bytes=0,
        stdout_bytes=0,
        stdout_lost_bytes=0,
        unsupported_calls=(),
        born_ns=replay.born_ns,
        died_ns=replay.died_ns,
        cell=replay.cell,
        last_bid_ppm=replay.last_bid_ppm,
        last_price_ppm=replay.last_price_ppm,
    )
