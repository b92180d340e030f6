"""A run that is killed at any moment passes its audit with its true score, unless it is changed."""

import json
import os
import random
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from maxwell.audit.run import audit_folder
from maxwell.batch.runs.export import export_run, withdraw_export
from maxwell.batch.runs.saved_run import SavedRun
from maxwell.batch.runs.signed_results import require_signed_results
from maxwell.errors import BadReceipt
from maxwell.market.batch_totals import TotalSpend
from maxwell.market.receipts import result_statement
from maxwell.market.receipts.key import run_signer
from maxwell.market.receipts.node_writer import LogPosition
from maxwell.market.redo_records import RedoRecord
from maxwell.node.storage.database import Store
from maxwell.node.storage.exit_history import EXITED_HISTORY_MAX
from maxwell.node.storage.redo_log import RedoLog
from maxwell.node.storage.result_signer import ResultSigner
from maxwell.records.exit_archive import ArchiveRow, ExitArchive
from maxwell.records.exit_compression import compress_record, expand_record
from maxwell.records.run_files import RunFiles
from support.program import await_true, children_of, is_running, kill, maxwell, started
from support.provider import serving
from support.sizes import sized

pytestmark = pytest.mark.slow

COUNT = 60
PARALLEL = 4
CALL = """
import json, os, urllib.request

body = {"model": "gpt-4.1", "messages": [{"role": "user", "content": "hello"}]}
headers = {"Authorization": "Bearer " + os.environ["OPENAI_API_KEY"]}
headers["Content-Type"] = "application/json"
url = os.environ["OPENAI_BASE_URL"] + "/chat/completions"
urllib.request.urlopen(urllib.request.Request(url, json.dumps(body).encode(), headers)).read()
"""
AGENT = f"""
case $1 in 2|*0) {sys.executable} -S call.py || exit 75;; esac
test $1 = 5 || echo answer $1
touch started/$1
while test $1 = {COUNT} -a ! -e release; do sleep 0.1; done
"""
RUN = (
    *("run", "--name=eval", "--out=run", "--tasks=tasks.txt", f"--parallel={PARALLEL}"),
    *("--transcripts", "--judge=expr {task} % 3", "--", "sh", "agent.sh", "{task}"),
)
VICTIMS = {"api": b"api_server_main", "gateway": b"maxwell.gateway.main"}


def run_and_kill(directory, victim, after):
    """Kills a process once a task has answered, and then the command. Returns the true cost."""
    (directory / "started").mkdir()
    (directory / "call.py").write_text(CALL)
    (directory / "agent.sh").write_text(AGENT)
    (directory / "tasks.txt").write_text("".join(f"{n}\n" for n in range(1, COUNT + 1)))
    with serving() as provider, started(*RUN, cwd=directory, env=provider.environ("openai")) as run:
        await_true("the task", (directory / f"started/{after}").exists, while_runs=run)
        (node,) = children_of(run.pid, b"--cancel-batches")
        if victim in VICTIMS:
            kill(children_of(node, VICTIMS[victim])[0])
        elif victim != "command":
            kill(node)
        if victim == "node":
            run.wait()
        else:
            run.kill()
        await_true("the node's end", lambda: not is_running(node))
        return provider.invoice.total_microusd


def snapshot(directory):
    return {path: path.stat().st_mtime_ns for path in [directory, *directory.rglob("*")]}


def counts(audit):
    assert audit.violation is None
    return audit.score.total.solved, audit.score.total.unsolved, audit.score.total.unscored


@pytest.mark.parametrize("seed", range(sized(small=1, large=10)))
@pytest.mark.parametrize("victim", ["both", "command", "node", *VICTIMS])
def test_directory_alone_gives_the_true_score_after_a_kill(tmp_path, victim, seed):
    after = random.Random(f"{victim}{seed}").randrange(PARALLEL, COUNT)
    run_and_kill(tmp_path, victim, after)
    copy = shutil.copytree(tmp_path / "run", tmp_path / "copy")
    before, keyless = snapshot(copy), {"MAXWELL_DATA_DIR": str(tmp_path / "no-key")}

    done = maxwell("audit", "copy", "--json", "--tasks=tasks.txt", cwd=tmp_path, env=keyless)
    assert done.code == 0, done.out
    score = json.loads(done.out)["score"]
    with SavedRun(copy) as run:
        tasks = list(run.process("eval").tasks(outputs=True))
        assert "the run was interrupted" in run.process("eval").why()
    scored = [task for task in tasks if task.result.score != "unscored"]
    for task in scored:
        assert task.result.score == ("solved" if task.index % 3 else "unsolved")
        assert task.outputs.job == ("" if task.index == 5 else f"answer {task.index}\n")
    assert sum(bool(task.result.history) for task in tasks) >= after - PARALLEL
    assert score["total"]["solved"] == sum(task.result.score == "solved" for task in tasks)
    assert score["total"]["unscored"] == COUNT - len(scored) > 0
    assert score["judges"] == ["expr {task} % 3"]
    assert score["is_finished"] == (victim == "node")  # Its command exports the results.
    assert snapshot(copy) == before
    assert not (tmp_path / "no-key").exists()


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    """Has a run that was killed in `killed`, and in `run` after a resume has finished it."""
    directory = tmp_path_factory.mktemp("killed")
    paid_microusd = run_and_kill(directory, "both", COUNT)
    shutil.copytree(directory / "run", directory / "killed")
    with SavedRun(directory / "killed") as run:
        assert sum(model.cost_microusd for model in run.status.process.models) >= paid_microusd
    (directory / "release").touch()
    with serving() as provider:
        maxwell("resume", "--run=run", cwd=directory, env=provider.environ("openai"))
    assert counts(audit_folder(directory / "run")) == (40, 20, 0)
    return directory


@pytest.fixture(params=["killed", "run"])
def unexported(request, original, tmp_path):
    """The killed run, or the finished one in the guise of a killed one."""
    copy = Path(shutil.copytree(original / request.param, tmp_path / "copy"))
    withdraw_export(copy)
    return copy


def forged(record):
    return compress_record(expand_record(record).replace(b"agent.sh", b"other.sh"))


def sql(statement, name="node.db"):
    def edit(run):
        with closing(sqlite3.connect(run / "node" / name)) as database, database:
            database.create_function("forged", 1, forged)
            assert database.execute(statement).rowcount > 0

    return edit


def replaced(table, old, new):
    value = f"CAST(replace(value, '{old}', '{new}') AS BLOB)"
    return sql(f"UPDATE {table} SET value = {value} WHERE instr(CAST(value AS TEXT), '{old}')")


def log_of(index, folder="", *, content=None):
    def edit(run):
        with SavedRun(run) as saved:
            pid = saved.results.task(index).result.pids[0]
        path = run / "node/logs" / folder / f"{pid}.log"
        if content is None:
            path.unlink()
        else:
            path.write_bytes(content(path.read_bytes() if path.exists() else b""))

    return edit


def text_of(name, old, new):
    return lambda run: (run / name).write_text((run / name).read_text().replace(old, new))


def cut_records(run):
    """Leaves the segments as after a kill before their last writes."""
    last = max((run / "node/records").iterdir())
    (last / "seal.cbor").unlink(missing_ok=True)
    os.truncate(last / "receipts.cbor", (last / "receipts.cbor").stat().st_size - 300)


def drop_records(run):
    cut_records(run)
    sql("DELETE FROM outbox")(run)


def archive_first_job(run):
    """Does what a node does up to a second after the commit."""
    with closing(sqlite3.connect(run / "node/node.db")) as database:
        (record,) = database.execute("SELECT value FROM ended WHERE key = 2").fetchone()
    with closing(ExitArchive(run / "node/exited.db")) as archive:
        archive.put([ArchiveRow(2, 1, 1, "eval-1", compress_record(record))])


def archived(statement, *, is_recent=True):
    """Edits the archive. Unless the first job `is_recent`, only the archive has its record."""

    def edit(run):
        archive_first_job(run)
        if not is_recent:
            sql("DELETE FROM ended WHERE key = 2")(run)
        sql(statement, "exited.db")(run)

    return edit


def hide_answer(run):
    log_of(1)(run)
    replaced("ended", '"stdout_bytes":9', '"stdout_bytes":0')(run)


def add_index(run):
    """SQLite may answer one query from an index and another from the table, which can differ."""
    with closing(sqlite3.connect(run / "node/node.db")) as database, database:
        database.execute("CREATE INDEX other ON batch_records (key, value)")


EDITS = {
    "balance": sql("UPDATE balances SET value = CAST(CAST(value AS INTEGER) + 1 AS BLOB)"),
    "ledger totals": replaced("sums", '"minted":', '"minted":0,"was":'),
    "usage": sql("DELETE FROM usage"),
    "records to sign": sql("INSERT INTO outbox VALUES (999999, CAST('{}' AS BLOB))"),
    "receipt chain": sql("INSERT INTO lives VALUES (999, CAST('{}' AS BLOB))"),
    "position of the records": replaced("records", '"starts":', '"starts":7,"was":'),
    "index": add_index,
    "hidden answer": hide_answer,
    "exit": replaced("ended", "agent.sh", "other.sh"),
    "added exit": sql("INSERT INTO ended SELECT 999, value FROM ended LIMIT 1"),
    "archived exit": archived(
        "UPDATE exits SET record = forged(record) WHERE pid = 2", is_recent=False
    ),
    "archived name": archived("UPDATE exits SET name = 'eval-99' WHERE pid = 2"),
    "added archived exit": archived(
        "INSERT INTO exits SELECT 999, 0, 0, name, record FROM exits LIMIT 1"
    ),
    "last pid": replaced("life", '"last_pid":', '"last_pid":0,"was":'),
    "progress": replaced("progress", '"last_pid":', '"last_pid":0,"was":'),
    "verdict": replaced("task_results", '"unsolved"', '"solved"'),
    "task value": replaced("batch_tasks", '"7"', '"8"'),
    "command": replaced("batch_records", "agent.sh", "other.sh"),
    "removed result": sql("DELETE FROM task_results WHERE key = 'eval/000003'"),
    "added result": sql(
        "INSERT INTO task_results SELECT 'eval/000099', value FROM task_results LIMIT 1"
    ),
    "shorter journal": sql(
        "DELETE FROM result_journal WHERE key = (SELECT max(key) FROM result_journal)"
    ),
    "no signature": sql("DELETE FROM result_statement"),
    "answer": log_of(1, content=lambda log: log.replace(b"answer 1", b"answer 2")),
    "shorter answer": log_of(1, content=lambda log: log[:-2]),
    "longer answer": log_of(1, content=lambda log: log + b"\1\0\0\0\1!"),
    "answer of a silent job": log_of(5, content=lambda log: b"\1\0\0\0\1!" + log),
    "added call": log_of(2, "calls", content=lambda log: log + log),
    "transcript": log_of(2, "transcripts", content=lambda log: log[:-1] + b"!"),
}
OTHER_EDITS = {
    "removed log": log_of(1),
    "removed exit": archived("DELETE FROM exits WHERE pid = 2", is_recent=False),
    "removed calls": log_of(2, "calls"),
    "history": text_of("history.json", "% 3", "% 4"),
    "name": text_of("batch.json", '"eval"', '"eval-1"'),
    "records": drop_records,
    "event": text_of("node/records/000001/events.jsonl", "eval-1", "eval-2"),
    "table": lambda run: (run / "results.csv").write_text("All solved."),
}


@pytest.mark.parametrize("name", EDITS)
def test_changed_result_fails_the_audit_and_is_never_signed(unexported, name):
    EDITS[name](unexported)
    audit = audit_folder(unexported)
    assert audit.violation
    assert audit.score is None
    with pytest.raises(BadReceipt, match="cannot sign the score"):
        export_run(unexported)


@pytest.mark.parametrize("name", OTHER_EDITS)
def test_other_changes_fail_the_audit(unexported, name):
    OTHER_EDITS[name](unexported)
    assert audit_folder(unexported).violation


def test_records_that_only_the_database_has_are_audited(unexported):
    whole = audit_folder(unexported)
    cut_records(unexported)
    assert audit_folder(unexported) == whole


def test_energy_of_a_killed_run_includes_the_calls_of_its_active_tasks(original):
    with SavedRun(original / "killed") as run:
        status = run.status.process
    assert status.used_uj >= sum(model.energy_uj for model in status.models) > 0


def test_audit_says_that_a_run_is_unfinished(original):
    text = " ".join(maxwell("audit", "killed", cwd=original).out.decode().split())
    assert "the run is unfinished" in text
    assert "The audit passed." in text


@pytest.mark.parametrize("placed", [0, 1, 3, 6])
def test_run_that_is_killed_while_it_exports_keeps_its_score(original, tmp_path, placed):
    copy = Path(shutil.copytree(original / "run", tmp_path / "copy"))
    names = ["score.cbor", "results.csv", "solved.svg", "saved/tasks.jsonl", "saved/jobs.jsonl"]
    for name in [*names, "saved/details.jsonl.gz", "saved/status.json"][placed:]:
        (copy / name).unlink()
    (copy / ".export").mkdir()
    assert counts(audit_folder(copy)) == (40, 20, 0)
    (copy / "results.csv").write_text("All solved.")
    assert audit_folder(copy).violation


@pytest.mark.parametrize("name", ["verdict", "hidden answer", "last pid", "shorter answer"])
def test_resume_refuses_a_changed_result(original, tmp_path, name):
    copy = Path(shutil.copytree(original / "killed", tmp_path / "copy"))
    EDITS[name](copy)
    done = maxwell("resume", f"--run={copy}", cwd=original)
    assert done.code == 2
    assert ("node/logs" if name == "shorter answer" else "node/node.db") in done.err
    assert audit_folder(copy).violation


def test_resume_refuses_a_changed_price_of_cpu_time(original, tmp_path):
    copy = Path(shutil.copytree(original / "killed", tmp_path / "copy"))
    text_of("node/core-power.json", '"power_mw":', '"power_mw":1,"was":')(copy)
    done = maxwell("resume", f"--run={copy}", cwd=original)
    assert done.code == 2
    assert "node/core-power.json has changed" in done.err


@pytest.mark.parametrize("name", ["removed log", "removed exit"])
def test_lost_answer_is_signed_as_lost_and_is_no_success(original, tmp_path, name):
    copy = Path(shutil.copytree(original / "killed", tmp_path / "copy"))
    OTHER_EDITS[name](copy)
    for _ in ("with work", "without work"):
        with serving() as provider:
            done = maxwell("resume", f"--run={copy}", cwd=original, env=provider.environ("openai"))
        assert done.code == 2
        assert "the output of 1 of its tasks" in done.err
    audit = audit_folder(copy)
    assert counts(audit) == (40, 20, 0)
    assert any("the output of 1 of the tasks" in note for note in audit.notes)


def test_every_table_is_signed_or_exempt_for_a_reason(original):
    with closing(sqlite3.connect(original / "run/node/node.db")) as database:
        rows = database.execute("SELECT name FROM sqlite_schema WHERE type = 'table'").fetchall()
    signed = (*result_statement.SMALL_TABLES, *result_statement.LARGE_TABLES)
    listed = (*signed, result_statement.EXITS_TABLE, *result_statement.EXEMPT_TABLES)
    assert sorted(name for (name,) in rows) == sorted(listed)
    assert all(result_statement.EXEMPT_TABLES.values())


LAGGING_ARCHIVES = {
    "not created": lambda run: (run / "node/exited.db").unlink(),
    "no table": lambda run: os.truncate(run / "node/exited.db", 0),
    "no rows": archived("DELETE FROM exits"),
    "before a correction": archived("UPDATE exits SET record = forged(record)"),
}


@pytest.mark.parametrize("name", LAGGING_ARCHIVES)
def test_archive_that_lags_behind_does_not_lock_a_run(original, tmp_path, name):
    copy = Path(shutil.copytree(original / "killed", tmp_path / "copy"))
    LAGGING_ARCHIVES[name](copy)
    with RunFiles(copy) as files:
        require_signed_results(files)


def test_exit_that_only_the_archive_has_is_accepted(unexported):
    archive_first_job(unexported)
    sql("DELETE FROM ended WHERE key = 2")(unexported)
    assert audit_folder(unexported).violation is None


def test_records_survive_the_move_to_the_archive(tmp_path):
    count = EXITED_HISTORY_MAX + 50
    (tmp_path / "tasks.txt").write_text("".join(f"{n}\n" for n in range(count)))
    done = maxwell("run", "--out=run", "--tasks=tasks.txt", "--", "echo", "{task}", cwd=tmp_path)
    assert done.code == 0, done.err
    withdraw_export(tmp_path / "run")
    assert audit_folder(tmp_path / "run").violation is None


@pytest.mark.parametrize("command", ["audit copy", "resume --run=copy", "why --run=copy"])
def test_full_temporary_directory_is_not_taken_for_tampering(original, tmp_path, command):
    shutil.copytree(original / "killed", tmp_path / "copy")
    script = f"ulimit -f 100; exec {sys.executable} -m maxwell {command}"
    done = subprocess.run(
        ["sh", "-c", script], cwd=tmp_path, capture_output=True, text=True, check=False
    )
    assert done.returncode != 0
    assert "TMPDIR" in done.stderr
    assert "MX16" not in done.stdout + done.stderr
    assert "new run" not in done.stderr
    assert audit_folder(tmp_path / "copy").violation is None


@pytest.mark.parametrize("writer", ["owner", "other key", "no key"])
def test_resume_replays_only_the_owners_redo_records(original, tmp_path, writer):
    copy = Path(shutil.copytree(original / "run", tmp_path / "copy"))
    withdraw_export(copy)
    with closing(Store(copy / "node/node.db")) as store, closing(RedoLog(store)) as redo:
        if writer != "no key":
            key = run_signer()[0].derive_key(b"maxwell redo log") if writer == "owner" else b"other"
            redo.authenticate(key, is_required=True)
        assert redo.append(RedoRecord({}, {}, {"added": TotalSpend(7)}, []))
    with serving() as provider:
        maxwell("resume", f"--run={copy}", cwd=original, env=provider.environ("openai"))
    assert counts(audit_folder(copy)) == (40, 20, 0)
    with closing(Store(copy / "node/node.db")) as store:
        assert bool(store.rows("batch_totals", "added")) == (writer == "owner")


COUNT_COPIES = """
import runpy, sys

def count(event, arguments):
    if event == "tempfile.mkdtemp" and "maxwell-run-" in arguments[0]:
        print("<copy>", file=sys.stderr)

sys.addaudithook(count)
runpy.run_module("maxwell", run_name="__main__")
"""


@pytest.mark.parametrize("command", ["audit copy", "resume --run=copy", "why --run=copy"])
def test_command_copies_the_database_once(original, tmp_path, command):
    copy = Path(shutil.copytree(original / "killed", tmp_path / "copy"))
    (copy / "node/exited.db-journal").unlink(missing_ok=True)
    log_of(1, content=lambda log: log + log)(copy)  # A resume then stops after its checks.
    arguments = [sys.executable, "-c", COUNT_COPIES, *command.split()]
    done = subprocess.run(arguments, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.stderr.count("<copy>") == 1, done.stderr


def test_first_signature_covers_the_exits_of_an_earlier_release(unexported):
    archive_first_job(unexported)
    for rows in ("ended WHERE key = 2", "result_statement", "result_journal"):
        sql(f"DELETE FROM {rows}")(unexported)
    with closing(Store(unexported / "node/node.db")) as store:
        ResultSigner(store, run_signer()[0], LogPosition())
        store.table("usage_open", int)["any"] = 0
        store.commit()
    with RunFiles(unexported) as files:
        require_signed_results(files)
    sql("UPDATE exits SET record = forged(record) WHERE pid = 2", "exited.db")(unexported)
    with RunFiles(unexported) as files, pytest.raises(BadReceipt, match="exit of process 2"):
        require_signed_results(files)
