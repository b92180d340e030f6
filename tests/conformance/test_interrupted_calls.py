"""The reply to an interrupted model call is read to its end, so the bill equals the invoice."""

import signal
import subprocess

import pytest

from maxwell.views.status_text import AWAITING_REPLIES
from support.conformance.deployment import spawn
from support.conformance.job import Job, toml_table
from support.conformance.marks import only
from support.conformance.modes import DAEMON_MODES
from support.conformance.steps import chat, prompt
from support.program import HANG_S, await_true, report_of

JOB = Job([chat(prompt(output_tokens=10, hold=True))] * 2, spend_max="1USD")


@pytest.fixture(autouse=True)
def _hold_later_calls(provider):
    yield
    provider.release.clear()


@only("command", "fleet")
@pytest.mark.parametrize("skips", [False, True], ids=["waits", "skips"])
def test_ctrl_c_waits_for_the_reply_unless_repeated(mode, mode_name, skips):
    run = mode.prepare(JOB)
    out, arguments = run.directory / "out", [*JOB.flags(), *run.target]
    if mode_name == "fleet":
        process = {"name": run.name, "command": JOB.command(run.directory), **JOB.options()}
        (run.directory / "fleet.toml").write_text(toml_table("[[process]]", process))
        arguments = ["fleet.toml", "--cells", "1"]
    options = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    with spawn(
        "run", "--out", out, *arguments, cwd=run.directory, environ=run.environ, **options
    ) as maxwell:
        try:
            await_true("the provider has the call", lambda: run.invoice.lines)
            maxwell.send_signal(signal.SIGINT)
            assert any("skips the wait and bills the worst case" in one for one in maxwell.stdout)
            if skips:
                maxwell.send_signal(signal.SIGINT)
            else:
                mode.provider.release.set()
            summary = maxwell.communicate(timeout=HANG_S)[0]
        finally:
            maxwell.kill()
    (bill,) = report_of(out)["processes"][0]["models"]
    assert len(run.invoice.lines) == 1
    assert (int(bill["cost_microusd"]) == run.invoice.total_microusd) is not skips
    assert ("USD confirmed, " in summary) is skips


@only(*DAEMON_MODES)
def test_killed_job_says_that_it_awaits_the_reply(mode):
    run = mode.start(JOB)
    await_true("the provider has the call", lambda: run.invoice.lines)
    assert f"`maxwell wait {run.name} --node " in mode.home.cli("kill", run.name).err
    await_true("ps explains the wait", lambda: AWAITING_REPLIES in mode.home.cli("ps").err)
    assert AWAITING_REPLIES in mode.why(run)
    mode.provider.release.set()
    result = mode.wait(run)
    assert (result.record["outcome"], len(run.invoice.lines)) == ("killed", 1)
    assert result.billed("cost_microusd") == run.invoice.total_microusd


@only("node")
@pytest.mark.parametrize("skips", [False, True], ids=["waits", "skips"])
def test_node_that_shuts_down_waits_for_the_reply(private_mode, skips):
    mode = private_mode()
    run = mode.start(JOB)
    await_true("the provider has the call", lambda: run.invoice.lines)
    mode.home.process.send_signal(signal.SIGINT)
    log = mode.home.state.with_suffix(".log")
    await_true("the node waits", lambda: "bills the worst case" in log.read_text())
    if not skips:
        mode.provider.release.set()
    mode.home.restart(signal.SIGINT if skips else 0)
    result = mode.wait(run)
    assert result.record["cause"] == "node_shutdown"
    assert (result.billed("cost_microusd") == run.invoice.total_microusd) is not skips
