"""A command or judge that fails after a pause runs again, because its own timers kept running."""

import signal
import time

import pytest

import maxwell
from support.conformance.deployment import deploy
from support.program import await_true

PAUSE_S = 2.5
FAILS_AFTER_PAUSE = "[ -e go ] && exit; touch waiting; until [ -e go ]; do sleep 0.1; done; exit 1"


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    with deploy("node", tmp_path_factory.mktemp("node")) as deployment:
        yield deployment.home


@pytest.mark.parametrize("victim", ["command", "judge"])
@pytest.mark.parametrize("pause", ["maxwell pause", "SIGSTOP"])
def test_failure_after_a_pause_is_no_verdict(home, tmp_path, victim, pause):
    scripts = {"command": "true", "judge": "exit $MAXWELL_EXIT_CODE", victim: FAILS_AFTER_PAUSE}
    with maxwell.connect_sync(home.state) as node:
        command = ["sh", "-c", scripts["command"]]
        batch = node.submit(command, tasks=["a"], judge=scripts["judge"], cwd=tmp_path)
        await_true("it waits", (tmp_path / "waiting").exists)
        job = f"{batch.name}-1"
        if pause == "SIGSTOP":
            await_true("its clock runs", lambda: node.process(job).info().state == "blocked")
            home.process.send_signal(signal.SIGSTOP)
        else:
            home.request("pause", job)
        time.sleep(PAUSE_S)
        (tmp_path / "go").touch()
        if pause == "SIGSTOP":
            home.process.send_signal(signal.SIGCONT)
        else:
            home.request("resume", job)
        batch.wait()
        (result,) = (task.result for task in batch.tasks())
    verdicts = [attempt.verdict for attempt in result.history]
    assert verdicts == (["interrupted", "solved"] if victim == "command" else ["solved"])
    assert not result.extra_tries
