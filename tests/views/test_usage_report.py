"""`maxwell report --csv` has correct totals and escapes formulas in account names."""

from __future__ import annotations

import csv
from io import StringIO

import pytest

from maxwell.records.api.daily_usage import AccountDay
from maxwell.views.daily_usage_report import csv_text, usage_lines


def day(account: str, **figures: int) -> AccountDay:
    return AccountDay(day="2026-11-02", account=account, **figures)


def read(text: str) -> list[dict[str, str]]:
    return list(csv.DictReader(StringIO(text.removeprefix("\ufeff"), newline="")))


def test_csv_values_are_exact() -> None:
    text = csv_text([day("ada", energy_uj=10**15 + 1, cpu_ns=1, model_cost_microusd=7)])
    (row,) = read(text)
    assert row["energy_joules"] == "1000000000.000001"
    assert row["cpu_seconds"] == "0.000000001"
    assert (row["day"], row["model_cost_microusd"]) == ("2026-11-02", "7")
    assert text.endswith("\r\n")


@pytest.mark.parametrize("sign", ["=", "+", "-", "@", "\t", "\r", "\n", "＝"])
def test_formulas_in_account_names_are_escaped(sign: str) -> None:
    (row,) = read(csv_text([day(f'{sign}HYPERLINK("x";"y"),1')]))
    assert row["account"] == f'\'{sign}HYPERLINK("x";"y"),1'


def test_bom_is_written_only_for_non_ascii_csv() -> None:
    assert csv_text([day("ada")]).isascii()
    assert csv_text([day("zoë")]).startswith("\ufeffday,")


def test_table_has_total_row() -> None:
    lines = usage_lines([day("ada", energy_uj=1_000_000), day("bob", energy_uj=2_000_000)], 100)
    assert [line.split()[0] for line in lines] == ["day", "2026-11-02", "2026-11-02", "all"]
    assert "3.00 J" in lines[-1]
    assert "USD" not in "".join(lines)
    paid = usage_lines([day("ada", model_calls=3, model_cost_microusd=1_500)], None)
    assert "0.0015 USD" in paid[-1]
    assert len(paid) == 2
