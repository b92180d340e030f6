"""Exit causes are documented, derived for old records, and the only thing that code branches on."""

import ast
import re
import signal
from pathlib import Path
from typing import get_args

import msgspec
import pytest

from maxwell.batch.core.cursor import BatchCursor
from maxwell.cluster.http.job_request_router import with_node_down
from maxwell.records.api.models import Process
from maxwell.records.exit_causes import Cause
from maxwell.records.exit_status import NODE_CRASH, NODE_SHUTDOWN, ExitStatus
from maxwell.runtimes.command.exit_status import classify_exit
from maxwell.views.report import Report
from support.exit_causes import DOCUMENTED
from support.node.fake_engine import process

REPOSITORY = Path(__file__).resolve().parents[2]
PACKAGE = REPOSITORY / "python/maxwell"


def decode_status(**fields):
    data = msgspec.to_builtins(process("job", 1))
    del data["cause"]
    return msgspec.json.decode(msgspec.json.encode(data | fields), type=Process)


def test_manual_lists_every_cause_with_the_outcomes_that_the_source_gives_it():
    assert list(DOCUMENTED) == list(get_args(Cause))
    sources = [*PACKAGE.rglob("*.py"), *(REPOSITORY / "crates/kernel/src").rglob("*.rs")]
    text = "".join(path.read_text() for path in sources)
    pairs = set(re.findall(r'ExitStatus(?:::new)?\(\s*"(\w+)",\s*"(\w+)"', text))
    assert len(pairs) > 15
    assert [pair for pair in pairs if pair[0] not in DOCUMENTED[pair[1]]] == []


@pytest.mark.parametrize(
    ("outcome", "reason", "cause"),
    [
        ("finished", "it ended by itself", "exited"),
        ("finished", None, "exited"),
        ("bankrupt", "a tenth of its budget of 5 J was left", "budget_exhausted"),
        ("bankrupt", "job-2: it could not be placed: account 'a' holds 1 credits", "start_failed"),
        ("bankrupt", "used 9 J of its 10 J energy limit", "energy_max"),
        ("bankrupt", "overrun: model calls exceeded the limit by 4.32 USD", "spend_max"),
        ("bankrupt", "a model call was refused: m may need up to 1.00 USD", "spend_max"),
        (
            "bankrupt",
            "a model call was refused: m may need up to 1.00 USD; its grant needs 0.50 USD more",
            "budget_exhausted",
        ),
        ("trapped", "it was ended by SIGSEGV", "signal"),
        ("trapped", "its input could not be opened: x", "start_failed"),
        ("trapped", "wasm trap: integer divide by zero", "trap"),
        ("trapped", "the guest kernel panicked (MX2100)", "vm_failed"),
        ("out_of_memory", "it held 70 MiB, its limit is 64 MiB", "memory_max"),
        ("deadline", "it had not started: the run's duration is over", "timeout"),
        ("deadline", "every process has ended", "run_ended"),
        ("killed", "it had 4,097 processes", "processes_max"),
        ("killed", "it was ended by Ada", "kill_requested"),
        ("killed", "its node was stopped", "node_shutdown"),
        ("killed", "its VM was suspended to move to another node", "migrated"),
        ("killed", "its job is another node's by now", "reassigned"),
        ("killed", "its grant was revoked", "grant_ended"),
        ("lost", "its node ended without settling", "node_lost"),
        ("lost", "could not restore its checkpoint: x (MX2105)", "restore_failed"),
        ("lost", None, "node_lost"),
        ("lost", "its keeper was ended from outside", "supervisor_lost"),
    ],
)
def test_status_from_an_older_node_gets_a_cause_and_keeps_its_text(outcome, reason, cause):
    status = decode_status(outcome=outcome, reason=reason)
    assert (status.cause, status.reason) == (cause, reason)
    assert outcome in DOCUMENTED[cause]


@pytest.mark.parametrize(
    "status",
    [
        NODE_SHUTDOWN,
        NODE_SHUTDOWN.before_start(),
        NODE_CRASH,
        with_node_down(process("job", 1)),
        ExitStatus(*classify_exit(-signal.SIGTERM)),
        ExitStatus(*classify_exit(-signal.SIGSEGV)),
        ExitStatus("bankrupt", "start_failed", "could not start: requires 5 credits"),
        ExitStatus("trapped", "start_failed", "could not open standard input: x"),
        ExitStatus("deadline", "timeout", "reached its deadline"),
        ExitStatus("killed", "processes_max", "exceeded the process limit with 4,097 processes"),
        ExitStatus("killed", "migrated", "migrating to node b"),
        ExitStatus("killed", "reassigned", "the job was reassigned to another node"),
    ],
    ids=lambda status: status.reason,
)
def test_status_that_an_older_node_stored_without_its_cause_gets_it_back(status):
    assert decode_status(outcome=status.outcome, reason=status.reason).cause == status.cause


def test_stated_cause_is_kept_even_if_it_is_unknown():
    assert decode_status().cause is None
    for cause in ("kill_requested", "from_a_newer_node"):
        status = decode_status(outcome="killed", cause=cause, reason="its node was stopped")
        assert status.cause == cause


def test_conflict_that_release_0_4_recorded_only_in_words_is_recognised():
    missing = {"outcome": "lost", "cause": "results_missing"}
    reason = "conflicting results saved under new names; use a directory for each"
    assert decode_status(**missing, reason=reason).has_conflicts is True
    assert decode_status(**missing, reason=reason, has_conflicts=False).has_conflicts is False
    assert decode_status(**missing, reason="results not delivered").has_conflicts is False


def test_released_report_gets_causes():
    records = Report.load(REPOSITORY / "tests/released/5a25aae/run").record.processes
    assert all(record.outcome in DOCUMENTED[record.cause] for record in records)


def test_cancelled_batch_of_an_older_node_opens():
    cursor = msgspec.convert({"cancellation": ["killed", "enough"]}, BatchCursor)
    assert cursor.cancellation == ("killed", "enough", None)


PROSE = {"reason", "warnings"}
MATCHING_METHODS = {
    "startswith", "endswith", "removeprefix", "removesuffix", "find", "index", "count", "split",
    "partition", "rpartition", "match", "fullmatch", "search", "findall", "sub",
}  # fmt: skip
EXEMPT = {
    # The `reason` of an `ssl.SSLError` is an identifier.
    "client/tls.py",
    # Avoids adding its own warning twice.
    "engine/drivers/process/result_socket.py",
    # Released reports state that events were lost only in a warning, which is signed.
    "audit/verify_run_events.py",
    # The attempts of released versions state only in their reasons whether they were judged.
    "records/old_batches.py",
    # Omits a warning that repeats the bill's own text.
    "views/explain_linux_process.py",
    # Omits text that the title already has.
    "batch/views/task_summary.py",
    # Only chooses a warning to quote. Stored statuses and checkpoints have no field for it.
    "cli/transcript_output.py",
    # The `reason` with which a model finishes is an identifier.
    "gateway/worker/model_servers/transformers/call.py",
}


def lines_that_match_prose(source):
    """Finds comparisons of a `.reason` or of a warning, and string searches in them."""
    tree = ast.parse(source)
    aliases = set()

    def is_prose(node):
        if isinstance(node, ast.BoolOp):
            return any(map(is_prose, node.values))
        if isinstance(node, ast.Subscript):
            return is_prose(node.value)
        if isinstance(node, ast.Name):
            return node.id in aliases
        return isinstance(node, ast.Attribute) and node.attr in PROSE

    for node in ast.walk(tree):
        if isinstance(node, ast.For | ast.comprehension) and is_prose(node.iter):
            aliases.add(getattr(node.target, "id", None))
        elif isinstance(node, ast.Assign) and is_prose(node.value):
            aliases.add(getattr(node.targets[0], "id", None))

    def is_text(node):
        """Returns whether a node is a string literal or a named constant, or a tuple of them."""
        if isinstance(node, ast.Tuple | ast.Set):
            return any(map(is_text, node.elts))
        name = getattr(node, "id", None) or getattr(node, "attr", "")
        return name.isupper() or (isinstance(node, ast.Constant) and isinstance(node.value, str))

    def matches(node):
        if isinstance(node, ast.Compare):
            operands = [node.left, *node.comparators]
            reasons = [item for item in operands if getattr(item, "attr", "") == "reason"]
            has_text = any(map(is_text, operands)) and any(map(is_prose, operands))
            return has_text or (reasons and not isinstance(node.ops[0], ast.Is | ast.IsNot))
        if isinstance(node, ast.Call) and getattr(node.func, "attr", "") in MATCHING_METHODS:
            return node.args and any(map(is_prose, [node.func.value, *node.args]))
        return isinstance(node, ast.Match) and is_prose(node.subject)

    return [node.lineno for node in ast.walk(tree) if matches(node)]


@pytest.mark.parametrize(
    "source",
    [
        "status.reason != other.text",
        "'stopped' in (status.reason or '')",
        "row.reason[:1] == '{'",
        "text = status.reason or ''\ntext.startswith(PREFIX)",
        "re.search(pattern, status.reason)",
        "[w for w in status.warnings if w.startswith('the VM')]",
    ],
)
def test_matching_of_prose_is_detected(source):
    assert lines_that_match_prose(source)


@pytest.mark.slow
def test_no_code_branches_on_a_reason_or_a_warning():
    found = {
        name: lines
        for path in PACKAGE.rglob("*.py")
        if (name := str(path.relative_to(PACKAGE))) not in EXEMPT
        and re.search(r"\.(reason|warnings)\b", source := path.read_text())
        and (lines := lines_that_match_prose(source))
    }
    assert found == {}
    page = (PACKAGE / "node/http/page.html").read_text()
    assert not re.search(r"reason\??\.\w+\(|reason [!=]==?|\.test\([\w.]*reason", page)
