"""Tests for the environment and account funds that a fleet derives for a process."""

import pytest

from maxwell.config.parse import parse_fleet

COMMAND = {"name": "a", "command": ["true"]}


@pytest.mark.parametrize(("keys", "env"), [({}, {}), ({"count": 1}, {"MAXWELL_INDEX": "1"})])
def test_explicit_count_of_one_sets_the_index_and_keeps_the_name(tmp_path, keys, env):
    (process,) = parse_fleet({"process": [COMMAND | keys]}, tmp_path).processes
    assert (process.name, dict(process.env)) == ("a", env)


@pytest.mark.parametrize(
    ("tables", "keys", "joules"),
    [
        ({}, {}, 20),
        ({}, {"funds": "30 J"}, 30),
        ({"node": {"budget": "8 J"}}, {}, 8),
        ({"account": [{"name": "lab"}]}, {"account": "lab"}, 20),
        ({"account": [{"name": "lab", "funds": "3 J"}]}, {"account": "lab"}, 3),
    ],
)
def test_account_without_explicit_funds_covers_top_ups(tmp_path, tables, keys, joules):
    process = COMMAND | {"funds": "1 J", "top_up": True, "energy_max": "20 J"} | keys
    (account,) = parse_fleet({"process": [process], **tables}, tmp_path).accounts
    assert account.funds_uj == joules * 10**6
