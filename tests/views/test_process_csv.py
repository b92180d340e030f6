"""`processes.csv` contains every metric and escapes spreadsheet formulas."""

from __future__ import annotations

import csv
from pathlib import Path

import msgspec
import pytest

from maxwell.views.process_csv import escape_formula, processes_csv, struct_csv
from maxwell.views.report import Report
from support.fleets import process, run
from support.views.synthetic_run import write_run


def read(path: Path) -> list[dict[str, str]]:
    with path.open(encoding="utf-8-sig", newline="") as file:
        return list(csv.DictReader(file))


@pytest.mark.native
def test_run_writes_processes_csv(tmp_path: Path) -> None:
    programs = [process(n, f"samples:{n}.wasm", funds="1 J") for n in ("hello", "hog", "leech")]
    finished = run(programs, out=tmp_path, plots=True, budget="3 J", duration="3 s")
    rows = read(tmp_path / "processes.csv")
    assert [row["name"] for row in rows] == ["hello", "hog", "leech"]
    for row, record in zip(rows, finished.report.record.processes, strict=True):
        for name in ("energy_uj", "paid_credits", "returned_credits", "slices", "bits_q32"):
            assert int(row[name]) == getattr(record, name)
        assert row["outcome"] == record.outcome
        assert row["reason"] == record.reason
        assert row["exit_code"] == ("" if record.exit_code is None else str(record.exit_code))
        assert int(row["lived_ms"]) == (record.died_ns - record.born_ns) // 1_000_000


def test_formulas_and_delimiters_are_escaped(tmp_path: Path) -> None:
    record = write_run(tmp_path)
    special_values = ["=1+1", "+1", "-x", "@a", "\t=1", "\r=1", "＝1", 'a, "b"\nc', "µJ"]
    processes = tuple(
        msgspec.structs.replace(record.processes[0], name=text, reason=text, bits_q32=-5)
        for text in special_values
    )
    path = tmp_path / "processes.csv"
    path.write_bytes(processes_csv(msgspec.structs.replace(record, processes=processes)))
    rows = read(path)
    assert [row["reason"] for row in rows] == [
        *(f"'{text}" for text in special_values[:7]),
        *special_values[7:],
    ]
    assert {row["bits_q32"] for row in rows} == {"-5"}, "a number stays one"
    assert escape_formula("a=b") == "a=b"


def test_unwritable_csv_causes_warning(tmp_path: Path) -> None:
    record = write_run(tmp_path)
    (tmp_path / "processes.csv").mkdir()
    report = Report(record)
    report.save(tmp_path)
    assert any("processes.csv was not written" in text for text in report.warnings)
    assert (tmp_path / "report.json").is_file()


def test_soft_limit_moves_no_released_column(tmp_path: Path) -> None:
    record = write_run(tmp_path)
    soft = msgspec.structs.replace(record.processes[0], has_soft_limit=True)
    header = processes_csv(record).splitlines()[0]
    soft_header = processes_csv(msgspec.structs.replace(record, processes=(soft,))).splitlines()[0]
    assert b",spend_max_microusd,larger_purse," in header
    assert soft_header == header + b",has_soft_limit"


@pytest.mark.parametrize("text", ["-", "-5+3", "-5 ", "-5\n=1", "--5", "-A1", "-1e", "-５"])
def test_text_that_only_starts_like_a_number_is_escaped(text: str) -> None:
    assert escape_formula(text) == f"'{text}"


def test_a_negative_number_stays_a_number() -> None:
    kind = msgspec.defstruct("Call", [("saved_microusd", int), ("grade", float), ("note", str)])
    _, line = struct_csv(kind, [kind(-1250, -2.5, "-2")])
    assert line == b"-1250,-2.5,-2\r\n"
