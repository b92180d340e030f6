"""The gateway of a killed node reads its last replies, and the next boot bills their usage."""

import json
import os
import signal
from pathlib import Path

import pytest

from maxwell.gateway.shared.usage_files import reading_workers, usage_files
from maxwell.records.api.state_dir import LATE_USAGE_DIR
from support.conformance.job import Job
from support.conformance.marks import only
from support.conformance.modes import DAEMON_MODES
from support.conformance.steps import PAUSE, chat, prompt
from support.program import await_true, is_running

TCP_ESTABLISHED = "01"


def crash_during_call(mode, *, stream=False, **options):
    """Returns the run and the surviving worker, once the node is back and the reply still held."""
    held = chat(prompt(output_tokens=10, hold=True), stream=stream)
    run = mode.start(Job([held, PAUSE], spend_max="1USD", **options))
    await_true("the provider has the call", lambda: run.invoice.lines)
    mode.worker.restart(signal.SIGKILL)
    (worker,) = reading_workers(mode.worker.state / LATE_USAGE_DIR)
    return run, worker


def await_end_of_corrections(mode):
    await_true("the usage is billed", lambda: not usage_files(mode.worker.state / LATE_USAGE_DIR))


def listed(mode, *command):
    return json.loads(mode.home.request(*command, "--json"))


def spent_today(mode):
    return sum(account["spent_today_microusd"] for account in listed(mode, "account", "ls"))


@pytest.mark.tier("ci", cases=["streamed-node"])
@only(*DAEMON_MODES)
@pytest.mark.parametrize("stream", [False, True], ids=["whole", "streamed"])
def test_reply_after_the_next_boot_corrects_the_bill(private_mode, stream):
    mode = private_mode()
    run, worker = crash_during_call(mode, stream=stream)
    assert mode.wait(run).billed("unconfirmed_microusd") > 0

    mode.provider.release.set()
    await_end_of_corrections(mode)
    await_true("the job is corrected", lambda: not mode.wait(run).billed("unconfirmed_microusd"))
    result, invoice = mode.wait(run), run.invoice.total_microusd
    assert (result.billed("cost_microusd"), result.billed("unconfirmed_uj")) == (invoice, 0)
    await_true("the account is corrected", lambda: spent_today(mode) == invoice)
    await_true("the worker has exited", lambda: not is_running(worker))
    mode.worker.restart(signal.SIGKILL)
    assert mode.wait(run).billed("cost_microusd") == invoice
    mode.audit(run)


@only("node")
def test_views_mark_a_reservation_whose_worker_has_died_too(private_mode):
    mode = private_mode()
    token = mode.home.request("grant", "new", "90MJ", "--spend-max", "2USD").strip()
    run, worker = crash_during_call(mode, environ={"MAXWELL_GRANT": token})
    os.kill(worker, signal.SIGKILL)
    await_end_of_corrections(mode)

    result = mode.wait(run)
    assumed = result.billed("unconfirmed_microusd"), result.billed("unconfirmed_uj")
    assert min(assumed) > 0
    (grant,) = listed(mode, "grant", "ls")
    assert (grant["unconfirmed_microusd"], grant["unconfirmed_uj"]) == assumed
    (account,) = listed(mode, "account", "ls")
    assert (account["unconfirmed_today_microusd"], account["unconfirmed_today_credits"]) == assumed
    (day,) = listed(mode, "report")
    assert (day["unconfirmed_microusd"], day["unconfirmed_credits"]) == assumed
    views = [("grant", "ls"), ("grant", "show", token), ("account", "ls"), ("report",)]
    for view in (*views, ("ps", "-a"), ("calls", run.name), ("why", run.name)):
        assert "unconfirmed" in mode.home.request(*view), view
    assert "J is unconfirmed" in " ".join(mode.home.cli("wait", run.name).err.split())
    assert "J unconfirmed" in mode.why(run)
    mode.audit(run)


@only("node")
def test_surviving_worker_neither_listens_nor_holds_the_state(private_mode):
    mode = private_mode()
    _, worker = crash_during_call(mode)
    held = {str(link.readlink()) for link in Path(f"/proc/{worker}/fd").iterdir()}
    (file,) = usage_files(mode.home.state / LATE_USAGE_DIR)
    assert {path for path in held if path.startswith(str(mode.home.state))} == {str(file)}
    sockets = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:]]
    states = [fields[3] for fields in sockets if f"socket:[{fields[9]}]" in held]
    assert states == [TCP_ESTABLISHED]  # The connection to the provider.
    mode.provider.release.set()
    await_end_of_corrections(mode)
