"""`--escalate` gives unsolved tasks the next value, and every attempt stays available."""

import json
import shlex
import signal

import pytest

from maxwell import connect_sync
from maxwell.errors import MaxwellError
from maxwell.records.api.models import Submission
from maxwell.records.task_results import TaskList
from support.conformance.deployment import deploy
from support.conformance.steps import one_cent_call
from support.conformance.task_lists import isolation, on  # noqa: F401
from support.program import await_true

SOLVES = 'test "$MAXWELL_TASK_M" = "$MAXWELL_TASK_TASK"'
JOURNAL = 'echo "$MAXWELL_INDEX$MAXWELL_TASK_M" >> journal'
CALLER = """
import contextlib, os, sys, urllib.request

for body in sys.argv[1:]:
    with contextlib.suppress(OSError):
        urllib.request.urlopen(urllib.request.Request(
            os.environ["OPENAI_BASE_URL"] + "/chat/completions", body.encode(),
            dict(Authorization="Bearer " + os.environ["OPENAI_API_KEY"]),
        )).read()
sys.exit(os.environ["MAXWELL_TASK_M"] != os.environ["MAXWELL_TASK_TASK"])
"""


@pytest.fixture(scope="module")
def daemon(tmp_path_factory):
    with deploy("node", tmp_path_factory.mktemp("escalation")) as deployment:
        yield deployment.home


@pytest.fixture
def node(daemon):
    with connect_sync(daemon.state) as client:
        yield client


def histories(batch):
    """Returns each task's attempts, as their steps and the initials of their verdicts."""
    return [" ".join(f"{a.step}{a.verdict[0]}" for a in t.result.history) for t in batch.tasks()]


def caller(*behaviors):
    return [
        "python3",
        "-IS",
        "-c",
        CALLER,
        *(json.dumps(one_cent_call(**b)[-1]) for b in behaviors),
    ]


def output(node, name, **selection):
    return b"".join(data for _, data in node.process(name).output(**selection)).decode()


@pytest.mark.tier("test")
def test_only_unsolved_tasks_get_the_next_value(node, tmp_path):
    terms = {"tasks": ["b", "a", "x"], "escalate": "m=a,a,b", "parallel": 1, "cwd": tmp_path}
    batch = node.submit(["sh", "-c", f"{JOURNAL}; {SOLVES}"], **terms)
    progress = batch.wait().batch
    assert (tmp_path / "journal").read_text().split()[:3] == ["1a", "2a", "3a"]
    assert histories(batch) == ["0u 1u 2s", "0s", "0u 1u 2u"]
    steps = [(step.value, step.attempts, step.solved) for step in progress.steps]
    assert steps == [("a", 3, 1), ("a", 2, 0), ("b", 2, 1)]
    assert (progress.succeeded, progress.failed_indexes, progress.curve[-1].solved) == (2, (3,), 2)
    assert "to continue" not in batch.why()
    with pytest.raises(MaxwellError, match="has failed the last step"):
        batch.retry()


def test_each_attempt_has_its_directory_and_its_log(daemon, tmp_path, isolation):  # noqa: F811
    (tmp_path / "tasks.txt").write_text("b\n")
    name, script = f"kept{''.join(isolation)}", 'echo "$0" $(ls); touch dirt'
    flags = ("--name", name, "--tasks=tasks.txt", "--escalate=m=a,b", "--workdir=r/{m}/{attempt}")
    command = (
        "--wait",
        f"--judge={SOLVES} -a {{m}}{{attempt}} = b2",
        "--",
        "sh",
        "-c",
        script,
        "{m}{attempt}",
    )
    done = on(daemon, "submit", *isolation, *flags, *command, cwd=tmp_path)
    assert done.code == 0, done.err
    assert "is not a column" not in done.err
    assert sorted(tmp_path.rglob("dirt")) == [tmp_path / "r/a/1/dirt", tmp_path / "r/b/2/dirt"]
    logs = [on(daemon, "logs", f"{name}-1", flag).out for flag in ("-p", "--attempt=2")]
    assert logs == [b"a1\n", b"b2\n"]


def test_retry_keeps_the_log_and_starts_in_a_clean_directory(node, tmp_path):
    command = ["sh", "-c", 'echo "$0" $(ls); touch dirt; test "$0" = 2', "{attempt}"]
    batch = node.submit(command, name="again", tasks=["a"], cwd=tmp_path / "{attempt}", env={})
    batch.wait()
    assert batch.retry().wait().exit_code == 0
    assert histories(node.process("again")) == ["0u 0s"]
    selections = ({"previous": True}, {"attempt": 1}, {"attempt": 2}, {})
    assert [output(node, "again-1", **one) for one in selections] == ["1\n", "1\n", "2\n", "2\n"]
    with pytest.raises(MaxwellError, match="has no attempt 3"):
        output(node, "again-1", attempt=3)


@pytest.mark.parametrize("carry", [False, True], ids=["pinned", "carried"])
def test_exit_code_ends_an_attempt_under_restart_always(node, tmp_path, carry):
    terms = {"tasks": ["b", "x"], "escalate": "m=a,b", "cwd": tmp_path, "carry": carry}
    batch = node.submit(["sh", "-c", SOLVES], restart="always", **terms)
    batch.wait()
    assert histories(batch) == ["0u 1s", "0u 1u"]


def test_column_named_attempt_wins(node):
    command = ["sh", "-c", 'echo "$0 $MAXWELL_TASK_ATTEMPT"', "{attempt}"]
    node.submit(command, name="column", tasks=[{"attempt": "mine"}]).wait()
    assert output(node, "column-1") == "mine mine\n"


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM])
def test_node_that_stops_repeats_no_solved_task_and_skips_no_step(daemon, tmp_path, number):
    hang = 'if [ "$MAXWELL_INDEX$MAXWELL_TASK_M" = 3b ] && mkdir hung; then exec sleep 600; fi'
    process = {"command": ["sh", "-c", f"{JOURNAL}; {hang}; {SOLVES}"], "folder": str(tmp_path)}
    process |= {"name": f"stop{number:d}", "escalate": "m=a,b,c", "parallel": 1}
    with connect_sync(daemon.state) as node:
        node.send(Submission(process=process, tasks=TaskList(["task"], [[v] for v in "abcc"])))
    await_true("the second step", (tmp_path / "hung").exists)
    daemon.restart(number)
    with connect_sync(daemon.state) as node:
        batch = node.process(process["name"])
        assert batch.wait().exit_code == 0
        assert histories(batch) == ["0s", "0u 1s", "0u 1i 1u 2s", "0u 1u 2s"]
    journal = " ".join(sorted((tmp_path / "journal").read_text().split()))
    assert journal == "1a 2a 2b 3a 3b 3b 3c 4a 4b 4c"


def test_retry_continues_where_the_total_ran_out(node, provider):
    env = provider.environ("openai")
    terms = {"tasks": ["a", "b", "b"], "escalate": "m=a,b", "parallel": 1, "env": env}
    batch = node.submit(caller({}), total_spend_max="0.049USD", **terms)
    assert batch.wait().cause == "spend_max"
    assert sorted(t.result.outcome for t in batch.tasks()) == ["cancelled", *["succeeded"] * 2]
    with pytest.raises(MaxwellError, match=r"next attempt costs about 0\.01"):
        batch.retry(env=env)
    batch = batch.retry(env=env, total_spend_max="1USD")
    assert [step.cost_microusd for step in batch.wait().batch.steps] == [30_000, 20_000]
    assert histories(batch) == ["0s", "0u 1s", "0u 1s"]
    assert len(list(batch.calls())) == len(provider.invoice.lines) == 5


@pytest.mark.parametrize(
    ("calls", "terms", "history"),
    [
        ([{}, {"status": 404}], {}, "0i"),
        ([{"status": 401}], {}, "0i"),
        ([{}, {"status": 404}], {"judge": shlex.join(caller({}))}, "0i"),
        ([{}], {"judge": shlex.join(caller({"status": 404}))}, "0i"),
        ([{"status": 404}, {}], {"judge": shlex.join(caller({}))}, "0u 1u"),
        ([{"status": 404}, {}], {}, "0u 1u"),
        ([{"status": 400}], {}, "0i"),
        ([{"status": 413}], {}, "0u 1u"),
        ([{}, {}, {}], {"spend_max": "0.015USD"}, "0u 1u"),
        ([{}, {}, {}], {"total_spend_max": "0.015USD"}, "0i"),
    ],
)
def test_interruption_is_not_a_wrong_answer(node, provider, calls, terms, history):
    env = provider.environ("openai")
    terms = {"tasks": ["x"], "escalate": "m=a,b", "total_spend_max": "1USD", "env": env} | terms
    batch = node.submit(caller(*calls), **terms)
    batch.wait()
    assert histories(batch) == [history]
    if history == "0i":
        is_judge_to_blame = calls == [{}]
        batch = batch.retry(env=env, total_spend_max="1USD")
        batch.wait()
        if is_judge_to_blame:
            (task,) = batch.tasks()
            assert (histories(batch), task.result.calls) == (["0i"], 3)  # Only the judge ran again.
        else:
            assert histories(batch)[0].startswith("0i 0")


@pytest.mark.parametrize(
    ("terms", "message"),
    [
        ({"escalate": "m=a,b"}, "requires"),
        ({"escalate": "m=a,b", "count": 2}, "requires tasks"),
        ({"escalate": "m=a,,b", "tasks": ["a"]}, "expected NAME=VALUE"),
        ({"escalate": ["a"], "tasks": ["a"]}, "expected NAME=VALUE"),
        ({"escalate": "Task=a", "tasks": ["a"]}, "also a column"),
        ({"escalate": "m=a,..", "tasks": ["a"], "cwd": "{m}"}, "not inside the working directory"),
    ],
)
def test_invalid_escalation_is_refused(node, terms, message):
    with pytest.raises(MaxwellError, match=message):
        node.submit(["true"], **terms)


@pytest.mark.parametrize(
    ("command", "terms", "history"),
    [(["sleep", "600"], {"deadline": "100ms"}, "0u 1u"), (["true"], {"judge": "exit 127"}, "0i")],
)
def test_own_timeout_escalates_and_a_broken_judge_does_not(node, tmp_path, command, terms, history):
    batch = node.submit(command, tasks=["x"], escalate="m=a,b", cwd=tmp_path, **terms)
    batch.wait()
    assert histories(batch) == [history]
