"""Fleet file errors are reported together with line numbers; parsing scales linearly."""

from __future__ import annotations

import pickle
import tomllib
from typing import TYPE_CHECKING

import pytest

from maxwell.config import load_fleet, parse_fleet
from maxwell.config.error_collector import ERRORS_MAX
from maxwell.errors import ConfigError, MaxwellError
from support.work import calls_of

if TYPE_CHECKING:
    from pathlib import Path

INVALID_FLEET = """[node]
budgte = "5 J"
[[account]]
name = "lab"
fund = "5 J"
[[sponsor]]
name = "s"
[[reward]]
name = "r"
sponsor = "t"
resolver = "prim"
pays = 5
[[process]]
name = "a b"
module = "x.wasm"
funds = "5"
rewards = ["q"]
[[process]]
name = "b"
account = "labs"
module = ""
urgency = 2
args = [1]
deadline = "5x"
dirs = ["gone:/w"]
stdin = "gone"
"""
ERRORS_BY_LINE = {
    2: "budgte", 5: "fund", 6: "escrow", 10: "unknown sponsor 't'", 11: "prim", 12: "no unit",
    14: "invalid name", 16: "no unit", 17: "unknown reward 'q'",
        20: "unknown account 'labs'", 21: "empty",
    22: "out of range", 23: "a list of strings", 24: "'5x'", 25: "gone", 26: "gone",
}  # fmt: skip


def error_messages(error: MaxwellError) -> list[str]:
    return [error.message, *(other.message for other in error.more)]


def test_all_errors_are_reported_with_line_numbers(tmp_path: Path) -> None:
    file = tmp_path / "f.toml"
    file.write_text(INVALID_FLEET)
    with pytest.raises(ConfigError) as caught:
        load_fleet(file)
    messages = error_messages(caught.value)
    line_numbers = [int(message.removeprefix(f"{file}:").partition(":")[0]) for message in messages]
    assert line_numbers == list(ERRORS_BY_LINE)
    for message, expected_message in zip(messages, ERRORS_BY_LINE.values(), strict=True):
        assert expected_message in message
    unpickled = pickle.loads(pickle.dumps(caught.value))
    assert error_messages(unpickled) == messages
    assert len(caught.value.__notes__) == len(messages) - 1


def test_invalid_funds_do_not_cause_budget_error(tmp_path: Path) -> None:
    """A placeholder for invalid funds does not cause a spurious budget error."""
    text = '[node]\nbudget = "5 J"\n[[process]]\nname = "p"\nmodule = "x"\nfunds = "5j"\n'
    (tmp_path / "f.toml").write_text(text)
    with pytest.raises(ConfigError, match="unexpected unit 'j'") as caught:
        load_fleet(tmp_path / "f.toml")
    assert caught.value.more == ()


def test_misspelled_key_causes_single_error(tmp_path: Path) -> None:
    (tmp_path / "f.toml").write_text('[[Process]]\nname = "p"\n')
    with pytest.raises(ConfigError, match="'Process'") as caught:
        load_fleet(tmp_path / "f.toml")
    assert caught.value.more == ()


def test_error_count_is_capped(tmp_path: Path) -> None:
    processes = [{"name": f"p{i}", "module": "x", "funds": i} for i in range(4_000)]
    with pytest.raises(ConfigError) as caught:
        parse_fleet({"process": processes}, tmp_path, cpus=1)
    assert len(error_messages(caught.value)) == ERRORS_MAX
    assert len(caught.value.__notes__) == ERRORS_MAX - 1


def test_long_unknown_key_is_truncated(tmp_path: Path) -> None:
    (tmp_path / "f.toml").write_text("a" * (3 << 20) + ' = "b"\n')
    with pytest.raises(ConfigError, match="unknown key 'aaaa") as caught:
        load_fleet(tmp_path / "f.toml")
    assert sum(map(len, error_messages(caught.value))) < 1_000


@pytest.mark.parametrize("value", ["nan", "inf", "1e999999999", "-1e999999999"])
def test_non_finite_number_is_rejected(tmp_path: Path, value: str) -> None:
    (tmp_path / "f.toml").write_text(
        '[[sponsor]]\nname = "s"\nescrow = "1 J"\n[[reward]]\nname = "r"\nsponsor = "s"\n'
        'resolver = "regex"\npays = "1 J"\npattern = "([0-9])"\ndirection = "up"\n'
        f'min_step = {value}\n[[process]]\nname = "p"\nmodule = "x"\n'
    )
    with pytest.raises(ConfigError, match="min_step"):
        load_fleet(tmp_path / "f.toml")


def fleet_toml(count: int) -> str:
    """Returns a fleet file with `count` accounts, rewards, sponsors and processes."""
    return "[node]\ncells = 1\n" + "".join(
        f'[[account]]\nname = "a{i}"\nfunds = "5 J"\n'
        f'[[sponsor]]\nname = "s{i}"\n'
        f'[[reward]]\nname = "r{i}"\nsponsor = "s{i}"\nresolver = "prime"\npays = "1 mJ"\n'
        f"results = 10\n"
        f'[[process]]\nname = "p{i}"\naccount = "a{i}"\nmodule = "x"\nrewards = ["r{i}"]\n'
        f'horizon = "5 J"\nmemory_max = "1 MiB"\n'
        for i in range(count)
    )


def test_rejecting_too_many_tables_adds_little_to_parse_cost(tmp_path: Path) -> None:
    text = "".join(f'[[account]]\nname = "a{i}"\n' for i in range(5_000))
    (tmp_path / "f.toml").write_text(text)

    def refuse() -> None:
        with pytest.raises(ConfigError, match=r"too many \[\[account\]\] tables: 5,000"):
            load_fleet(tmp_path / "f.toml")

    assert calls_of(refuse) < 1.2 * calls_of(lambda: tomllib.loads(text))


def test_parsing_scales_linearly_with_file_size(tmp_path: Path) -> None:
    calls: list[int] = []
    for count in (30, 300):
        file = tmp_path / f"{count}.toml"
        file.write_text(fleet_toml(count))
        load_fleet(file)
        calls.append(calls_of(lambda file=file: load_fleet(file)))
    assert calls[1] <= 12 * calls[0]


def test_parsing_scales_linearly_with_replica_count(tmp_path: Path) -> None:
    """The replicas share one account and its funds."""
    calls: list[int] = []
    for count in (100, 1_000):
        process = {"name": "p", "module": "x", "account": "a", "count": count}
        data = {"account": [{"name": "a", "funds": "5 J"}], "process": [process]}
        calls.append(calls_of(lambda data=data: parse_fleet(data, tmp_path, cpus=1)))
    assert calls[1] <= 12 * calls[0]


@pytest.mark.parametrize("kind", ["account", "sponsor", "reward", "request", "model"])
def test_table_limit_is_checked_before_validation(tmp_path: Path, kind: str) -> None:
    data = {kind: [{"name": f"x{i}"} for i in range(4_097)], "process": [{"name": "p"}]}
    errors: list[ConfigError] = []

    def parse() -> None:
        with pytest.raises(ConfigError) as caught:
            parse_fleet(data, tmp_path, cpus=1)
        errors.append(caught.value)

    assert calls_of(parse) < 1_000
    assert f"too many [[{kind}]] tables: 4,097" in errors[0].message
    assert "4,096" in (errors[0].hint or "")


def test_deeply_dotted_key_is_rejected_before_parsing(tmp_path: Path) -> None:
    """TOML parser memory is quadratic in key depth: a 120 KB dotted key used 7 GB."""
    (tmp_path / "f.toml").write_text("[node]\n" + "a." * 60_000 + "a = 1\n")
    with pytest.raises(ConfigError, match=r"f\.toml:2: dotted key has more than 8 parts"):
        load_fleet(tmp_path / "f.toml")
    # Dots inside a string do not form a key.
    text = f'[[process]]\nname = "p"\nmodule = "x"\nargs = ["{"1." * 100}"] # {"a." * 100}\n'
    (tmp_path / "f.toml").write_text(text)
    assert load_fleet(tmp_path / "f.toml").processes
