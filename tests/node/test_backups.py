"""Backups of a real daemon are complete, and a rolled-back database is detected."""

from __future__ import annotations

import shutil
import time
from pathlib import Path

import pytest

from maxwell.client.sync import SyncNode, connect_sync
from maxwell.energy.stored_core_power import load_core_power
from maxwell.errors import GrantError
from maxwell.market.grants.token import Terms, narrow
from maxwell.records.api.models import NewGrant
from maxwell.records.api.state_dir import CORE_POWER_FILE
from support.node.backed_up_daemon import call, running_daemon
from support.program import await_true


def balances(node: SyncNode) -> dict[str, int]:
    return {account.name: account.balance_credits for account in node.accounts()}


def test_node_that_is_restored_elsewhere_keeps_its_price_of_cpu_time(tmp_path: Path) -> None:
    state, moved, copy = tmp_path / "node", tmp_path / "moved", tmp_path / "copy.db"
    with running_daemon(state):
        assert call("backup", copy, "--node", state).returncode == 0
    assert call("restore", copy, "--node", moved).returncode == 0
    before, after = (
        load_core_power(one / CORE_POWER_FILE, is_new_node=False) for one in (state, moved)
    )
    assert after == before


def test_backup_requires_explicit_restore(tmp_path: Path) -> None:
    state, copy = tmp_path / "node", tmp_path / "copy.db"
    with running_daemon(state) as node:
        node.open_account("alice", funds="100 J")
        assert call("backup", copy, "--node", state).returncode == 0
        node.open_account("bob", funds="1 J")
    again = call("backup", copy, "--node", state)
    assert again.returncode == 2
    assert "already exists" in again.stderr
    shutil.copy(copy, state / "node.db")
    refused = call("up", "--state", state, "--no-web-ui")
    assert refused.returncode == 1
    assert "[MX2010]" in refused.stderr
    assert "`maxwell restore`" in refused.stderr
    accepted = call("restore", "--node", state)
    assert accepted.returncode == 0, accepted.stderr
    assert "is forgotten" in accepted.stderr
    with running_daemon(state) as node:
        assert balances(node) == {"default": 900_000_000, "alice": 100_000_000}


@pytest.mark.slow
def test_rolled_back_database_is_rejected_until_restored(
    tmp_path: Path,
) -> None:
    state, copy, old = tmp_path / "node", tmp_path / "copy.db", tmp_path / "old.db"
    with running_daemon(state) as node:
        node.open_account("alice", funds="100 J")
    shutil.copy(state / "node.db", old)
    time.sleep(1)  # The fence has a resolution of one second.
    with running_daemon(state) as node:
        node.open_account("bob", funds="1 J")
        assert call("backup", copy, "--node", state).returncode == 0
        assert call("restore", copy, "--node", state).returncode == 1, "the daemon is still running"
    shutil.copy(old, state / "node.db")
    assert "[MX2010]" in call("up", "--state", state, "--no-web-ui").stderr
    assert call("restore", copy, "--node", state).returncode == 0
    assert (state / "node.db.replaced").exists()
    with running_daemon(state) as node:
        assert balances(node).keys() == {"default", "alice", "bob"}


def test_missing_or_invalid_database_is_reported(tmp_path: Path) -> None:
    missing = call("backup", tmp_path / "copy.db", "--node", tmp_path)
    assert missing.returncode == 2
    assert "no state database" in missing.stderr
    (tmp_path / "text").write_text("not a database\n" * 100)
    wrong = call("restore", tmp_path / "text", "--node", tmp_path / "node")
    assert wrong.returncode == 1
    assert "[MX2008]" in wrong.stderr


@pytest.mark.slow
def test_restore_revives_no_revoked_grant_although_the_database_is_lost(tmp_path: Path) -> None:
    state, copy = tmp_path / "node", tmp_path / "copy.db"
    with running_daemon(state) as node:
        revoked, kept = (node.make_grant(NewGrant(energy="100J")).token for _ in range(2))
        sub_grant = narrow(kept, Terms(energy_uj=10_000_000))
        assert call("backup", copy, "--node", state).returncode == 0
        for token in (revoked, sub_grant):
            assert call("grant", "revoke", token, "--node", state).returncode == 0
    (state / "node.db").unlink()
    assert call("restore", copy, "--node", state).returncode == 0
    with running_daemon(state) as node:
        for token in (revoked, sub_grant):
            with connect_sync(state, grant=token) as holder, pytest.raises(GrantError):
                holder.submit("samples:hello.wasm", funds="1J")
        # This comes first, because a job that lives through a settlement earns a basic income.
        await_true("its credits return", lambda: balances(node)["default"] == 900_000_000)
        with connect_sync(state, grant=kept) as holder:
            assert holder.submit("samples:hello.wasm", funds="1J").wait().exit_code == 0
