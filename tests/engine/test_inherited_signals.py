"""Limits hold when Maxwell inherits blocked and ignored signals."""

import os
import re
import signal
import subprocess
import sys

import pytest

import maxwell
from maxwell.records.api.state_dir import read_connection_info
from maxwell.runtimes.command.handle import SupervisorHandle
from support.guests import wasm, write
from support.program import (
    CODE,
    HANG_S,
    await_true,
    children_of,
    environment,
    is_running,
    report_of,
)
from support.runtimes.command.meters import AVAILABLE_METERS

pytestmark = [pytest.mark.native, pytest.mark.slow]

MAXWELL = ["env", "--block-signal", "--ignore-signal", sys.executable, "-c", CODE]
SHOW_SIGNALS = ["grep", "-E", "^Sig(Blk|Ign)", "/proc/self/status"]
# Ends by itself, so that a missing preemption fails the test instead of hanging it.
LONG_LOOP = """(local $n i64) (loop (br_if 0 (i64.ne (i64.const 20000000000)
    (local.tee $n (i64.add (local.get $n) (i64.const 1))))))"""
TRAPS = {
    "sigill": "unreachable",
    "sigsegv": "(i32.store (i32.const 100000) (i32.const 1))",
    "sigfpe": "(i32.store (i32.const 0) (i32.div_u (i32.const 1) (i32.load (i32.const 0))))",
}


def run(directory, *arguments):
    return subprocess.run(
        [*MAXWELL, "run", "--out", "out", *arguments],
        cwd=directory,
        env=environment(),
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=HANG_S,
    )


def module(directory, name, body):
    return write(
        directory,
        name,
        wasm(f'(module (memory (export "memory") 1) (func (export "_start") {body}))'),
    )


def signal_sets(output):
    """Parses the blocked and the ignored signals from the output of `SHOW_SIGNALS`."""
    masks = [int(mask, 16) for mask in re.findall(r"Sig\w+:\s+(\w+)", output)]
    return [{n for n in signal.valid_signals() if mask >> (n - 1) & 1} for mask in masks]


def test_module_is_preempted(tmp_path):
    result = run(tmp_path, "--budget", "200mJ", module(tmp_path, "loop", LONG_LOOP))
    assert result.returncode == 120, result.stderr


def test_fleet_survives_traps_and_resets_signals_for_commands(tmp_path):
    jobs = {name: f"module = '{module(tmp_path, name, body)}'" for name, body in TRAPS.items()}
    jobs["show"] = f"command = {SHOW_SIGNALS}"
    jobs["spin"] = "command = ['sh', '-c', 'while :; do :; done']"
    fleet = "[node]\nbudget = '20 J'\ncells = 1\n"
    fleet += "".join(
        f"[[process]]\nname = '{n}'\nfunds = '1 J'\n{job}\n" for n, job in jobs.items()
    )
    (tmp_path / "fleet.toml").write_text(fleet)
    result = run(tmp_path, "fleet.toml")
    outcomes = {p["name"]: p["outcome"] for p in report_of(tmp_path / "out")["processes"]}
    assert outcomes == dict.fromkeys(TRAPS, "trapped") | {"show": "finished", "spin": "bankrupt"}, (
        result.stderr
    )
    assert signal_sets((tmp_path / "out/output/show.stdout").read_text()) == [set(), set()]


def test_foreground_command_inherits_all_but_sigterm_and_sigchld(tmp_path):
    result = run(tmp_path, "--budget", "5J", "--", *SHOW_SIGNALS)
    assert result.returncode == 0, result.stderr
    blocked, ignored = signal_sets(result.stdout)
    assert signal.SIGUSR1 in blocked & ignored
    assert not {signal.SIGTERM, signal.SIGCHLD} & (blocked | ignored)


@pytest.mark.parametrize("meter", AVAILABLE_METERS)
@pytest.mark.parametrize("kill_watchdog", [False, True])
def test_job_ends_with_its_supervisor_when_sigchld_is_ignored(meter, kill_watchdog):
    if kill_watchdog and meter == "process-group":
        pytest.skip("only a control group tracks the orphans of both")
    previous = signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    handle = SupervisorHandle(streams=(None, subprocess.PIPE, None))
    try:
        handle.prepare(["sh", "-c", "sleep 60 & echo $!; wait"], meter=meter)
        while not any(report[0] == "ready" for report in handle.read()):
            assert not handle.closed
        handle.allow(1 << 62, 0)
        with handle.process.stdout as output:
            grandchild = int(output.readline())
        victims = children_of(handle.process.pid) + [handle.process.pid] * kill_watchdog
        if kill_watchdog:
            os.kill(handle.process.pid, signal.SIGSTOP)
        for pid in victims:
            os.kill(pid, signal.SIGKILL)
    finally:
        handle.close()
        signal.signal(signal.SIGCHLD, previous)
    assert not is_running(grandchild)


def test_daemon_enforces_limits_and_stops_on_sigterm(tmp_path):
    options = ["--state", tmp_path / "state", "--no-web-ui", "--cells", "1", "--budget", "1kJ"]
    with subprocess.Popen([*MAXWELL, "up", *options], env=environment()) as daemon:
        try:
            await_true(
                "the daemon is up",
                lambda: read_connection_info(tmp_path / "state"),
                while_runs=daemon,
            )
            with maxwell.connect_sync(tmp_path / "state") as node:
                for job in (module(tmp_path, "loop", LONG_LOOP), ["sha256sum", "/dev/zero"]):
                    assert node.submit(job, funds="200 mJ").wait().outcome == "bankrupt"
            daemon.terminate()
            assert daemon.wait(HANG_S) == 0
        finally:
            daemon.kill()


def test_python_api_enforces_limits(tmp_path):
    program = f"""
import maxwell
with maxwell.Hypervisor(budget="20 J", cells=1, progress=False) as hypervisor:
    loop = hypervisor.spawn({module(tmp_path, "loop", LONG_LOOP)!r}, funds="200 mJ")
    assert hypervisor.run().conservation_ok
assert loop.outcome == "bankrupt"
assert maxwell.run(["sha256sum", "/dev/zero"], budget="200 mJ").returncode == 120
"""
    subprocess.run([*MAXWELL[:-1], program], env=environment(), timeout=HANG_S, check=True)
