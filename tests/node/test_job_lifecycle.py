"""Tests bidding, restart policies, stdin and termination with real jobs on a real daemon."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

import maxwell
from maxwell.client.sync import SyncNode
from maxwell.errors import ConfigError, NodeError
from maxwell.records.api.models import Process
from maxwell.records.api.state_dir import read_connection_info
from support.guests import REPOSITORY
from support.program import await_true, cells_of, children_of, read_cmdline

pytestmark = [pytest.mark.slow, pytest.mark.native]


@pytest.fixture(scope="module", params=["", "process-group"])
def node(request: pytest.FixtureRequest) -> Iterator[SyncNode]:
    """A node with the best available meter, and one with the process-group fallback."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("MAXWELL_METER", request.param)
        with maxwell.local_node(cells=1, power="30 W") as node:
            yield node


def attempts(node: SyncNode, what: str) -> list[Process]:
    return [p for p in node.processes(ended=True) if p.what == what]


def test_command_uses_cwd_and_reports_exit_code(node: SyncNode, tmp_path: Path) -> None:
    done = node.submit(["sh", "-c", "pwd; exit 7"], cwd=str(tmp_path), funds="5 J")
    assert list(done.logs()) == [str(tmp_path)]
    assert (done.wait().outcome, done.returncode) == ("finished", 7)


def test_spinning_command_and_module_both_go_bankrupt(node: SyncNode) -> None:
    spinner = node.submit(["sh", "-c", "(while :; do :; done) & wait"], funds="0.5 J")
    module = node.submit("samples:spin.wasm", funds="0.5 J")
    endings = [spinner.wait(), module.wait()]
    assert [ending.outcome for ending in endings] == ["bankrupt", "bankrupt"]
    for ending in endings:
        # Rent and the price's premium are paid from the same purse.
        assert 250_000 < ending.energy_uj <= 600_000, ending


@pytest.mark.tier("test")
def test_higher_bid_gets_more_cpu_within_one_account(node: SyncNode) -> None:
    pair = [node.submit("samples:spin.wasm", funds="20 J", bid=bid) for bid in (8.0, 2.0)]

    def burned() -> list[int]:
        return [process.info().energy_uj for process in pair]

    await_true("a process has used energy", lambda: max(burned()) > 500_000)
    high, low = burned()
    assert high > 4 * low
    for process in pair:
        process.kill()


def test_restart_always_continues_until_killed(node: SyncNode) -> None:
    what = "sh -c exit 3"
    again = node.submit(["sh", "-c", "exit 3"], name="again", restart="always", funds="1 J")
    await_true("three attempts", lambda: len(attempts(node, what)) >= 3)
    again.kill()
    restarts = [attempt.restarts for attempt in attempts(node, what)]
    assert restarts == sorted(set(restarts))
    assert not [p for p in node.processes() if p.name == "again"]
    count = len(restarts)
    # Wait long enough that another restart would have happened.
    node.submit(["sleep", "0.5"], funds="1 J").wait()
    assert len(attempts(node, what)) == count


def test_cell_crash_honours_restart_policy(node: SyncNode) -> None:
    node.submit("samples:spin.wasm", name="kept", restart="lost", funds="20 J")
    node.submit("samples:spin.wasm", name="let-go", funds="20 J")

    def run() -> bool:
        return {p.state for p in node.processes()} <= {"ready", "running"}

    await_true("both run", run)
    os.kill(cells_of(engine_of(node))[0], signal.SIGKILL)

    def is_back() -> bool:
        return [(p.name, p.restarts) for p in node.processes()] == [("kept", 1)]

    await_true("a process restarts", is_back)
    gone = node.process("let-go").wait()
    assert (gone.outcome, gone.balance_credits) == ("lost", 0)  # Refunded to the account.
    assert "(cell 0) failed" in Path(node.info().state, "up.log").read_text()
    node.process("kept").kill()


def descendants(pid: int) -> list[int]:
    return [one for child in children_of(pid) for one in (child, *descendants(child))]


def engine_of(node: SyncNode) -> int:
    card = read_connection_info(Path(node.info().state))
    assert card is not None
    return card.pid


@pytest.mark.parametrize("is_module", [True, False])
def test_stdin_reaches_the_process(node: SyncNode, *, is_module: bool) -> None:
    given = b"".join(b"line %d\n" % n for n in range(30_000))
    target = str(REPOSITORY / "build/guests/streamer.wasm") if is_module else ["cat"]
    reader = node.submit(target, args=["cat"] if is_module else [], stdin=subprocess.PIPE)
    assert reader.communicate(given) == (given, b"")
    assert reader.wait().outcome == "finished"


def test_input_that_arrives_during_the_judge_finds_an_exited_command(
    node: SyncNode, tmp_path: Path
) -> None:
    judge = f"touch {tmp_path}/judging; sleep 600"
    job = node.submit(["true"], stdin=subprocess.PIPE, judge=judge)
    await_true("the judge", (tmp_path / "judging").exists)
    with pytest.raises(NodeError, match="has exited"):
        job.write(b"late")
    job.kill()


FLEET = """
[[account]]
name = "laboratory"
funds = "3 J"

[[sponsor]]
name = "theory"

[[reward]]
sponsor = "theory"
name = "primes"
resolver = "prime"
from = 2_000_000_000_000
to = 2_000_000_000_300
pays = "PAYS"
results = 4

[[process]]
name = "scientist"
account = "laboratory"
module = "samples:scientist.wasm"
args = ["2000000000000", "2000000000300"]
funds = "3 J"
rewards = ["primes"]
"""


@pytest.mark.parametrize("pays", ["20 mJ", "2x"])
def test_fleet_shares_accounts_but_has_own_sponsors(
    node: SyncNode, tmp_path: Path, pays: str
) -> None:
    file = tmp_path / "fleet.toml"
    file.write_text(FLEET.replace("PAYS", pays))
    other = tmp_path / "other.toml"
    other.write_text(file.read_text().replace('"scientist"', '"colleague"'))
    for _ in range(2):
        # Concurrent submissions have separate sponsors, so both are paid for the same primes.
        pair = node.submit_fleet(file) + node.submit_fleet(other)
        endings = [process.wait() for process in pair]
        assert [(ending.outcome, ending.results) for ending in endings] == [("finished", 4)] * 2
        assert all(ending.account == "laboratory" for ending in endings)
        for ending in endings:
            assert ending.earned_credits > 0
    names = [account.name for account in node.accounts()]
    assert names == ["default", "laboratory"]


def test_missing_fleet_resolver_is_rejected(node: SyncNode, tmp_path: Path) -> None:
    file = tmp_path / "fleet.toml"
    text = FLEET.replace("PAYS", "20 mJ").replace('"prime"', '"python:judge:judge"')
    file.write_text(text.replace("from = 2_000_000_000_000\nto = 2_000_000_000_300\n", ""))
    with pytest.raises(ConfigError, match="reward 'primes': failed to import 'judge'"):
        node.submit_fleet(file)


def test_generated_name_respects_the_length_limit(node: SyncNode, tmp_path: Path) -> None:
    program = tmp_path / ("a" * 64)
    program.write_text("#!/bin/sh\n")
    program.chmod(0o755)
    names = [node.submit([str(program)], funds="1 J").wait().name for _ in range(2)]
    assert names == ["a" * 64, "a" * 62 + "-2"]


def test_unnamed_processes_get_unique_names(node: SyncNode) -> None:
    done = []
    for number in range(3):
        process = node.submit("samples:hello.wasm", args=[str(number)], funds="10 mJ")
        process.wait()
        done.append(process)
    assert [list(process.logs()) for process in done] == [[f"hello, {n}"] for n in range(3)]


def test_short_command_is_charged(node: SyncNode) -> None:
    loop = "i=0; while [ $i -lt 20000 ]; do i=$((i+1)); done"
    ending = node.submit(["sh", "-c", loop], funds="20 J").wait()
    assert (ending.outcome, ending.energy_uj > 10_000) == ("finished", True)


def test_stopped_supervisor_does_not_block_daemon(node: SyncNode) -> None:
    process = node.submit(["sleep", "60"], funds="5 J")
    await_true("the process starts", lambda: process.info().state in ("blocked", "running"))
    supervisors = [
        pid for pid in descendants(engine_of(node)) if b"fork-server" in read_cmdline(pid)
    ]
    assert supervisors
    for supervisor in supervisors:
        os.kill(supervisor, signal.SIGSTOP)
    try:
        process.kill()
        assert node.submit("samples:hello.wasm", funds="10 mJ").wait().outcome == "finished"
    finally:
        for supervisor in supervisors:
            os.kill(supervisor, signal.SIGCONT)


def test_why_explains_bid_below_reserve(node: SyncNode) -> None:
    process = node.submit("samples:spin.wasm", funds="5 J", bid=0.5)
    await_true("the process is waiting", lambda: process.info().state == "broke")
    assert f"maxwell bid {process.name} 1" in process.why()
    process.bid(2.0)
    await_true("the process is running", lambda: process.info().energy_uj > 0)
    process.kill()


def test_attached_client_receives_all_output(node: SyncNode) -> None:
    size = 20_000_000
    writer = node.submit(["head", "-c", str(size), "/dev/zero"], stdin=subprocess.PIPE)
    assert len(writer.communicate()[0]) == size


def test_killed_command_gets_grace_period(node: SyncNode) -> None:
    script = "trap 'echo saved; exit 3' TERM; echo works; while :; do sleep 0.01; done"
    process = node.submit(["sh", "-c", script], funds="20 J")
    lines = process.logs()
    assert next(lines) == "works"
    process.kill("enough")
    assert list(lines)[-1] == "saved"
    ending = process.wait()
    assert (ending.outcome, ending.reason, ending.exit_code) == ("killed", "enough", None)


def test_second_kill_skips_grace_period(node: SyncNode) -> None:
    script = "trap '' TERM; echo works; while :; do sleep 0.01; done"
    process = node.submit(["sh", "-c", script], funds="20 J")
    assert next(process.logs()) == "works"
    process.kill()
    process.kill()
    assert process.wait().outcome == "killed"
