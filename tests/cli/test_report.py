"""Tests `maxwell report` against running and stopped nodes."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from maxwell.node.storage.database import Store
from maxwell.records.api.daily_usage import TABLE, Used, usage_key
from maxwell.records.api.state_dir import DATABASE_FILE
from support.cli.invocation import Maxwell
from support.node.api_fixtures import child, served
from support.node.fake_engine import ApiFixture

__all__ = ["child", "served"]


def write(directory: Path) -> None:
    store = Store(directory / DATABASE_FILE)
    days = store.table(TABLE, Used)
    days[usage_key(time.strftime("%Y-%m-%d", time.gmtime()), "alice")] = Used(energy_uj=3_000_000)
    days[usage_key("2020-02-29", "bob")] = Used(energy_uj=1)
    store.commit()
    store.close()


@pytest.fixture(params=["running", "stopped"])
def node(
    request: pytest.FixtureRequest, maxwell: Maxwell, monkeypatch: pytest.MonkeyPatch, here: Path
) -> Iterator[Path]:
    directory = here
    if request.param == "running":
        served: ApiFixture = request.getfixturevalue("served")
        directory = served.path.parent
    write(directory)
    monkeypatch.setenv("MAXWELL_NODE", str(directory))
    yield directory
    for file in directory.glob(f"{DATABASE_FILE}*"):
        file.unlink()


@pytest.mark.usefixtures("node")
def test_usage_is_printed_as_table_json_and_csv(maxwell: Maxwell) -> None:
    table = maxwell("report").out.splitlines()
    assert [line.split()[1] for line in table] == ["account", "alice"]
    assert "3.00 J" in table[1]
    (row,) = json.loads(maxwell("report", "--since", "2020-01", "--until", "2020-02", "--json").out)
    assert (row["day"], row["account"], row["energy_uj"]) == ("2020-02-29", "bob", 1)
    lines = maxwell("report", "--since", "2020-01", "--csv").out.splitlines()
    assert [line.split(",")[1:3] for line in lines[1:]] == [
        ["bob", "0.000001"],
        ["alice", "3.000000"],
    ]


@pytest.mark.usefixtures("node")
def test_date_range_without_usage(maxwell: Maxwell) -> None:
    result = maxwell("report", "--since", "2019-01", "--until", "2019-12")
    assert (result.code, result.out) == (0, "")
    assert "2019-12-31" in result.err
    assert maxwell("report", "--since", "2019-01", "--until", "2019-12", "--json").out == "[]\n"


@pytest.mark.parametrize(
    ("options", "word"),
    [
        (("--since", "today", "--until", "2019-12"), "after --until"),
        (("--since", "1/2/2020"), "invalid date"),
        (("--csv", "--json"), "mutually exclusive"),
        (("--run", ".", "runs/b"), "--run runs/b"),
        ((), "no node is running"),
    ],
)
def test_invalid_request_prints_error_and_hint(
    maxwell: Maxwell, options: tuple[str, ...], word: str
) -> None:
    result = maxwell("report", *options)
    assert result.code != 0
    assert word in result.err
    assert "\nhint: " in result.err
