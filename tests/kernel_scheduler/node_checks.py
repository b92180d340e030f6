"""Checks of a real node with `--scheduler kernel`. They run only inside the emulated guest.

A busy core draws 1 W here, so a microsecond of `cpu.stat` costs one microjoule. The checks measure
progress in CPU time instead of wall time.
"""

from __future__ import annotations

import ctypes
import json
import os
import signal
import time
from collections.abc import Callable, Generator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from maxwell._native import Slots
from maxwell.audit.run import audit_folder
from maxwell.cli.doctor_checks import check_kernel_scheduler
from maxwell.energy import HostPaths
from maxwell.engine.kernel.capabilities import CAP_BPF, CAP_PERFMON, PR_CAP_AMBIENT
from maxwell.errors import NodeError
from maxwell.node.storage.shared_memory_counters import MeterFiles
from maxwell.runtimes.command.process_tree import parent_pid
from support.kernel_scheduler.guard import require_outer_guest
from support.kernel_scheduler.testbed import second_cpu_offline
from support.node.daemon_process import DaemonProcess
from support.program import await_true, cells_of, children_of, command_cell_of, maxwell

require_outer_guest()

SCHED_EXT = Path("/sys/kernel/sched_ext")
SPIN = "while :; do :; done"
IGNORE_TERM = "trap '' TERM; "
LOW_SHARE = 4**4 / (4**4 + 6**4)
"""The share of a bid of 4 against a bid of 6, at the default temperature of 1/4."""
SHARE_TOLERANCE = 0.06
"""About five standard deviations of a share that is measured over `SHARE_WINDOW_US`."""
SHARE_WINDOW_US = 4_000_000
POLL_S = 0.1


def wait_until(what: str, check: Any) -> None:
    """Polls rarely, because the test competes with the jobs for the CPU."""
    await_true(what, lambda: check() or time.sleep(POLL_S))


class Job:
    """A shell command with its own account, and its cgroup."""

    def __init__(self, node: Node, name: str, script: str, **terms: Any) -> None:
        marker = node.state.parent / f"{name}.cgroup"
        argv = ["sh", "-c", f"read -r line </proc/self/cgroup; echo $line >{marker}; {script}"]
        self.process = node.submit(argv, name, **terms)
        wait_until(f"{name} has started", lambda: marker.exists() and marker.read_text())
        self.cgroup = Path("/sys/fs/cgroup" + marker.read_text().strip().removeprefix("0::"))

    def used_us(self) -> int:
        return int((self.cgroup / "cpu.stat").read_text().split()[1])

    def is_frozen(self) -> bool:
        return (self.cgroup / "cgroup.freeze").read_text().strip() == "1"

    def pids(self) -> list[int]:
        return [int(pid) for pid in (self.cgroup / "cgroup.procs").read_text().split()]

    def await_progress(self, cpu_us: int = 200_000) -> None:
        target_us = self.used_us() + cpu_us
        wait_until("the job has run", lambda: self.used_us() >= target_us)

    def assert_stopped(self, witness: Job) -> None:
        """Checks that the job gets no CPU time while another job runs for a second."""
        wait_until("the job is frozen", self.is_frozen)
        witness.await_progress()
        before_us = self.used_us()
        witness.await_progress(1_000_000)
        assert self.used_us() == before_us

    def assert_billed_accurately(self) -> None:
        """Stops the job's processes, and compares its bill with `cpu.stat`."""
        for pid in self.pids():
            os.kill(pid, signal.SIGSTOP)
        wait_until(
            "the bill is within 2 % of cpu.stat",
            lambda: self.process.info().energy_uj >= 0.98 * self.used_us(),
        )
        time.sleep(3 * POLL_S)  # An overcharge could only grow.
        assert self.process.info().energy_uj == pytest.approx(self.used_us(), rel=0.02)


class Node(DaemonProcess):
    """A daemon with the kernel scheduler."""

    def __init__(self, directory: Path, cells: int = 1, tables: str = "") -> None:
        config = directory / "node.toml"
        config.write_text(f'[node]\ncore_power = "1 W"\n{tables}')
        options = (str(config), "--scheduler", "kernel", "--cells", str(cells))
        super().__init__(directory / "node", *options)

    def submit(self, target: Any, name: str, *, funds: str = "100 J", **terms: Any) -> Any:
        self.client.open_account(name, funds="150 J")
        return self.client.submit(target, name=name, account=name, funds=funds, **terms)

    def reset(self) -> None:
        """Kills all jobs and closes their accounts."""
        for process in self.client.processes():
            handle = self.client.process(process.name)
            for _ in range(2):  # The second request skips the grace period.
                if handle.info().outcome is None:
                    with suppress(NodeError):  # It has just exited.
                        handle.kill()
            handle.wait()
        for account in self.client.accounts():
            if account.name != "default":
                self.client.close_account(account.name)

    def events(self, name: str) -> list[dict[str, Any]]:
        paths = sorted(self.state.glob("records/*/events.jsonl"))
        events = [json.loads(line) for path in paths for line in path.read_text().splitlines()]
        return [event for event in events if event["event"] == name]

    def metrics(self) -> str:
        with self.client.opened("GET", "/metrics") as response:
            return response.read().decode()


def is_attached() -> bool:
    return (SCHED_EXT / "state").read_text().strip() != "disabled"


@contextmanager
def audited_node(directory: Path, cells: int = 1, tables: str = "") -> Generator[Node]:
    """Runs a node, then checks that it unloads the scheduler and leaves exact records."""
    with Node(directory, cells, tables) as node:
        assert is_attached()
        yield node
        node.reset()
    assert node.returncode == 0, node.log
    wait_until("the scheduler is unloaded", lambda: not is_attached())
    assert node.credits() == node.minted
    audit = audit_folder(node.state)
    assert audit.holds, audit.violation
    assert "uses the freezer" not in node.log
    assert "conflict with the ledger" not in node.log


def share_of_first(first: Any, second: Any) -> float:
    """Returns the first counter's share of the next `SHARE_WINDOW_US` of CPU time."""
    first_us, second_us = first(), second()
    wait_until(
        "the jobs have run", lambda: first() + second() > first_us + second_us + SHARE_WINDOW_US
    )
    first_us, second_us = first() - first_us, second() - second_us
    return first_us / (first_us + second_us)


def descendants(pid: int) -> set[int]:
    return {found for child in children_of(pid) for found in (child, *descendants(child))}


def bpf_descriptors(pid: int) -> set[str]:
    targets = {os.readlink(path) for path in Path(f"/proc/{pid}/fd").iterdir()}
    return {target.removeprefix("anon_inode:") for target in targets if "inode:bpf" in target}


def test_smoke_node_schedules_and_bills_a_command(tmp_path: Path) -> None:
    with audited_node(tmp_path) as node:
        job = Job(node, "job", SPIN, bid=2)
        job.await_progress(500_000)
        job.assert_billed_accurately()
        assert node.client.info().scheduler == "kernel"


@pytest.fixture(scope="class")
def shared_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with audited_node(tmp_path_factory.mktemp("shared")) as node:
        yield node


@pytest.fixture
def node(shared_node: Node) -> Iterator[Node]:
    yield shared_node
    shared_node.reset()
    assert shared_node.client.info().scheduler_ejection is None


class TestRunningNode:
    """These checks share a node, which stops before the later checks load their own scheduler."""

    def test_bids_decide_shares_and_can_change(self, node: Node) -> None:
        forking = Job(node, "forking", f"for n in 1 2 3; do ({SPIN}) & done; {SPIN}", bid=4)
        single = Job(node, "single", SPIN, bid=6)
        share = share_of_first(forking.used_us, single.used_us)
        assert share == pytest.approx(LOW_SHARE, abs=SHARE_TOLERANCE)
        assert not any(job.is_frozen() for job in (forking, single))
        forking.process.bid(9)
        wait_until("the bid applies", lambda: forking.process.info().bid_ppm == 9_000_000)
        share = share_of_first(single.used_us, forking.used_us)
        assert share == pytest.approx(LOW_SHARE, abs=SHARE_TOLERANCE)
        for job in (forking, single):
            job.assert_billed_accurately()
            info = job.process.info()
            assert info.paid_credits > 2 * info.energy_uj, "a contested CPU costs a premium"

    def test_wasm_guest_bids_against_a_command(self, node: Node) -> None:
        guest = node.submit("samples:spin.wasm", "guest", bid=6)
        command = Job(node, "command", SPIN, bid=4)
        wait_until("the guest runs", lambda: guest.info().energy_uj)
        share = share_of_first(command.used_us, lambda: guest.info().energy_uj)
        assert share == pytest.approx(LOW_SHARE, abs=2 * SHARE_TOLERANCE)
        assert node.submit("samples:hello.wasm", "hello", bid=6).wait().outcome == "finished"

    def test_short_commands_finish(self, node: Node) -> None:
        for number in range(3):
            ended = node.submit(["true"], f"short-{number}").wait()
            assert (ended.outcome, ended.exit_code) == ("finished", 0)
            assert ended.energy_uj > 0

    def test_bankrupt_job_stops_at_its_balance(self, node: Node) -> None:
        ended = node.submit(["sh", "-c", IGNORE_TERM + SPIN], "poor", funds="1 J", bid=1).wait()
        assert ended.outcome == "bankrupt"
        assert ended.paid_credits <= 1_000_000
        assert ended.energy_uj == pytest.approx(1_000_000, rel=0.05)

    def test_paused_job_resumes_after_a_top_up(self, node: Node) -> None:
        terms = {"funds": "1500 mJ", "pause_reserve": "1 J", "on_broke": "pause"}
        job = Job(node, "paused", SPIN, bid=1, **terms)
        wait_until("the job is paused", lambda: job.process.info().paused)
        witness = Job(node, "witness", SPIN, bid=1)
        paused_us = job.used_us()
        witness.await_progress(1_000_000)
        assert job.used_us() - paused_us < 2_000
        assert paused_us < 550_000
        job.process.fund("10 J")
        job.await_progress(500_000)
        job.assert_billed_accurately()

    def test_bid_below_the_floor_does_not_run(self, node: Node) -> None:
        job, witness = Job(node, "cheap", SPIN, bid=2), Job(node, "clock", SPIN, bid=1)
        job.process.bid(0.5)
        job.assert_stopped(witness)
        job.process.bid(2)
        job.await_progress()

    def test_cluster_job_stops_while_its_lease_is_expired(self, node: Node) -> None:
        job, witness = Job(node, "leased", SPIN, bid=2), Job(node, "local", SPIN, bid=2)
        job.await_progress()
        slots, pid = Slots.open(MeterFiles(node.state).path(1)), job.process.info().pid
        index = next(index for index in range(slots.capacity) if slots.read(index).pid == pid)
        slots.set_lease(1, 1)
        slots.set_epoch(index, 1)
        job.assert_stopped(witness)
        slots.set_lease(1, time.clock_gettime_ns(time.CLOCK_BOOTTIME) // 1_000_000 + 3_600_000)
        job.await_progress()
        slots.set_epoch(index, 0)

    def test_outbid_job_can_be_killed(self, node: Node) -> None:
        loser = Job(node, "loser", f"{IGNORE_TERM} ({SPIN}) & {SPIN}", bid=1)
        winner = Job(node, "winner", SPIN, bid=100)
        winner.await_progress()
        loser.process.kill()
        assert loser.process.wait().outcome == "killed"
        wait_until("its cgroup is removed", lambda: not loser.cgroup.exists())
        winner.await_progress()

    def test_only_the_daemon_holds_the_link(self, node: Node) -> None:
        job = Job(node, "idle", "exec sleep 600")
        cells = {*cells_of(node.pid), command_cell_of(node.pid)}
        assert "bpf_link" in bpf_descriptors(node.pid)
        assert all(bpf_descriptors(cell) == {"bpf-map"} for cell in cells)
        others = descendants(node.pid) - cells
        assert others >= set(job.pids())
        assert not any(map(bpf_descriptors, others))

    def test_second_node_is_rejected(self, node: Node, tmp_path: Path) -> None:
        result = maxwell("up", "--scheduler", "kernel", "--state", "node", cwd=tmp_path)
        assert (result.code, "[MX2206]" in result.err) == (1, True), result.err
        assert "[MX2206]" in check_kernel_scheduler(HostPaths()).detail
        assert 'maxwell_scheduler_info{scheduler="kernel"} 1' in node.metrics()


def test_doctor_reports_support() -> None:
    assert check_kernel_scheduler(HostPaths()).status == "ok"


def test_heat_stops_low_bids_and_throttles_automatic_ones(tmp_path: Path) -> None:
    sensor = tmp_path / "temperature"
    sensor.write_text("50000")
    with audited_node(tmp_path, tables=f'[heat]\nsensor = "{sensor}"\ntrip = 90\n') as node:
        low = Job(node, "low", SPIN, bid=1.1)
        low.await_progress()
        automatic = Job(node, "automatic", SPIN)
        sensor.write_text("88000")
        wait_until("the low bidder is priced out", lambda: low.process.info().state == "broke")
        wait_until("the automatic bidder has used its quota", automatic.is_frozen)
        automatic.await_progress()
        assert low.is_frozen()
        automatic.process.kill()
        sensor.write_text("50000")
        low.await_progress()


def keep_only_bpf_capabilities() -> None:
    """Gives the programs that this thread starts only CAP_BPF and CAP_PERFMON, as ambient ones."""
    libc, set_securebits, noroot, ambient_raise = ctypes.CDLL(None), 28, 1, 2
    header = (ctypes.c_uint32 * 2)(0x2008_0522, 0)
    sets = (ctypes.c_uint32 * 6)()  # Effective, permitted and inheritable: low words, then high.
    assert libc.capget(header, sets) == 0
    sets[5] = 1 << (CAP_BPF - 32) | 1 << (CAP_PERFMON - 32)
    assert libc.capset(header, sets) == 0
    for capability in (CAP_BPF, CAP_PERFMON):
        arguments = map(ctypes.c_ulong, (ambient_raise, capability, 0, 0))
        assert libc.prctl(PR_CAP_AMBIENT, *arguments) == 0
    assert libc.prctl(set_securebits, ctypes.c_ulong(noroot)) == 0


def test_two_capabilities_suffice_and_jobs_get_neither(tmp_path: Path) -> None:
    with (
        ExitStack() as stack,
        ThreadPoolExecutor(1, initializer=keep_only_bpf_capabilities) as pool,
    ):
        node = pool.submit(stack.enter_context, audited_node(tmp_path)).result()
        assert "CapEff:\t000000c000000000" in Path(f"/proc/{node.pid}/status").read_text()
        job = Job(node, "job", SPIN, bid=2)
        job.await_progress()
        assert "CapPrm:\t0000000000000000" in Path(f"/proc/{job.pids()[0]}/status").read_text()
        job.assert_billed_accurately()
        assert node.client.info().scheduler == "kernel"


def test_ejection_falls_back_to_the_freezer(tmp_path: Path) -> None:
    with audited_node(tmp_path) as node:
        terms = {"funds": "1200 mJ", "pause_reserve": "1 J", "on_broke": "pause"}
        broke = Job(node, "broke", SPIN, bid=1, **terms)
        wait_until("the job is paused", lambda: broke.process.info().paused)
        low, high = Job(node, "low", SPIN, bid=4), Job(node, "high", SPIN, bid=6)
        high.await_progress()
        paused_us = broke.used_us()
        Path("/proc/sysrq-trigger").write_text("S")
        wait_until("the ejection is seen", lambda: node.client.info().scheduler == "freezer")
        assert not is_attached()
        share = share_of_first(low.used_us, high.used_us)
        assert share == pytest.approx(LOW_SHARE, abs=2 * SHARE_TOLERANCE)
        assert broke.used_us() - paused_us < 2_000
        late = Job(node, "late", SPIN, bid=6)
        late.await_progress(500_000)
        for job in (late, high, low):
            job.assert_billed_accurately()
        status = maxwell("status", "--node", str(node.state), cwd=tmp_path).out.decode()
        assert "freezer (Linux ejected the kernel scheduler: " in status
        assert "maxwell_scheduler_ejections_total 1" in node.metrics()
        # A replacement cell also uses the freezer.
        os.kill(command_cell_of(node.pid), signal.SIGKILL)
        assert late.process.wait().outcome == "lost"
        ended = node.submit(["sh", "-c", IGNORE_TERM + SPIN], "after", funds="300 mJ").wait()
        assert ended.outcome == "bankrupt"
    (ejected,) = node.events("scheduler_ejected")
    assert "sysrq" in ejected["reason"].lower()
    assert ejected["dump"] == ""
    assert {event["process"] for event in node.events("scheduler_fallback")} >= {"low", "high"}
    assert "Linux ejected the kernel scheduler" in node.log


def test_cell_crash_bills_its_jobs_and_keeps_the_scheduler(tmp_path: Path) -> None:
    with audited_node(tmp_path) as node:
        job = Job(node, "job", SPIN, bid=2)
        job.await_progress(500_000)
        used_us = job.used_us()
        os.kill(command_cell_of(node.pid), signal.SIGKILL)
        ended = job.process.wait()
        assert (ended.outcome, ended.energy_uj >= used_us) == ("lost", True)
        wait_until("its cgroup is removed", lambda: not job.cgroup.exists())
        low, high = Job(node, "low", SPIN, bid=4), Job(node, "high", SPIN, bid=6)
        share = share_of_first(low.used_us, high.used_us)
        assert share == pytest.approx(LOW_SHARE, abs=SHARE_TOLERANCE)
        assert not any(job.is_frozen() for job in (low, high))
        assert node.client.info().scheduler == "kernel"
    assert [event["cause"] for event in node.events("gap_billed")] == ["cell_crash"]


@pytest.mark.parametrize(
    "victims",
    [
        "daemon",
        "supervisor+daemon",
        "supervisor+fork_server+daemon",
        "supervisor+fork_server+cell+daemon",
    ],
)
def test_daemon_crash_gives_no_free_time(tmp_path: Path, victims: str) -> None:
    with Node(tmp_path) as node:
        # The child does not die with the supervisor, and lacks the daemon's environment marker.
        job = Job(node, "job", f"env -i /bin/sh -c '{SPIN}' & wait", bid=2)
        job.await_progress(500_000)
        supervisor = parent_pid(min(job.pids()))
        pids = {"supervisor": supervisor, "fork_server": parent_pid(supervisor)}
        pids |= {"cell": command_cell_of(node.pid), "daemon": node.pid}
        used_us = job.used_us()
        for number in (signal.SIGSTOP, signal.SIGKILL):  # No victim may react to another's death.
            for name in victims.split("+"):
                os.kill(pids[name], number)
        wait_until("the scheduler is unloaded", lambda: not is_attached())
        if "cell" in victims:
            job.await_progress(500_000)  # Nothing is left to stop it before the next start.
            used_us = job.used_us()
        elif "fork_server" in victims:
            wait_until("the cell has frozen the job", job.is_frozen)
            used_us = job.used_us()
        else:
            wait_until("the job is killed", lambda: not job.cgroup.exists())
    with audited_node(tmp_path) as node:
        assert not job.cgroup.exists()
        ended = node.client.process("job").info()
        assert ended.outcome == "lost"
        assert ended.paid_credits >= ended.energy_uj >= used_us - 1
    assert [event["cause"] for event in node.events("gap_billed")] == ["daemon_crash"]


def test_multi_core_job_on_two_cpus(tmp_path: Path) -> None:
    with audited_node(tmp_path, cells=2) as node:
        pinned = "".join(f"taskset -c {cpu} sh -c '{SPIN}' & " for cpu in (0, 1))
        job = Job(node, "wide", f"{pinned} wait", bid=2, cores=2)
        job.await_progress(2_000_000)
        workers = sorted(job.pids())[1:]
        for pid in workers:  # The first field of schedstat is the CPU time in ns.
            assert int(Path(f"/proc/{pid}/schedstat").read_text().split()[0]) > 200_000_000
        assert len(workers) == 2
        Path("/proc/sysrq-trigger").write_text("S")
        wait_until("the ejection is seen", lambda: node.client.info().scheduler == "freezer")
        job.await_progress(500_000)
        job.assert_billed_accurately()
        late = Job(node, "late", f"({SPIN}) & {SPIN}", bid=2, cores=2)
        late.await_progress(1_000_000)
        late.assert_billed_accurately()


def mean_rate(read_s: Callable[[], float]) -> float:
    """Returns how fast a number of CPU seconds grows during the next three seconds."""
    start_s, before_s = time.monotonic(), read_s()
    time.sleep(3)
    return (read_s() - before_s) / (time.monotonic() - start_s)


def idle_s() -> float:
    return float(Path("/proc/uptime").read_text().split()[1])


def test_job_may_use_any_cpu_but_only_its_cores_at_once_on_two_cpus(tmp_path: Path) -> None:
    with audited_node(tmp_path, cells=2) as node:
        job = Job(node, "narrow", f"({SPIN}) & ({SPIN}) & {SPIN}", bid=4)
        job.await_progress()
        assert all(os.sched_getaffinity(pid) == {0, 1} for pid in job.pids())
        assert mean_rate(lambda: job.used_us() / 1e6) < 1.05
        job.assert_billed_accurately()
        info = job.process.info()
        assert info.paid_credits < 1.05 * info.energy_uj, "a free CPU costs no premium"


def test_scheduler_is_reloaded_after_hotplug_on_two_cpus(tmp_path: Path) -> None:
    with audited_node(tmp_path, cells=2) as node:

        def await_reload(count: int) -> None:
            wait_until("it is reloaded", lambda: len(node.events("scheduler_reloaded")) == count)
            assert node.client.info().scheduler == "kernel"
            for job in jobs:
                job.await_progress(500_000)
            for _ in range(20):  # The freezer would stop one of three jobs at any time.
                assert not any(job.is_frozen() for job in jobs)
                time.sleep(0.01)

        stopped = Job(node, "stopped", SPIN, bid=2)
        stopped.process.bid(0.5)
        wait_until("the job is frozen", stopped.is_frozen)
        jobs = [Job(node, f"early-{number}", SPIN, bid=2) for number in range(2)]
        guests = [node.submit("samples:spin.wasm", f"guest-{n}", bid=2) for n in range(2)]

        def await_guests() -> None:
            for guest in guests:
                end_uj = guest.info().energy_uj + 200_000
                wait_until("the guest runs", lambda g=guest, end=end_uj: g.info().energy_uj > end)

        await_guests()
        stopped_us = stopped.used_us()
        with second_cpu_offline():
            jobs.append(Job(node, "late", SPIN, bid=2))
            await_reload(1)
            await_guests()
        await_reload(2)
        await_guests()
        for guest in guests:
            guest.kill()
            guest.wait()
        assert mean_rate(idle_s) < 0.1
        assert (stopped.is_frozen(), stopped.used_us()) == (True, stopped_us)
        for job in jobs:
            job.assert_billed_accurately()
        assert node.client.info().scheduler_ejection is None
        assert "maxwell_scheduler_ejections_total 2" in node.metrics()
