"""Tests auditing of real runs: unmodified runs pass, and each kind of tampering is reported."""

from __future__ import annotations

import json
import os
import re
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from maxwell.audit.run import Audit, audit_folder
from maxwell.errors import ConfigError, MaxwellError
from maxwell.market.receipts.cbor import encode
from maxwell.market.receipts.cose import Signer, read_sign1
from maxwell.market.receipts.key import node_signer
from maxwell.market.receipts.statements import Summary, read_summary
from maxwell.market.receipts.store import read_items
from maxwell.market.receipts.verify import Verifier
from support.fleets import process, run
from support.market.receipts import reference_verifier
from support.market.receipts.synthetic_run import signer

pytestmark = pytest.mark.native

PRIMES = [{"sponsor": "s", "name": "primes", "resolver": "prime", "pays": "2 mJ"}]


def run_sample_fleet(out: Path, **node: Any) -> Path:
    """Runs a rewarded worker, a loop that goes bankrupt and a sleeper. Takes about 0.5 s."""
    keys: dict[str, Any] = {"duration": "2500 ms", "budget": "12 J", **node}
    run(
        [
            process(
                "scientist",
                "samples:scientist.wasm",
                args=["1000000000", "1000100000"],
                funds="1 J",
                rewards=["primes"],
            ),
            process("loop", "samples:spin.wasm", funds="700 mJ"),
            process("sleeper", "samples:sleeper.wasm", funds="1 J"),
        ],
        sponsors=[{"name": "s", "escrow": "200 mJ"}],
        rewards=PRIMES,
        out=out,
        **keys,
    )
    return out


@pytest.fixture(scope="module")
def clean(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return run_sample_fleet(tmp_path_factory.mktemp("clean") / "run")


@pytest.fixture(scope="module")
def other(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return run_sample_fleet(tmp_path_factory.mktemp("other") / "run", seed=2)


@pytest.fixture
def copy(clean: Path, tmp_path: Path) -> Path:
    return Path(shutil.copytree(clean, tmp_path / "copy"))


def assert_audit_passes(folder: Path) -> Audit:
    audit = audit_folder(folder, key=node_signer().public_key)
    assert audit.violation is None, audit.violation
    assert [check.name for check in audit.checks] == [
        "key", "receipts", "summary", "report", "events",
    ]  # fmt: skip
    reference_verifier.verify_run_directory(folder, node_signer().public_key)
    return audit


def violation(folder: Path) -> tuple[str, str]:
    audit = audit_folder(folder, key=node_signer().public_key)
    assert audit.violation is not None
    with pytest.raises((reference_verifier.Rejected, OSError, ValueError)):
        reference_verifier.verify_run_directory(folder, node_signer().public_key)
    return audit.violation.code, audit.violation.message


def repack(folder: Path, change: Callable[[list[list[Any]]], None]) -> None:
    path = folder / "receipts.cbor"
    items: list[list[Any]] = [
        [i.statement, i.receipts] for i in read_items(path.read_bytes(), what="")
    ]
    change(items)
    path.write_bytes(b"".join(encode(item) for item in items))


# Unmodified runs.


def test_a_deterministic_run_passes(clean: Path) -> None:
    assert_audit_passes(clean)
    state = Verifier().read((clean / "receipts.cbor").read_bytes())
    counts = {chain.name: chain.count for chain in state.chains.values()}
    # One receipt per second, plus one on exit.
    assert counts == {"scientist": 1, "loop": 2, "sleeper": 3}
    endings = {chain.name: chain.last.ending for chain in state.chains.values()}
    assert endings == {"scientist": "finished", "loop": "bankrupt", "sleeper": "deadline"}
    # The sleeper's receipts cover contiguous one-second intervals.
    receipts = [
        reference_verifier.decode(raw)
        for item in read_items((clean / "receipts.cbor").read_bytes(), what="")
        for raw in item.receipts
    ]
    times = [(r[9], r[10]) for r in receipts if r[4] == "sleeper"]
    s = 10**9
    assert times == [(0, s), (s, 2 * s), (2 * s, 25 * s // 10)]


def test_receipts_match_sample_events(clean: Path) -> None:
    """Each receipt's energy and balance match the `sample` event of the same epoch."""
    samples: dict[tuple[str, int], list[Any]] = {}
    for line in (clean / "events.jsonl").read_text().splitlines():
        event = json.loads(line)
        if event["event"] == "sample":
            for row in event["processes"]:
                samples[row[0], int(event["t_ns"])] = row
    seen = 0
    for item in read_items((clean / "receipts.cbor").read_bytes(), what=""):
        for raw in item.receipts:
            r = reference_verifier.decode(raw)
            row = samples.get((r[4], r[10]))
            if row is not None and 11 not in r:
                seen += 1
                assert int(row[5]) == r[18][1]
                assert int(row[4]) == r[17][11] - r[17][13], "purse and escrow, without the bond"
    assert seen >= 2


def test_a_run_in_real_time_passes(tmp_path: Path) -> None:
    assert_audit_passes(
        run_sample_fleet(tmp_path / "run", deterministic=False, cells=2, duration="1500 ms")
    )


@pytest.mark.slow
def test_a_run_under_a_power_cap_with_income_passes(tmp_path: Path) -> None:
    run(
        [
            process("a", "samples:spin.wasm", account="acc", funds="500 mJ", top_up=True),
            process("b", "samples:hog.wasm", args=["8"], account="acc", funds="500 mJ"),
        ],
        accounts=[{"name": "acc", "funds": "2 J", "income_share": 0.5}],
        power="5 W",
        duration="1200 ms",
        out=tmp_path / "run",
    )
    audit = assert_audit_passes(tmp_path / "run")
    assert audit.holds
    summary = summary_of(tmp_path / "run")
    assert summary.credits["income"] > 0
    assert summary.credits["minted"] > 2_000_000


def test_a_process_that_could_not_be_placed_has_no_receipts(tmp_path: Path) -> None:
    run(
        [
            process("a", "samples:hello.wasm", account="acc", funds="10 mJ"),
            process("poor", "samples:hello.wasm", account="acc", funds="10 mJ"),
            process("late", "samples:hello.wasm", funds="10 mJ", start_after="50 s"),
        ],
        accounts=[{"name": "acc", "funds": "20 mJ"}],
        duration="300 ms",
        out=tmp_path / "run",
    )
    assert_audit_passes(tmp_path / "run")


def test_run_without_report_has_no_summary(tmp_path: Path) -> None:
    from maxwell.config import parse_fleet
    from maxwell.engine.runner.fleet import run_fleet

    fleet = parse_fleet(
        {
            "node": {"budget": "1 J", "deterministic": True},
            "process": [process("h", "samples:hello.wasm", funds="1 J")],
        },
        Path.cwd(),
    )
    run_fleet(fleet, out=tmp_path)
    code, message = violation(tmp_path)
    assert code == "MX1611"
    assert "receipts are valid up to" in message


# Tampering. Each edit is applied to a fresh copy of the same run directory.


def flip_receipt(folder: Path, other: Path) -> None:
    del other
    path = folder / "receipts.cbor"
    data = bytearray(path.read_bytes())
    at = data.rfind(b"sleeper") + 2
    data[at] ^= 1
    path.write_bytes(data)


def drop_receipt(folder: Path, other: Path) -> None:
    del other

    def change(items: list[list[Any]]) -> None:
        item = next(i for i in items if len(i[1]) > 1 or (i[1] and i is not items[0]))
        del item[1][0]

    repack(folder, change)


def drop_batch(folder: Path, other: Path) -> None:
    del other
    repack(folder, lambda items: items.__delitem__(1))


def drop_last_batch(folder: Path, other: Path) -> None:
    del other
    repack(folder, lambda items: items.__delitem__(-1))


def reorder_batches(folder: Path, other: Path) -> None:
    del other
    repack(folder, lambda items: items.insert(1, items.pop()))


def swap_processes(folder: Path, other: Path) -> None:
    del other

    def change(items: list[list[Any]]) -> None:
        places = {
            reference_verifier.decode(raw)[4]: (item, index)
            for item in items
            for index, raw in enumerate(item[1])
        }
        (a, i), (b, j) = places["loop"], places["sleeper"]
        a[1][i], b[1][j] = b[1][j], a[1][i]

    repack(folder, change)


def duplicate_batch(folder: Path, other: Path) -> None:
    del other
    repack(folder, lambda items: items.append(items[-1]))


def truncate_file(folder: Path, other: Path) -> None:
    del other
    path = folder / "receipts.cbor"
    path.write_bytes(path.read_bytes()[:-20])


def other_key(folder: Path, other: Path) -> None:
    """Re-signs all records consistently with a different key."""
    del other
    re_sign(folder, signer(b"\5" * 32))


def receipts_of_another_run(folder: Path, other: Path) -> None:
    shutil.copy(other / "receipts.cbor", folder)


def summary_of_another_run(folder: Path, other: Path) -> None:
    shutil.copy(other / "summary.cbor", folder)


def no_summary(folder: Path, other: Path) -> None:
    del other
    (folder / "summary.cbor").unlink()


def no_receipts(folder: Path, other: Path) -> None:
    del other
    (folder / "receipts.cbor").unlink()


def flip_summary(folder: Path, other: Path) -> None:
    del other
    path = folder / "summary.cbor"
    data = bytearray(path.read_bytes())
    data[-10] ^= 1
    path.write_bytes(data)


def change_json(file: str, pattern: str, replacement: str) -> Callable[[Path, Path], None]:
    def change(folder: Path, other: Path) -> None:
        del other
        path = folder / file
        text = path.read_text()
        changed = re.sub(pattern, replacement, text, count=1, flags=re.DOTALL)
        assert changed != text
        path.write_text(changed)

    return change


def no_file(name: str) -> Callable[[Path, Path], None]:
    def change(folder: Path, other: Path) -> None:
        del other
        (folder / name).unlink()

    return change


def drop_events(kind: str) -> Callable[[Path, Path], None]:
    def change(folder: Path, other: Path) -> None:
        del other
        path = folder / "events.jsonl"
        lines = path.read_text().splitlines(keepends=True)
        kept = [line for line in lines if f'"event":"{kind}"' not in line]
        assert len(kept) < len(lines)
        path.write_text("".join(kept))

    return change


EDITS: list[tuple[str, Callable[[Path, Path], None], str, str]] = [
    ("flip a bit of a receipt", flip_receipt, "MX1606", "'sl"),
    ("drop a receipt", drop_receipt, "MX1606", "receipts, expected 3"),
    ("drop a batch", drop_batch, "MX1608", "batch 0 is missing: found batch 1 instead"),
    ("drop the last batch", drop_last_batch, "MX1612", "batch count is"),
    ("reorder batches", reorder_batches, "MX1608", "batch 0 is missing"),
    ("swap receipts of two processes", swap_processes, "MX1606", "does not follow"),
    ("duplicate a batch", duplicate_batch, "MX1608", "is missing"),
    ("cut the file", truncate_file, "MX1610", "truncated after"),
    ("another key", other_key, "MX1605", "the run was signed with ed25519:"),
    ("receipts of another run", receipts_of_another_run, "MX1609", "the summary belongs to run"),
    ("summary of another run", summary_of_another_run, "MX1609", "the summary belongs to run"),
    ("no summary", no_summary, "MX1611", "summary.cbor is missing"),
    ("no receipts", no_receipts, "MX1612", "is missing; the summary counts 6 receipts"),
    ("flip a bit of the summary", flip_summary, "MX1604", "summary.cbor: invalid signature"),
    (
        "change a process's sum in the report",
        change_json("report.json", r'("loop",.*?"premium_credits": )"\d+"', r'\1"7"'),
        "MX1613",
        "report.json: process 'loop': premium_credits is 7, but the signed value is",
    ),
    (
        "change an outcome in the report",
        change_json("report.json", '"outcome": "bankrupt"', '"outcome": "finished"'),
        "MX1613",
        "process 'loop': outcome is finished, but the signed value is bankrupt",
    ),
    (
        "change a total in the report",
        change_json("report.json", r'"burned": "\d+"', '"burned": "1"'),
        "MX1613",
        "report.json: credits.burned is 1, but the signed value is",
    ),
    (
        "change the report where receipts know nothing",
        change_json("report.json", '"warnings": ', '"warnings":  '),
        "MX1613",
        "report.json does not match its signed hash",
    ),
    (
        "damage the report",
        change_json("report.json", "^{", "["),
        "MX1613",
        "report.json: invalid report",
    ),
    ("no report", no_file("report.json"), "MX1613", "report.json is missing"),
    (
        "change a death in the events",
        change_json("events.jsonl", r'("process":"loop","outc.*?"rent_credits":")', r"\g<1>9"),
        "MX1614",
        "died: rent_credits of 'loop' is 9",
    ),
    (
        "change a payment in the events",
        change_json("events.jsonl", r'"paid_credits":"2000"', '"paid_credits":"2001"'),
        "MX1614",
        "reward total of 'scientist' is 200001, but the signed value is 200000",
    ),
    ("drop exit events", drop_events("died"), "MX1614", "missing exit event for 'scientist'"),
    ("drop the settlement", drop_events("settled"), "MX1614", "missing settlement event"),
    (
        "change a sample of the events",
        change_json("events.jsonl", r'"sample","t_ns":"(\d+)"', r'"sample","t_ns":"1"'),
        "MX1614",
        "events.jsonl does not match its signed hash",
    ),
    ("damage the events", change_json("events.jsonl", "}\n", "\n"), "MX1614", "line 1"),
    ("no events", no_file("events.jsonl"), "MX1614", "events.jsonl is missing"),
]  # fmt: skip


@pytest.mark.parametrize(
    ("edit", "code", "says"), [e[1:] for e in EDITS], ids=[e[0] for e in EDITS]
)
def test_tampering_is_reported(
    copy: Path, other: Path, edit: Callable[[Path, Path], None], code: str, says: str
) -> None:
    edit(copy, other)
    found = violation(copy)
    assert found[0] == code, found
    assert says in found[1]


def test_unpinned_key_is_trusted_with_notice(clean: Path, copy: Path, other: Path) -> None:
    other_key(copy, other)
    audit = audit_folder(copy)
    assert audit.holds, "consistent with itself"
    assert "pin it with --key" in audit.checks[0].detail
    assert audit.key != audit_folder(clean).key


# A dishonest node that signs incorrect values.


def summary_of(folder: Path) -> Summary:
    signed = read_sign1((folder / "summary.cbor").read_bytes(), what="")
    return read_summary(signed.payload, what="")


def re_sign(folder: Path, run_signer: Signer, **fields: Any) -> None:
    """Re-signs a run's opening, batches and summary, overriding summary values with `fields`."""
    from hashlib import sha256

    from msgspec.structs import replace

    from maxwell.market.receipts.merkle import leaf_hash, merkle_root
    from maxwell.market.receipts.statements import read_batch, read_opening

    run_id = last = b""
    heads: dict[int, list[Any]] = {}

    def change(items: list[list[Any]]) -> None:
        nonlocal run_id, last
        opening = read_opening(read_sign1(items[0][0], what="").payload, what="")
        items[0][0] = run_signer.sign(replace(opening, public_key=run_signer.public_key).encoded())
        run_id = last = sha256(items[0][0]).digest()
        for item in items[1:]:
            receipts: list[bytes] = []
            for raw in item[1]:
                receipt = reference_verifier.decode(raw)
                head = heads.setdefault(receipt[3], [0, run_id])
                receipt[8] = head[1]
                receipts.append(reference_verifier.encode(receipt))
                head[0], head[1] = head[0] + 1, leaf_hash(receipts[-1])
            item[1] = receipts
            batch = read_batch(read_sign1(item[0], what="").payload, what="")
            root = merkle_root([leaf_hash(raw) for raw in receipts])
            batch = replace(batch, run_id=run_id, previous=last, root=root)
            item[0] = run_signer.sign(batch.encoded())
            last = sha256(item[0]).digest()

    repack(folder, change)
    from maxwell.market.receipts.statements import ChainHead

    summary = replace(
        summary_of(folder),
        public_key=run_signer.public_key,
        run_id=run_id,
        last=last,
        heads=tuple(ChainHead(p, count, head) for p, (count, head) in sorted(heads.items())),
    )
    summary = replace(summary, **fields)
    (folder / "summary.cbor").write_bytes(run_signer.sign(summary.encoded()))


@pytest.mark.parametrize(
    ("part", "name", "says"),
    [
        ("credits", "minted", "not conserved: minted"),
        ("credits", "burned", "not conserved: minted"),
        ("energy", "metered", "not conserved: metered joules"),
        ("energy", "processes", "not conserved: metered joules"),
        ("energy", "uncollected", "not conserved: uncollected joules"),
    ],
)
def test_incorrect_summary_total_is_detected(copy: Path, part: str, name: str, says: str) -> None:
    figures = dict(getattr(summary_of(copy), part))
    figures[name] += 1
    re_sign(copy, node_signer(), **{part: figures})
    code, message = violation(copy)
    assert code == "MX1612"
    assert says in message


def test_credits_shifted_between_summary_totals_are_detected(copy: Path) -> None:
    figures = dict(summary_of(copy).credits)
    for source, target, says in (
        ("burned", "held", "not conserved: burned"),
        ("commons", "held", "not conserved: commons"),
        ("held", "leased", "not conserved: leased"),
    ):
        changed = {**figures, source: figures[source] - 1, target: figures[target] + 1}
        re_sign(copy, node_signer(), credits=changed)
        assert says in violation(copy)[1]


@pytest.mark.parametrize(
    ("fields", "code", "says"),
    [
        ({"conserved": False}, "MX1612", "the summary reports a failed conservation check"),
        ({"lost_batches": 2}, "MX1610", "failed to write 2 of"),
        ({"seed": 9}, "MX1612", "seed is 9 in the summary"),
        ({"receipts": 99}, "MX1612", "receipt count is 99 in the summary"),
        ({"heads": ()}, "MX1612", "process list"),
        ({"ended_ns": 1}, "MX1613", "wall_ns"),
        ({"interrupted": True}, "MX1613", "interrupted is False, but the signed value is True"),
        ({"events_hash": None}, "MX1614", "did not exist when the summary was signed"),
    ],
)
def test_incorrect_summary_field_is_detected(
    copy: Path, fields: dict[str, Any], code: str, says: str
) -> None:
    re_sign(copy, node_signer(), **fields)
    audit = audit_folder(copy, key=node_signer().public_key)
    assert audit.violation is not None
    assert (audit.violation.code, says in audit.violation.message) == (code, True), audit.violation


def test_summary_must_have_the_whole_fleet_hash(copy: Path) -> None:
    start = summary_of(copy).fleet_hash[:8]
    re_sign(copy, node_signer(), fleet_hash=start + bytes(24))
    assert violation(copy)[0] == "MX1612"


def test_directory_without_receipts_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="no receipts") as caught:
        audit_folder(tmp_path)
    assert caught.value.code == "MX1002"


def test_unreadable_files_are_reported(copy: Path) -> None:
    for name, code in (("summary.cbor", "MX1602"), ("report.json", "MX1613")):
        retained = (copy / name).read_bytes()
        (copy / name).unlink()
        (copy / name).mkdir()
        assert violation(copy) == (code, f"failed to read {name}: Is a directory")
        (copy / name).rmdir()
        (copy / name).write_bytes(retained)
    (copy / "receipts.cbor").unlink()
    (copy / "receipts.cbor").mkdir()
    with pytest.raises(ConfigError, match="failed to read"):
        audit_folder(copy)


@given(
    file=st.sampled_from(["receipts.cbor", "summary.cbor", "report.json", "events.jsonl"]),
    edits=st.lists(st.tuples(st.integers(0, 10**9), st.integers(0, 255)), min_size=1, max_size=4),
    cut=st.integers(0, 30),
)
@settings(max_examples=60, deadline=None)
def test_random_edits_never_pass(
    clean: Path, file: str, edits: list[tuple[int, int]], cut: int
) -> None:
    """Changing any bytes in any signed file fails the audit, raising at most a `MaxwellError`."""
    folder = clean.parent / "edited"
    if not folder.exists():
        shutil.copytree(clean, folder)
    original = (clean / file).read_bytes()
    data = bytearray(original)
    for at, value in edits:
        data[at % len(data)] = value
    if cut > 20:
        del data[-cut:]
    (folder / file).write_bytes(data)
    try:
        try:
            audit = audit_folder(folder)
        except MaxwellError:
            return
        assert audit.holds == (bytes(data) == original)
    finally:
        (folder / file).write_bytes(original)


def test_duplicate_chain_head_is_rejected(copy: Path) -> None:
    re_sign(copy, node_signer())
    heads = summary_of(copy).heads
    re_sign(copy, node_signer(), heads=(*heads, heads[-1]))
    assert violation(copy)[0] == "MX1612"


def test_fifo_is_rejected_without_blocking(copy: Path) -> None:
    (copy / "receipts.cbor").unlink()
    os.mkfifo(copy / "receipts.cbor")
    with pytest.raises(ConfigError, match="not a regular file"):
        audit_folder(copy)
