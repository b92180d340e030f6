"""Backups are private, and restore on another machine given the node's signing key."""

import codecs
import os
import sqlite3
import stat
from contextlib import closing, nullcontext
from types import SimpleNamespace

import pytest

from maxwell.errors import MaxwellError
from maxwell.market.receipts.key import key_path, node_key
from maxwell.node.storage.backups import back_up, restore
from maxwell.node.storage.database import MIGRATIONS, Store
from maxwell.records.segments import LogChunk
from support.node.backed_up_daemon import call, running_daemon
from support.program import await_true


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    root = tmp_path_factory.mktemp("original")
    state, backup = root / "node", root / "backup.db"
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("MAXWELL_DATA_DIR", str(root / "data"))
        with running_daemon(state) as node:
            node.submit(["true"], env={**os.environ, "API_KEY": "finished-secret"}).wait()
            node.submit(["sleep", "999"], env={**os.environ, "API_KEY": "running-secret"})
            grant = call("grant", "new", "10J", "--for", "alice", "--node", state)
            assert grant.returncode == 0, grant.stderr
            output = call("backup", backup, "--node", state).stderr
        return SimpleNamespace(
            state=state, backup=backup, key=key_path(), grant=grant.stdout.strip(), output=output
        )


@pytest.fixture(autouse=True)
def other_machine(tmp_path, monkeypatch):
    monkeypatch.setenv("MAXWELL_DATA_DIR", str(tmp_path / "data"))
    umask = os.umask(0)
    yield
    os.umask(umask)


def mode(path):
    return stat.S_IMODE(os.stat(path).st_mode)


def snapshot(root):
    return {path: path.is_file() and path.read_bytes() for path in root.rglob("*")}


def test_backup_discloses_no_variables(original):
    assert "not included: signing key" in original.output
    assert b"-secret" not in original.backup.read_bytes()


def test_restore_under_another_key_can_be_undone(original, tmp_path):
    state, backup = tmp_path / "node", tmp_path / "other.db"
    with running_daemon(tmp_path / "other"):
        back_up(tmp_path / "other", backup)
    other_key = key_path().rename(tmp_path / "other.key")
    restore(state, original.backup, key_file=original.key)
    key_path().unlink()
    restore(state, backup, key_file=other_key)
    key_path().unlink()
    restore(state, state / "node.db.replaced", key_file=original.key)
    assert b"running-secret" in (state / "node.db").read_bytes()


def test_backup_never_writes_variables_or_files_in_the_state_directory(
    original, tmp_path, monkeypatch
):
    state, connect, created, disclosing = tmp_path / "node", sqlite3.connect, set(), set()
    restore(state, original.backup, key_file=original.key)
    before = snapshot(tmp_path)

    def inspect_files(_statement):  # Sees what a kill at this point would leave.
        for path, data in snapshot(tmp_path).items():
            if path not in before:
                created.add(path)
                if data and b"-secret" in data:
                    disclosing.add(path)

    def traced(path, **options):
        connection = connect(path, **options)
        connection.set_trace_callback(inspect_files)
        return connection

    monkeypatch.setattr(sqlite3, "connect", traced)
    back_up(state, tmp_path / "b.db")
    assert created
    assert not disclosing
    assert all(path.name.endswith(("-wal", "-shm")) for path in created if path.parent == state)


@pytest.mark.parametrize("has_variables", [True, False])
def test_release_that_cannot_decrypt_a_backup_refuses_it(original, tmp_path, has_variables):
    state, backup = tmp_path / "node", tmp_path / "b.db"
    restore(state, original.backup, key_file=original.key)
    with closing(sqlite3.connect(state / "node.db")) as database, database:
        database.execute("PRAGMA user_version = 6")
        if not has_variables:
            database.execute("DELETE FROM processes")
    output = call("backup", backup, "--node", state).stderr
    assert ("downgrade" in output) == has_variables
    with pytest.raises(MaxwellError, match="newer Maxwell") if has_variables else nullcontext():
        Store(backup, migrations=MIGRATIONS[:6], is_read=True).close()
    restore(state, backup)
    assert (b"running-secret" in (state / "node.db").read_bytes()) == has_variables


def test_backup_of_variables_needs_the_signing_key(original, tmp_path):
    restore(tmp_path / "node", original.backup, key_file=original.key)
    key_path().unlink()
    with pytest.raises(MaxwellError, match="is not the node's signing key"):
        back_up(tmp_path / "node", tmp_path / "b.db")
    assert sorted(os.listdir(tmp_path)) == ["data", "node"]


def test_damaged_variables_are_not_dropped_silently(original, tmp_path):
    (backup := tmp_path / "b.db").write_bytes(original.backup.read_bytes())
    with closing(sqlite3.connect(backup)) as database, database:
        database.execute("UPDATE encrypted_rows SET value = substr(value, 2)")
    with pytest.raises(MaxwellError, match="damaged"):
        restore(tmp_path / "node", backup, key_file=original.key)
    assert not (tmp_path / "node/node.db").exists()


@pytest.mark.slow
@pytest.mark.tier("ci")
@pytest.mark.parametrize("has_key", [True, False])
def test_jobs_continue_with_their_variables_or_not_at_all(tmp_path, has_key):
    state, backup = tmp_path / "node", tmp_path / "b.db"
    command = ["sh", "-c", 'test -e go || exec sleep 999; echo "$API_KEY" >> seen']
    terms = {"env": {"API_KEY": "a-secret"}, "cwd": tmp_path, "restart": "on-failure"}
    with running_daemon(state) as node:
        node.submit(command, name="job", **terms)
        node.submit(command, name="batch", count=3, parallel=1, **terms)
        await_true("both run", lambda: node.process("batch").info().batch.active)
        assert call("backup", backup, "--node", state).returncode == 0
    assert b"a-secret" not in backup.read_bytes()
    (tmp_path / "go").touch()
    if not has_key:
        key_path().unlink()
    restored = call("restore", backup, "--node", state, *([] if has_key else ["--new-key"]))
    assert (restored.returncode, "cancelled" in restored.stderr) == (0, not has_key)
    with running_daemon(state) as node:
        outcomes = {node.process(name).wait().outcome for name in ("job", "batch")}
    if has_key:
        assert (outcomes, (tmp_path / "seen").read_text()) == ({"finished"}, "a-secret\n" * 4)
    else:
        assert (outcomes, (tmp_path / "seen").exists()) == ({"killed"}, False)


def test_databases_are_private_before_sqlite_opens_them(original, tmp_path, monkeypatch):
    modes, connect = set(), sqlite3.connect

    def record(path, **options):
        modes.add(mode(path))
        return connect(path, **options)

    monkeypatch.setattr(sqlite3, "connect", record)
    back_up(original.state, tmp_path / "b.db")
    assert os.listdir(tmp_path) == ["b.db"]
    for _ in range(2):
        restore(tmp_path / "node", tmp_path / "b.db", key_file=original.key)
    assert modes == {mode(path) for path in tmp_path.rglob("*") if path.is_file()} == {0o600}


def test_world_readable_database_is_made_private(tmp_path):
    (tmp_path / "node.db").touch(0o644)
    with closing(Store(tmp_path / "node.db")):
        assert {mode(path) for path in tmp_path.iterdir()} == {0o600}


@pytest.mark.parametrize(
    ("has_local_key", "given", "message"),
    [
        (False, None, "does not exist"),
        (True, None, "is a different key"),
        (True, "right", "refusing to replace"),
        (False, "wrong", "wrong is ed25519:"),
        (False, "garbage", "not a private key"),
        (False, "missing", "cannot be read"),
    ],
)
def test_key_problem_changes_nothing(original, tmp_path, has_local_key, given, message):
    if has_local_key:
        node_key()
    node_key(tmp_path / "wrong")
    (tmp_path / "right").write_bytes(original.key.read_bytes())
    (tmp_path / "garbage").write_text("garbage")
    before = snapshot(tmp_path)
    with pytest.raises(MaxwellError, match=message):
        restore(tmp_path / "node", original.backup, key_file=given and tmp_path / given)
    assert snapshot(tmp_path) == before


@pytest.mark.parametrize("size", [0, 50, 10_000])
def test_truncated_backup_changes_nothing(original, tmp_path, size):
    restore(tmp_path / "node", original.backup, key_file=original.key)
    (tmp_path / "cut.db").write_bytes(original.backup.read_bytes()[:size])
    before = snapshot(tmp_path / "node")
    with pytest.raises(MaxwellError) as raised:
        restore(tmp_path / "node", tmp_path / "cut.db")
    assert raised.value.code == "MX2008"
    assert snapshot(tmp_path / "node") == before


@pytest.mark.slow
@pytest.mark.parametrize("case", ["fresh machine", "used machine", "lost key"])
def test_restored_node_honours_grants_and_passes_audit(original, tmp_path, monkeypatch, case):
    state, key = tmp_path / "node", tmp_path / "copy.pem"
    key.write_bytes(codecs.BOM_UTF8 + original.key.read_bytes().replace(b"\n", b"\r\n"))
    if case == "used machine":
        with running_daemon(state):
            key_path().rename(tmp_path / "previous.key")
    options = ["--new-key"] if case == "lost key" else ["--key", key]
    restored = call("restore", original.backup, "--node", state, *options)
    assert restored.returncode == 0, restored.stderr
    with running_daemon(state), monkeypatch.context() as patch:
        patch.setenv("MAXWELL_GRANT", original.grant)
        job = call("submit", "--node", state, "--wait", "--funds", "1J", "samples:hello.wasm")
    assert "MX1620" in job.stderr if case == "lost key" else job.returncode == 0, job.stderr
    audit = call("audit", state, "--key", call("key").stdout.strip())
    assert audit.returncode == 0, audit.stdout + audit.stderr


@pytest.mark.slow
def test_backup_without_buffered_records_passes_audit_elsewhere(original, tmp_path):
    state, backup = tmp_path / "node", tmp_path / "synced.db"
    backup.write_bytes(original.backup.read_bytes())
    with closing(Store(backup)) as store:  # Syncing the record files drops the signed pieces.
        outbox = store.table("outbox", LogChunk)
        for number in [number for number, piece in outbox.load().items() if piece.is_signed]:
            del outbox[number]
        store.commit()
    restore(state, backup, key_file=original.key)
    with running_daemon(state) as node:
        node.submit("samples:hello.wasm").wait()
    audit = call("audit", state)
    assert audit.returncode == 0, audit.stderr
    assert "could not be written" not in audit.stdout
