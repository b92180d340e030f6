"""Implements `maxwell audit`: verifies a run directory against the node's signatures.

`audit_folder` passes a batch to `audit_run`, and the records of a node or a race to
`audit_records`. The rest of this file is for a run of a fleet or a command. Its *receipts* form a
hash chain for each process, and its *summary* signs each chain's *head* and the run's totals.
`_run_checks` checks the summary's signature, the receipts, the summary against the receipts, and
then the contents and hashes of `report.json` and `events.jsonl`. It stops at the first violation.
The chart and the files in `output/` are not signed.

An audit cannot prove that the metered energy was consumed, because the node meters itself. That
requires comparing its totals with an independent meter.
"""

from __future__ import annotations

from hashlib import file_digest, sha256
from typing import TYPE_CHECKING, Final

from maxwell.audit.verify_run_events import check_events
from maxwell.batch.audit.verify_score import is_batch_directory, missing_score, no_signed_tasks
from maxwell.batch.runs.run_audit import audit_run
from maxwell.errors import BadReceipt, ConfigError
from maxwell.market.audit.node import audit_records
from maxwell.market.audit.overruns import overrun_warnings, overruns_in
from maxwell.market.audit.report_cross_check import ReceiptIndex, check_report
from maxwell.market.audit.result import Audit, Check, Violation
from maxwell.market.receipts.cose import check_sign1, read_sign1
from maxwell.market.receipts.fields import CREDITS
from maxwell.market.receipts.key import format_public_key
from maxwell.market.receipts.statements import Summary, read_summary
from maxwell.market.receipts.store import SUMMARY_BYTES_MAX, read_file
from maxwell.market.receipts.verify import VerifiedState, Verifier
from maxwell.records.run_directory import RunDirectory
from maxwell.records.segments import find_records
from maxwell.units import NS_PER_S
from maxwell.util import user_file_io

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.market.receipts.checkpoint import Checkpoint

REPORT_BYTES_MAX: Final = 1 << 30


def audit_folder(
    path: Path,
    *,
    key: bytes | None = None,
    since: Checkpoint | None = None,
    tasks: Path | None = None,
) -> Audit:
    """Audits a run directory or a node's records.

    Args:
        path: the run or node directory.
        key: the expected public key; None trusts the key in the records.
        since: a checkpoint from an earlier audit, which the node's records must contain.
        tasks: a task list whose rows the batch must have.

    Raises:
        ConfigError: MX1002 if there are no receipts, a batch is in progress, `since` is given for a
            run directory, or `tasks` for a directory without a signed score. MX1006 if that list is
            invalid.
    """
    directory = RunDirectory(path)
    audit = Audit(folder=str(path), pinned=key is not None)
    records = find_records(path)
    if is_batch_directory(path):
        return audit_run(path, key=key, since=since, tasks=tasks)
    if tasks is not None:
        raise no_signed_tasks(path)
    if records is not None:
        try:
            if audit_records(records, audit, key=key, since=since):
                _note_unchecked_score(directory, audit)
            if directory.race.is_file():
                _audit_resumed_runs(directory, audit, key)
        except BadReceipt as error:
            audit.violation = Violation(error.code, error.message)
        return audit
    if directory.batch.exists():
        raise ConfigError(
            f"no receipts found: the run in {path} has no records",
            code="MX1002",
            hint="if it has just begun, wait for it to end; if it was killed, run `maxwell resume`",
        )
    if since is not None:
        raise ConfigError(
            f"checkpoints require a node's records, but {path} is a run directory",
            code="MX1002",
        )
    if not any(file.exists() for file in (directory.receipts, directory.summary)):
        raise ConfigError(
            f"no receipts found: {path} does not contain {directory.receipts.name}",
            code="MX1002",
            hint="pass a run directory, such as runs/fleet-1",
        )
    try:
        _run_checks(directory, key, audit)
    except BadReceipt as error:
        audit.violation = Violation(error.code, error.message)
    return audit


def _note_unchecked_score(directory: RunDirectory, audit: Audit) -> None:
    """Reports the absent score of a batch's records: as a violation if its run's files are here."""
    if directory.batch.exists() or directory.results.exists():
        raise missing_score()
    audit.notes.append("these are only a run's records; audit its directory to check the score")


def _audit_resumed_runs(directory: RunDirectory, audit: Audit, key: bytes | None) -> None:
    """Checks the records that a local race added each time it was resumed."""
    for expected, (number, records) in enumerate(list(directory.race_records().items())[1:], 2):
        if number != expected or find_records(records) is None:
            raise BadReceipt(f"the records of the race's run {expected} are missing", code="MX1608")
        later = Audit(folder=str(records), pinned=audit.pinned)
        try:
            audit_records(records, later, key=key, since=None)
        except BadReceipt as error:
            raise BadReceipt(f"{records.name}: {error.message}", code=error.code) from error
        audit.checks += [Check(c.name, f"{records.name}: {c.detail}") for c in later.checks]
        audit.warnings += later.warnings
        audit.add_receipt_credits(later.receipt_credits)


def _run_checks(directory: RunDirectory, key: bytes | None, audit: Audit) -> None:
    summary = read_summary_file(directory) if directory.summary.exists() else None
    if not directory.receipts.exists():
        count = 0 if summary is None else summary.receipts
        raise BadReceipt(
            f"{directory.receipts.name} is missing; the summary counts {count} receipts",
            code="MX1612",
        )
    heads = {} if summary is None else {head.process: head.hash for head in summary.heads}
    verifier = Verifier(key=key, heads=heads)
    data = read_file(directory.receipts)
    try:
        verified = verifier.read(data)
    except BadReceipt as error:
        _add_receipt_checks(audit, verifier.state)
        if error.code == "MX1610" and summary is not None and summary.lost_batches:
            raise _incomplete(summary) from error
        raise
    _add_receipt_checks(audit, verified)
    if summary is None:
        raise BadReceipt(
            f"{directory.summary.name} is missing: the run was killed or the file was "
            f"removed; receipts are valid up to {verified.t_ns / NS_PER_S:g} s",
            code="MX1611",
        )
    check_summary(summary, verified)
    audit.add_receipt_credits({field.name: summary.sums[field.key] for field in CREDITS.fields})
    minted = summary.credits["minted"]
    audit.checks.append(
        Check("summary", f"matches the receipts; {minted} credits minted are conserved")
    )
    report = _read(directory.report, "MX1613")
    # Compare values before the file hash, so that the error names the modified field.
    accounts = ReceiptIndex(verified)
    record = check_report(report, summary, verified, accounts)
    _check_hash(sha256(report).digest(), summary.report_hash, directory.report.name, "MX1613")
    audit.checks.append(Check("report", f"{directory.report.name} matches its signature"))
    audit.warnings = overrun_warnings(overruns_in(record))
    if summary.events_hash is None:
        if directory.events.is_file():
            raise BadReceipt(
                f"{directory.events.name} did not exist when the summary was signed", code="MX1614"
            )
        audit.checks.append(Check("events", "the run has no event log"))
        return
    if not directory.events.is_file():
        raise BadReceipt(f"{directory.events.name} is missing", code="MX1614")
    lines = check_events(directory.events, summary, verified, record, accounts)
    with directory.events.open("rb") as file:
        digest = file_digest(file, "sha256").digest()
    _check_hash(digest, summary.events_hash, directory.events.name, "MX1614")
    audit.checks.append(
        Check("events", f"{lines:,} lines of {directory.events.name} match the receipts")
    )


def _add_receipt_checks(audit: Audit, state: VerifiedState | None) -> None:
    if state is None:
        return
    audit.key = format_public_key(state.opening.public_key)
    audit.run_id = state.run_id.hex()
    audit.checks.append(audit.key_check())
    audit.checks.append(
        Check(
            "receipts",
            f"{state.receipts:,} receipts of {len(state.chains):,} processes in {state.batches:,} "
            f"batches, until {state.t_ns / NS_PER_S:g} s: signatures, chains and totals are valid",
        )
    )


def read_summary_file(directory: RunDirectory) -> Summary:
    """Reads a summary and verifies its signature with the embedded public key.

    Raises:
        BadReceipt: MX1602, MX1603 or MX1604.
    """
    what = directory.summary.name
    data = _read(directory.summary, "MX1602", bytes_max=SUMMARY_BYTES_MAX)
    signed = read_sign1(data, what=what)
    summary = read_summary(signed.payload, what=what)
    check_sign1(signed, summary.public_key, what=what)
    return summary


def check_summary(summary: Summary, verified: VerifiedState) -> None:
    """Checks that a summary matches the verified receipts.

    Raises:
        BadReceipt: MX1604, MX1609, MX1610 or MX1612.
    """
    opening = verified.opening
    if summary.public_key != opening.public_key:
        raise BadReceipt(
            f"the summary is signed by {format_public_key(summary.public_key)}, "
            f"but the receipts are signed by {format_public_key(opening.public_key)}",
            code="MX1604",
        )
    if summary.run_id != verified.run_id:
        raise BadReceipt(
            f"the summary belongs to run {summary.run_id.hex()[:16]}, "
            f"but the receipts belong to run {verified.run_id.hex()[:16]}",
            code="MX1609",
        )
    if summary.lost_batches:
        raise _incomplete(summary)
    _require(summary.batches, verified.batches, "batch count")
    _require(summary.receipts, verified.receipts, "receipt count")
    _require(summary.last, verified.last, "last statement hash")
    _require(summary.seed, opening.seed, "seed")
    _require(summary.fleet_hash, opening.fleet_hash, "fleet hash")
    heads = {head.process: head for head in summary.heads}
    process_ids = [head.process for head in summary.heads]
    _require(process_ids, sorted(verified.chains), "process list")
    for process, chain in verified.chains.items():
        _require(heads[process].count, chain.count, f"receipt count of {chain.name!r}")
        _require(heads[process].hash, chain.head, f"final receipt of {chain.name!r}")
        if chain.last.ending is None:
            raise BadReceipt(f"process {chain.name!r} has no final receipt", code="MX1612")
    _check_sums(summary, verified)


def _check_sums(summary: Summary, verified: VerifiedState) -> None:
    finals = [chain.last for chain in verified.chains.values()]
    for field in CREDITS.fields:
        total = sum(receipt.value(CREDITS.key, field.key) for receipt in finals)
        _require(summary.sums.get(field.key), total, f"sum of {field.name}")
    credits, energy = summary.credits, summary.energy
    sums = {field.name: summary.sums[field.key] for field in CREDITS.fields}
    parts = ("held", "leased", "escrowed", "burned", "commons", "expired")
    inflow = sum(sums[name] for name in ("premium", "rent", "tax", "admission", "request_credits"))
    for what, stated, expected in (
        ("minted", credits["minted"], sum(credits[name] for name in parts)),
        ("burned", credits["burned"], sums["burned"]),
        ("commons", credits["commons"], inflow - credits["income"]),
        ("leased", credits["leased"], sums["balance"]),
        ("sent credits", sums["sent"], sums["received"]),
        (
            "metered joules",
            energy["metered"],
            sum(energy[name] for name in ("processes", "idle", "system", "unattributed")),
        ),
        ("process joules", energy["processes"], sum(r.energy("energy_uj") for r in finals)),
        ("uncollected joules", energy["uncollected"], energy["processes"] - credits["burned"]),
    ):
        if stated != expected:
            raise BadReceipt(
                f"not conserved: {what}: expected {expected}, found {stated}", code="MX1612"
            )
    if min(credits.values()) < 0:
        raise BadReceipt("the summary has negative credits", code="MX1612")
    if not summary.conserved:
        raise BadReceipt("the summary reports a failed conservation check", code="MX1612")


def _require(stated: object, expected: object, what: str) -> None:
    if stated != expected:
        shown = [x.hex()[:16] if isinstance(x, bytes) else x for x in (stated, expected)]
        raise BadReceipt(
            f"{what} is {shown[0]} in the summary, but {shown[1]} in the receipts", code="MX1612"
        )


def _incomplete(summary: Summary) -> BadReceipt:
    return BadReceipt(
        f"receipts.cbor is incomplete: the node failed to write {summary.lost_batches} of "
        f"{summary.batches} batches",
        code="MX1610",
    )


def _read(path: Path, code: str, *, bytes_max: int = REPORT_BYTES_MAX) -> bytes:
    try:
        return user_file_io.read_file(path, bytes_max)
    except FileNotFoundError as error:
        raise BadReceipt(f"{path.name} is missing", code=code) from error
    except OSError as error:
        raise BadReceipt(f"failed to read {path.name}: {error.strerror}", code=code) from error


def _check_hash(digest: bytes, expected: bytes, name: str, code: str) -> None:
    if digest != expected:
        raise BadReceipt(
            f"{name} does not match its signed hash, although its values match the receipts",
            code=code,
        )
