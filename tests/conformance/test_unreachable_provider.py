"""A provider that a real node cannot use costs a judged task no step and no score."""

import json
import socket
import sys
from contextlib import ExitStack

import pytest

from maxwell import connect_sync
from maxwell.cluster.transport.local_nats_server import LocalServer
from support.conformance.deployment import AMPLE_SUPPLY, Daemon, cli
from support.conformance.steps import one_cent_call
from support.program import await_true
from support.provider import serving

AGENT = """
import contextlib, os, urllib.request

with contextlib.suppress(OSError):
    urllib.request.urlopen(urllib.request.Request(
        os.environ["OPENAI_BASE_URL"] + "/chat/completions", os.environ["CALL"].encode(),
        dict(Authorization="Bearer " + os.environ["OPENAI_API_KEY"]),
    )).read()
    open("answer" + os.environ["MAXWELL_INDEX"], "w").close()
"""
IMPATIENT_AGENT = r"""
curl -s "${OPENAI_BASE_URL:?}/chat/completions" \
    -H "Authorization: Bearer $OPENAI_API_KEY" -d "$CALL" &
until test -e give-up; do sleep 0.1; done
kill $!
"""


@pytest.mark.timeout(300)
def test_judged_tasks_are_solved_on_the_node_that_reaches_the_provider(tmp_path):
    (work := tmp_path / "work").mkdir()
    with ExitStack() as stack:
        closed = stack.enter_context(socket.socket())
        closed.bind(("127.0.0.1", 0))
        working = stack.enter_context(serving()).environ("openai")
        broken = working | {"OPENAI_BASE_URL": f"http://127.0.0.1:{closed.getsockname()[1]}/v1"}
        options = (*AMPLE_SUPPLY, "--join", stack.enter_context(LocalServer(tmp_path / "nats")).url)
        a = Daemon(tmp_path / "a", *options, "--name", "a", environ=broken)
        b = Daemon(tmp_path / "b", *options, "--name", "b", environ=working)
        for daemon in (a, b):
            daemon.start()
            stack.callback(daemon.stop)
        for daemon in (a, b):
            daemon.await_ready()
            daemon.await_members("a", "b")
        node = stack.enter_context(connect_sync(a.state))
        batch = node.submit(
            [sys.executable, "-c", AGENT, "{m}"],
            tasks=["1", "2", "3"],
            cwd=work,
            env={"CALL": json.dumps(one_cent_call()[-1])},
            carry=True,
            restart="lost",
            escalate="m=cheap,dear",
            judge='test -e "answer$MAXWELL_INDEX"',
        )
        steps = batch.wait().batch.steps
        assert [(step.solved, step.unsolved) for step in steps] == [(3, 0), (0, 0)]
        assert [len(task.result.history) for task in batch.tasks()] == [1, 1, 1]
        assert "a cannot reach openai" in b.request("node", "ls")
        closed.listen()
        await_true("a recovers", lambda: not any(n.unreachable_providers for n in node.nodes()))


@pytest.mark.tier("ci")
def test_task_whose_client_hangs_up_during_an_outage_is_not_scored(tmp_path):
    (work := tmp_path / "work").mkdir()
    with serving() as provider, ExitStack() as stack:
        provider.traffic.fail("overload")
        daemon = Daemon(tmp_path / "a", *AMPLE_SUPPLY)
        daemon.start()
        stack.callback(daemon.stop)
        daemon.await_ready()
        (work / "agent.sh").write_text(IMPATIENT_AGENT)
        (work / "ids").write_text("1\n")
        environ = provider.environ("openai") | {"CALL": json.dumps(one_cent_call()[-1])}
        options = ("--node", daemon.state, "--name", "eval", "--tasks", "ids", "--judge", "false")
        cli("submit", *options, "--", "sh", "agent.sh", cwd=work, environ=environ)
        await_true("the call has been sent again", lambda: len(provider.requests) > 1)
        (work / "give-up").touch()
        node = stack.enter_context(connect_sync(daemon.state))

        def verdicts():
            results = (task.result for task in node.process("eval").tasks() if task.result)
            return [attempt.verdict for result in results for attempt in result.history]

        await_true("the attempt has ended", verdicts)
        assert verdicts()[0] == "interrupted"
