"""A race whose controller is killed leaves nothing behind, wherever it runs."""

import json
import os
import signal
import subprocess
import tempfile
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

import maxwell
from maxwell.race.cleanup import KILL_REASON
from maxwell.race.job import PAUSE_BID
from maxwell.records.api.state_dir import read_connection_info
from support.conformance.deployment import cli, spawn, terminate
from support.program import await_true

TRIAL = """
trap '' TERM
[ -e "$1/finish" ] && echo loss=1 && exit 0
touch "$1/$$.pid"
while :; do sleep 0.1; done
"""


def is_alive(pid):
    with suppress(OSError):
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    return False


class Scenario:
    def __init__(self, mode, mode_name, root, stack):
        self.root, self.stack = root, stack
        self.name = f"doomed{os.urandom(3).hex()}"
        self.temporary = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        project = root / "project"
        project.mkdir()
        (project / "trial.sh").write_text(TRIAL)
        environ = {"MAXWELL_NODE": "", "TMPDIR": str(self.temporary)}
        self.options = {"cwd": project, "environ": environ}
        self.flags = ["--name", self.name, "--out", root / "out", "--parallel", 2]
        if mode_name != "command":
            self.node = stack.enter_context(maxwell.connect_sync(mode.home.state))
            self.flags += ["--node", mode.home.state, *["--carry"] * (mode_name == "cluster")]

    def arguments(self, *flags):
        race = ("race", "--budget", "2kJ", "--minimize", r"loss=(\S+)", "--target", 1)
        trials = ("--vary", "n=1,2", "--", "sh", "trial.sh", self.root, "{n}")
        return (*race, *self.flags, *flags, *trials)

    def start(self, processes=2):
        self.controller = spawn(
            *self.arguments(), stdout=subprocess.DEVNULL, process_group=0, **self.options
        )
        self.stack.callback(terminate, self.controller, signal.SIGKILL)

        def have_started():
            assert self.controller.poll() is None
            return len(self.pids()) >= processes

        await_true("the jobs have started", have_started)

    def pause_first(self):
        """Pauses a trial as the race would, so that no scenario depends on the rule."""
        job = self.node.process(f"{self.name}-1")
        await_true("the trial is listed as started", lambda: job.info().state != "pending")
        job.bid(price=PAUSE_BID)

    def kill(self):
        os.killpg(self.controller.pid, signal.SIGKILL)
        self.controller.wait()

    def pids(self):
        return [path.stem for path in self.root.glob("*.pid") if is_alive(path.stem)]

    def jobs(self, **options):
        return [job for job in self.node.processes(**options) if job.name.startswith(self.name)]

    def accounts(self):
        return {account.name for account in self.node.accounts()}

    def use_account(self):
        self.node.open_account(self.name, funds="5 kJ")
        self.flags += ["--account", self.name]

    def watchdog(self):
        for path in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                is_watchdog = b"maxwell.race.cleanup" in (path / "cmdline").read_bytes()
                if is_watchdog and self.name.encode() in (path / "environ").read_bytes():
                    return int(path.name)
        return None

    def await_cleanup(self):
        await_true("the race is gone", lambda: not (self.pids() or self.watchdog()))


@pytest.fixture
def race(mode, mode_name, tmp_path):
    with ExitStack() as stack:
        yield Scenario(mode, mode_name, tmp_path, stack)


@pytest.mark.parametrize("mode_name", ["command"])
def test_temporary_node_goes_away(race):
    race.start()
    (state,) = race.temporary.glob("maxwell-private-*")
    daemon = read_connection_info(state).pid
    with maxwell.connect_sync(state) as race.node:
        race.pause_first()
    race.kill()
    await_true("the node is gone", lambda: not (race.pids() or is_alive(daemon) or state.exists()))


@pytest.mark.parametrize(
    "mode_name",
    ["node", "cluster"],
)
def test_jobs_are_killed_and_the_account_is_closed(race):
    accounts = race.accounts()
    race.start()
    assert race.accounts() > accounts
    race.pause_first()
    race.kill()
    race.await_cleanup()
    assert race.accounts() == accounts
    assert [KILL_REASON in job.reason for job in race.jobs(ended=True)] == [True, True]


@pytest.mark.parametrize("mode_name", ["node", "cluster"])
def test_existing_account_and_its_other_jobs_remain(race):
    race.use_account()
    name = f"{race.name}-3"
    other = race.node.submit(["sleep", "1000"], name=name, account=race.name, funds="9 J")
    race.stack.callback(other.kill)
    race.start()
    race.kill()
    race.await_cleanup()
    assert [job.name for job in race.jobs()] == [name]
    assert race.name in race.accounts()


@pytest.mark.parametrize("mode_name", ["node"])
def test_judge_is_killed(race):
    for number in (1, 2):
        (race.root / f"work{number}").mkdir()
    race.flags += ["--judge", f"touch {race.root}/$$.pid; exec sleep 1000"]
    race.flags += ["--workdir", race.root / "work{n}"]
    race.start(processes=1)
    assert any(job.name.endswith("-judge") for job in race.jobs())
    race.kill()
    race.await_cleanup()
    assert not race.jobs()


@pytest.mark.parametrize("mode_name", ["node"])
def test_suspended_race_keeps_its_jobs(race):
    race.start()
    os.killpg(race.controller.pid, signal.SIGSTOP)
    goal_uj = sum(job.used_uj for job in race.jobs()) + 10_000
    await_true("the jobs are billed", lambda: sum(job.used_uj for job in race.jobs()) > goal_uj)
    os.killpg(race.controller.pid, signal.SIGCONT)
    terminate(race.controller)
    race.await_cleanup()
    assert [KILL_REASON in job.reason for job in race.jobs(ended=True)] == [False, False]


@pytest.mark.parametrize("mode_name", ["node", "cluster"])
@pytest.mark.parametrize("case", ["own account", "existing account", "machine lost"])
def test_resume_right_after_the_kill(race, case):
    if case == "existing account":
        race.use_account()
    accounts = race.accounts()
    race.start()
    if case == "machine lost":
        os.kill(race.watchdog(), signal.SIGKILL)
    race.kill()
    (race.root / "finish").touch()
    done = cli(*race.arguments("--resume", "--json"), **race.options)
    assert done.code == 0, done.err
    assert json.loads(done.out)["ending"] == "target"
    assert (race.jobs(), race.pids(), race.accounts()) == ([], [], accounts)
