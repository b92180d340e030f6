"""Runs inside the small outer guest, and exhausts its memory."""

import os
import subprocess
import tempfile
from pathlib import Path

import pytest

from maxwell import connect_sync
from maxwell.energy.cgroup_limits import physical_memory_bytes
from maxwell.records.api.state_dir import SOCKET_FILE
from support.program import await_true
from support.runtimes.vm.nested.identity import in_outer_guest

pytestmark = pytest.mark.timeout(1_800)

CGROUPS = Path("/sys/fs/cgroup")
CONTAINER_MIB = 480
NOBODY = 65_534
TASK_MIB = 100
GROW = "dd if=/dev/zero of=/dev/null bs=2000M count=1 iflag=fullblock"
"""Without `fullblock`, the freezer would cut the read short."""
AGENT = f"""
hold() {{
    {{ dd if=/dev/zero bs={TASK_MIB}M count=1 iflag=fullblock; [ $? != 137 ] || kill -9 $$; }} |
        {{ head -c 1 > /dev/null; sleep 2; }}
}}
echo $1 >> runs
case $1 in
    fits*) hold;;
    late*) until grep -q late9 runs; do sleep 1; done; hold;;
    huge) exec {GROW};;
    child) {GROW} || exit 0;;
    survivor) {GROW};;
    signal) kill -9 $$;;
    wrong) exit 0;;
esac
echo 42
"""
JUDGE = f"if [ {{task}} = judge ] && mkdir judged; then {GROW}; else grep -qx 42; fi"


@pytest.fixture(scope="module", params=["machine", "cgroup_v2", "cgroup_v1", "unprivileged"])
def setting(request):
    """The machine's own memory, or a container. An unprivileged user has no cgroups in theirs."""
    assert in_outer_guest(), "this would exhaust a real host"
    Path("/proc/sys/vm/overcommit_memory").write_text("1")
    return request.param


@pytest.fixture(scope="module")
def work():
    return Path(tempfile.mkdtemp(dir="/tmp"))


@pytest.fixture(scope="module")
def node(setting, work):
    is_v1 = setting == "cgroup_v1"
    container = (CGROUPS / "memory" if is_v1 else CGROUPS) / work.name
    container.mkdir()
    if setting != "machine":
        limit = container / ("memory.limit_in_bytes" if is_v1 else "memory.max")
        limit.write_text(f"{CONTAINER_MIB}M")
    enter = ["sh", "-c", f'echo 0 > {container}/cgroup.procs && exec "$@"', "sh"]
    environ = {"PATH": os.environ["PATH"], "HOME": str(work), "MAXWELL_CORE_POWER": "5 W"}
    if setting == "unprivileged":
        os.chown(work, NOBODY, NOBODY)
        enter += ["setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups"]
    command = [*enter, "maxwell", "up", f"--state={work}/state", "--port=0"]
    with subprocess.Popen(command, env=environ, cwd=work) as daemon:
        socket = work / "state" / SOCKET_FILE
        await_true("the node listens", socket.exists, while_runs=daemon)
        with connect_sync(work / "state") as client:
            yield client
        daemon.terminate()


@pytest.fixture
def run(node, work, monkeypatch):
    """Runs a batch, and returns the score and the number of runs of each task."""
    directory = Path(tempfile.mkdtemp(dir=work))
    directory.chmod(0o777)
    monkeypatch.chdir(directory)

    def run_batch(tasks, **options):
        Path("tasks.txt").write_text("\n".join(tasks))
        Path("agent.sh").write_text(AGENT)
        batch = node.submit(["sh", "agent.sh", "{task}"], tasks="tasks.txt", judge=JUDGE, **options)
        batch.wait()
        runs = Path("runs").read_text().split()
        scores = {task.values["task"]: task.result.score for task in batch.tasks()}
        return {task: (score, runs.count(task)) for task, score in scores.items()}

    return run_batch


def test_batch_that_needs_five_times_the_memory(run, setting):
    memory_mib = physical_memory_bytes() >> 20 if setting == "machine" else CONTAINER_MIB
    tasks = [f"fits{number}" for number in range(5 * memory_mib // TASK_MIB + 1)]
    assert run([*tasks, "wrong"]) == dict.fromkeys(tasks, ("solved", 1)) | {
        "wrong": ("unsolved", 1)
    }


def test_tasks_that_allocate_late_run_again(run):
    results = run([f"late{number}" for number in range(10)]).values()
    assert {score for score, _ in results} == {"solved"}
    assert max(runs for _, runs in results) > 1


def test_each_kind_of_victim(run, setting):
    expected = {
        "huge": ("unscored", 3),
        "signal": ("unsolved", 1),
        "judge": ("solved", 1),
        "survivor": ("solved", 1),
        "child": ("unsolved", 1) if setting == "unprivileged" else ("unscored", 3),
    }
    assert run(list(expected), parallel=1) == expected


@pytest.mark.parametrize(
    ("limit", "result"), [("32MiB", ("unsolved", 1)), ("4GiB", ("unscored", 3))]
)
def test_own_limit_counts_only_if_the_task_reaches_it(run, limit, result):
    assert run(["huge"], memory_max=limit) == {"huge": result}
