"""Tests bidding, restart policies, stdin and termination with real jobs on a real daemon."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

import maxwell
from maxwell.errors import ConfigError
from maxwell.serve.api import Process
from maxwell.serve.client import SyncNode
from maxwell.serve.state import read_card
from support.guests import REPOSITORY
from support.program import await_true, children_of, words_of

pytestmark = pytest.mark.native


@pytest.fixture(scope="module", params=["", "process-group"])
def node(request: pytest.FixtureRequest) -> Iterator[SyncNode]:
    """A node with the best available meter, and one with the process-group fallback."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("MAXWELL_METER", request.param)
        with maxwell.local_node(cells=1, power="30 W") as node:
            yield node


def lives(node: SyncNode, what: str) -> list[Process]:
    return [p for p in node.processes(ended=True) if p.what == what]


def test_a_command_passes_its_folder_and_its_exit_code(node: SyncNode, tmp_path: Path) -> None:
    done = node.submit(["sh", "-c", "pwd; exit 7"], cwd=str(tmp_path), funds="5 J")
    assert list(done.logs()) == [str(tmp_path)]
    assert (done.wait().outcome, done.returncode) == ("finished", 7)


def test_a_command_and_a_module_share_a_core_and_the_spinner_dies(node: SyncNode) -> None:
    spinner = node.submit(["sh", "-c", "(while :; do :; done) & wait"], funds="0.5 J")
    module = node.submit("samples:spin.wasm", funds="0.5 J")
    endings = [spinner.wait(), module.wait()]
    assert [ending.outcome for ending in endings] == ["bankrupt", "bankrupt"]
    for ending in endings:
        # Rent and the price's premium are paid from the same purse.
        assert 250_000 < ending.energy_uj <= 600_000, ending


def test_who_bids_more_gets_more_though_one_account_pays(node: SyncNode) -> None:
    pair = [node.submit("samples:spin.wasm", funds="20 J", bid=bid) for bid in (8.0, 2.0)]

    def burned() -> list[int]:
        return [process.info().energy_uj for process in pair]

    await_true("one of them has worked", lambda: max(burned()) > 500_000)
    high, low = burned()
    assert high > 4 * low
    for process in pair:
        process.kill()


def test_who_is_always_started_again_is_until_somebody_ends_it(node: SyncNode) -> None:
    what = "sh -c exit 3"
    again = node.submit(["sh", "-c", "exit 3"], name="again", restart="always", funds="1 J")
    await_true("three lives", lambda: len(lives(node, what)) >= 3)
    again.kill()
    restarts = [life.restarts for life in lives(node, what)]
    assert restarts == sorted(set(restarts))
    assert not [p for p in node.processes() if p.name == "again"]
    count = len(restarts)
    # Wait long enough that another restart would have happened.
    node.submit(["sleep", "0.5"], funds="1 J").wait()
    assert len(lives(node, what)) == count


def test_who_is_lost_with_its_cell_is_started_again_if_it_is_to_be(node: SyncNode) -> None:
    node.submit("samples:spin.wasm", name="kept", restart="lost", funds="20 J")
    node.submit("samples:spin.wasm", name="let-go", funds="20 J")

    def run() -> bool:
        return {p.state for p in node.processes()} <= {"ready", "running"}

    await_true("both run", run)
    os.kill(cell_of(node), signal.SIGKILL)

    def is_back() -> bool:
        return [(p.name, p.restarts) for p in node.processes()] == [("kept", 1)]

    await_true("one of them is back", is_back)
    gone = node.process("let-go").wait()
    assert (gone.outcome, gone.balance_credits) == ("lost", 0)  # Refunded to the account.
    assert "cell 0 ended" in Path(node.info().state, "up.log").read_text()
    node.process("kept").kill()


def descendants(pid: int) -> list[int]:
    return [one for child in children_of(pid) for one in (child, *descendants(child))]


def engine_of(node: SyncNode) -> int:
    card = read_card(Path(node.info().state))
    assert card is not None
    return card.pid


def cell_of(node: SyncNode) -> int:
    """Returns the PID of the node's only cell."""
    (cell,) = [p for p in descendants(engine_of(node)) if b"maxwell.node.cell" in words_of(p)]
    return cell


@pytest.mark.parametrize("is_module", [True, False])
def test_input_reaches_whom_it_is_for(node: SyncNode, *, is_module: bool) -> None:
    given = b"".join(b"line %d\n" % n for n in range(30_000))
    target = str(REPOSITORY / "build/guests/streamer.wasm") if is_module else ["cat"]
    reader = node.submit(target, args=["cat"] if is_module else [], stdin=subprocess.PIPE)
    assert reader.communicate(given) == (given, b"")
    assert reader.wait().outcome == "finished"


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
def test_a_fleet_brings_its_accounts_and_sponsors_and_they_outlive_nobody(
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


def test_a_fleet_with_what_a_node_does_not_take_is_refused_by_name(
    node: SyncNode, tmp_path: Path
) -> None:
    file = tmp_path / "fleet.toml"
    text = FLEET.replace("PAYS", "20 mJ").replace('"prime"', '"python:judge:judge"')
    file.write_text(text.replace("from = 2_000_000_000_000\nto = 2_000_000_000_300\n", ""))
    with pytest.raises(ConfigError, match=r'takes no \[reward\] resolver = "python:judge:judge"'):
        node.submit_fleet(file)


def test_each_process_without_a_name_is_remembered_by_its_own(node: SyncNode) -> None:
    done = []
    for number in range(3):
        process = node.submit("samples:hello.wasm", args=[str(number)], funds="10 mJ")
        process.wait()
        done.append(process)
    assert [list(process.logs()) for process in done] == [[f"hello, {n}"] for n in range(3)]


def test_a_short_command_pays_for_what_it_used(node: SyncNode) -> None:
    loop = "i=0; while [ $i -lt 20000 ]; do i=$((i+1)); done"
    ending = node.submit(["sh", "-c", loop], funds="20 J").wait()
    assert (ending.outcome, ending.energy_uj > 10_000) == ("finished", True)


def test_a_keeper_that_stands_still_holds_nobody_up(node: SyncNode) -> None:
    process = node.submit(["sleep", "60"], funds="5 J")
    await_true("it runs", lambda: process.info().state in ("blocked", "running"))
    keepers = [pid for pid in descendants(engine_of(node)) if b"keeper" in words_of(pid)]
    assert keepers
    for keeper in keepers:
        os.kill(keeper, signal.SIGSTOP)
    try:
        process.kill()
        assert node.submit("samples:hello.wasm", funds="10 mJ").wait().outcome == "finished"
    finally:
        for keeper in keepers:
            os.kill(keeper, signal.SIGCONT)


def test_who_bids_too_little_is_told_why_it_stands_still(node: SyncNode) -> None:
    process = node.submit("samples:spin.wasm", funds="5 J", bid=0.5)
    await_true("it waits", lambda: process.info().state == "broke")
    assert f"maxwell bid {process.name} 1" in process.why()
    process.bid(2.0)
    await_true("it works", lambda: process.info().energy_uj > 0)
    process.kill()


def test_a_client_with_the_input_has_all_of_the_output(node: SyncNode) -> None:
    size = 20_000_000
    writer = node.submit(["head", "-c", str(size), "/dev/zero"], stdin=subprocess.PIPE)
    assert len(writer.communicate()[0]) == size


def test_a_command_that_is_killed_saves_what_it_has(node: SyncNode) -> None:
    script = "trap 'echo saved; exit 3' TERM; echo works; while :; do sleep 0.01; done"
    process = node.submit(["sh", "-c", script], funds="20 J")
    lines = process.logs()
    assert next(lines) == "works"
    process.kill("enough")
    assert list(lines)[-1] == "saved"
    ending = process.wait()
    assert (ending.outcome, ending.reason, ending.exit_code) == ("killed", "enough", None)


def test_who_is_killed_twice_has_no_time_left(node: SyncNode) -> None:
    script = "trap '' TERM; echo works; while :; do sleep 0.01; done"
    process = node.submit(["sh", "-c", script], funds="20 J")
    assert next(process.logs()) == "works"
    process.kill()
    process.kill()
    assert process.wait().outcome == "killed"
