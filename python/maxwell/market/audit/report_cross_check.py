"""Checks that the values in `report.json` match the signed summary and receipts."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.errors import BadReceipt, MaxwellError
from maxwell.market.receipts.fields import COMPONENTS, GPU, REPLIES
from maxwell.market.receipts.log_segment_signatures import LEDGER_TOTAL_KEYS
from maxwell.records.gpu_bill import GpuBill
from maxwell.records.reply_record import ReplyRecord
from maxwell.records.report_json import report_from_json
from maxwell.units import NS_PER_S

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.market.receipts.receipt import Receipt
    from maxwell.market.receipts.statements import Summary
    from maxwell.market.receipts.verify import Chain, VerifiedState
    from maxwell.records.run_metrics import ProcessRecord, RunRecord

NAMES: Final = {
    "energy_uj": "energy_uj",
    "uncollected_uj": "uncollected_uj",
    "earned_credits": "rewards",
    "rent_credits": "rent",
    "tax_credits": "tax",
    "premium_credits": "premium",
    "returned_credits": "returned",
    "rent_unpaid": "rent_unpaid",
    "freed_bits": "freed_bits",
    "discarded_bits": "discarded_bits",
    "tax_unpaid": "tax_unpaid",
    "beliefs": "beliefs",
    "beliefs_refused": "beliefs_refused",
    "information_credits": "information_credits",
    "stake_lost_credits": "stake_lost_credits",
    "requests": "requests_settled",
    "inferences": "inferences",
    "macs": "macs",
    "inference_uj": "inference_uj",
    "proof_uj": "proof_uj",
    "claims_paid": "claims_paid",
    "claims_refused": "claims_refused",
    "request_credits": "request_credits",
    "memory_bytes_max": "memory_bytes_max",
    "results": "results",
    "slices": "slices",
    "fuel": "fuel",
}
"""Maps field names in `report.json` and `died` events to receipt field names."""

REPORT_NAMES: Final = NAMES | {
    "cpu_ns": "cpu_ns",
    "host_calls": "host_calls",
    "host_bytes": "host_bytes",
    "last_bid_ppm": "bid_ppm",
    "last_price_ppm": "price_ppm",
    "admission_credits": "admission",
}
DERIVED: Final = ("paid_credits", "erased_bits", "bits_q32")
"""Report fields that are computed from several receipt fields."""
_FIELD_KEYS: Final = {
    field.name: (component.key, field.key) for component in COMPONENTS for field in component.fields
}
_PAID: Final = ("burned", "premium", "rent", "tax", "admission", "request_credits")


def field_value(receipt: Receipt, name: str) -> int:
    return receipt.value(*_FIELD_KEYS[name])


def signed_replies(receipt: Receipt) -> ReplyRecord | None:
    if REPLIES.key not in receipt.figures:
        return None
    return ReplyRecord(**{f.name: receipt.value(REPLIES.key, f.key) for f in REPLIES.fields})


def signed_gpu(receipt: Receipt) -> GpuBill | None:
    if (values := receipt.figures.get(GPU.key)) is None:
        return None
    return msgspec.convert(
        {f.name.removeprefix("gpu_"): values[f.key] for f in GPU.fields}, GpuBill
    )


class ReceiptIndex:
    """Indexes a run's verified receipts by process name."""

    def __init__(self, verified: VerifiedState) -> None:
        self._chains: dict[str, list[Chain]] = {}
        for chain in verified.chains.values():
            self._chains.setdefault(chain.name, []).append(chain)
        self._found: dict[str, tuple[Receipt | None, dict[str, int]]] = {}

    def __contains__(self, name: str) -> bool:
        return name in self._chains

    def lookup(self, name: str) -> tuple[Receipt | None, dict[str, int]]:
        """Returns the latest receipt of a process and the values that the report should show.

        A process that moved between cells (per-core worker processes) before it started has several
        receipt chains. Only the admission fee is taken from the earlier chains.
        """
        chains = self._chains.get(name, [])
        if chains and name not in self._found:
            self._found[name] = expected_values(chains)
        return self._found[name] if chains else expected_values(chains)


def expected_values(chains: Sequence[Chain]) -> tuple[Receipt | None, dict[str, int]]:
    """Returns the latest receipt of a process and the values its report and events should show."""
    if not chains:
        return None, dict.fromkeys((*REPORT_NAMES, *DERIVED), 0)
    last = chains[-1].last
    values = {key: field_value(last, place) for key, place in REPORT_NAMES.items()}
    receipts = [chain.last for chain in chains]
    values["admission_credits"] = sum(field_value(r, "admission") for r in receipts)
    tiers = ("at_end_bits", "freed_bits", "discarded_bits")
    values["erased_bits"] = sum(field_value(last, tier) for tier in tiers)
    values["bits_q32"] = field_value(last, "gained_q32") - field_value(last, "lost_q32")
    values["paid_credits"] = sum(field_value(r, part) for r in receipts for part in _PAID)
    return last, values


def check_report(
    data: bytes, summary: Summary, verified: VerifiedState, accounts: ReceiptIndex
) -> RunRecord:
    """Parses a report and compares it with the signed records.

    Raises:
        BadReceipt: MX1613 at the first mismatch.
    """
    try:
        record = report_from_json(data, what="report.json")
    except MaxwellError as error:
        raise BadReceipt(f"report.json: {error.message}", code="MX1613") from error
    except (RecursionError, ValueError) as error:
        raise BadReceipt(f"report.json: invalid report: {error}", code="MX1613") from error
    opening = verified.opening
    for what, stated, signed in (
        ("seed", record.seed, opening.seed),
        ("deterministic", record.deterministic, opening.deterministic),
        ("version", record.version, opening.maxwell),
        ("wall_ns", record.wall_ns, summary.ended_ns),
        ("interrupted", record.interrupted, summary.interrupted),
        ("conservation_ok", record.conservation_ok, summary.conserved),
        ("provenance", record.provenance, summary.provenance),
        ("interval_uj", record.interval_uj, summary.energy["interval"]),
        ("uncollected_uj", record.uncollected_uj, summary.energy["uncollected"]),
    ):
        _require(what, stated, signed)
    for name in record.credits.__struct_fields__:
        if name in LEDGER_TOTAL_KEYS.values():
            _require(f"credits.{name}", getattr(record.credits, name), summary.credits[name])
    for name in record.energy.__struct_fields__:
        _require(f"energy_uj.{name}", getattr(record.energy, name), summary.energy[name])
    names = {process.name for process in record.processes}
    for chain in verified.chains.values():
        if chain.name not in names:
            _fail(f"missing process {chain.name!r}, which has receipts")
    for process in record.processes:
        _check_process(process, accounts)
    return record


def _check_process(process: ProcessRecord, accounts: ReceiptIndex) -> None:
    last, values = accounts.lookup(process.name)
    for key, expected in values.items():
        _require(f"process {process.name!r}: {key}", getattr(process, key), expected)
    if last is None:
        return
    digest = f"sha256:{last.identity.module_digest.hex()}"
    ending = process.outcome if last.ending != "moved" else "moved"
    for what, stated, signed in (
        ("account", process.account, last.identity.account),
        ("module_digest", process.module_digest, digest),
        ("outcome", ending, last.ending),
        ("replies", process.replies, signed_replies(last)),
        ("gpu", process.gpu, signed_gpu(last)),
        (
            "memory_byte_ns",
            process.memory_byte_ns // NS_PER_S,
            field_value(last, "memory_byte_seconds"),
        ),
    ):
        _require(f"process {process.name!r}: {what}", stated, signed)


def _require(what: str, stated: object, signed: object) -> None:
    if stated != signed:
        _fail(f"{what} is {stated}, but the signed value is {signed}")


def _fail(why: str) -> None:
    raise BadReceipt(f"report.json: {why}", code="MX1613")
