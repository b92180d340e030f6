"""The shared process holds no secrets, may be lost at any time, and ends with its batch."""

import os
import signal
from contextlib import suppress
from pathlib import Path

import pytest

import maxwell
from maxwell.runtimes.command.process_tree import parent_pid
from support.conformance.deployment import CORE_POWER_MW, deploy
from support.program import await_true, descendants, is_running, read_cmdline
from support.provider import serving
from support.runtimes.command.meters import AVAILABLE_METERS
from support.runtimes.command.preload.project import NOT_SHARED, SHARED, TASKS, Project

pytestmark = pytest.mark.slow

WAITING_AGENT = """
    import lib, os, sys, time
    with open(sys.argv[1] + ".pid", "x") as file:
        file.write(str(os.getpid()))
    while sys.argv[1] in sys.argv[2] and not os.path.exists("go"):
        time.sleep(0.02)
"""


@pytest.fixture
def node(daemon):
    with maxwell.connect_sync(daemon.state) as client:
        yield client


def shared_processes(daemon):
    forks = [pid for pid in descendants(daemon.process.pid) if b"/boot.py" in read_cmdline(pid)]
    return [pid for pid in forks if b"fork-server" in read_cmdline(parent_pid(pid))]


def await_task(project, task):
    path = project.directory / f"{task}.pid"
    await_true(f"task {task} runs", lambda: path.exists() and path.read_text())
    return int(path.read_text())


def memory_of(pid):
    chunks = []
    with open(f"/proc/{pid}/mem", "rb", buffering=0) as memory:
        for line in Path(f"/proc/{pid}/maps").read_text().splitlines():
            start, end = (int(address, 16) for address in line.split()[0].split("-"))
            if " rw" in line:
                with suppress(OSError):
                    chunks.append(os.pread(memory.fileno(), end - start, start))
    return b"".join(chunks)


@pytest.mark.tier("ci")
def test_it_holds_no_key_or_column_and_ends_with_the_batch(project, daemon, node):
    project.borrow("dotenv")
    project.install("lib.py", "import dotenv; dotenv.load_dotenv()")
    project.write("../.env", "OTHER_KEY=from-the-file\n")
    # Python lists the script's directory, so the tasks' directories must not be in it.
    agent = project.write("src/agent.py", WAITING_AGENT)
    tasks = [f"column-{task}" for task in TASKS]
    with serving() as provider:
        env = provider.environ("openai") | {"MODE": "{task}", "SERVICE_TOKEN": "own-token"}
        env |= {"KEY2": "own-token", "CONFIG_LIST": '[{"api_key": "sk-own-token"}]'}
        command = ["sh", "-c", f"ASSIGNED={{task}} python {agent} {{task}} column-d"]
        batch = project.submit(node, command, env, tasks=tasks, cwd=project.directory / "{task}")
        task = await_task(project, "column-d/column-d")
        (shared,) = shared_processes(daemon)
        secrets = [b"column-", b"own-token", b"from-the-file", b"sk-maxwell-"]
        in_task, in_shared = memory_of(task), memory_of(shared)
        assert [secret for secret in secrets if secret in in_task] == secrets
        assert [secret for secret in secrets if secret in in_shared] == []
        assert b"column-c" not in in_task
        project.write("column-d/go", "")
        assert batch.wait().batch.succeeded == 4
    assert project.shared("lib", tasks) == SHARED
    await_true("the shared process has ended", lambda: not is_running(shared))


@pytest.mark.tier("ci", cases=["killed"])
@pytest.mark.parametrize("victim", ["killed", "stopped", "fork server"])
def test_its_loss_costs_no_task(project, daemon, node, victim):
    project.install("lib.py")
    project.write("agent.py", WAITING_AGENT)
    batch = project.submit(node, "python agent.py {task} b")
    await_task(project, "b")
    (shared,) = shared_processes(daemon)
    pid = parent_pid(shared) if victim == "fork server" else shared
    os.kill(pid, signal.SIGSTOP if victim == "stopped" else signal.SIGKILL)
    project.write("go", "")
    assert batch.wait().batch.succeeded == 4
    assert project.shared("lib", "bd") == [True, True]


def test_kills_at_any_moment_cost_no_task(project, daemon, node):
    project.install("lib.py")
    project.write("agent.py", WAITING_AGENT)
    batch = project.submit(
        node, "python agent.py {task} -", tasks=[*map(str, range(200))], parallel=8
    )

    def kill_until_finished():
        for pid in shared_processes(daemon):
            with suppress(OSError):
                if "memfd:" in os.readlink(f"/proc/{pid}/fd/0"):  # A clone has its task's input.
                    os.kill(pid, signal.SIGKILL)
        return batch.info().outcome

    await_task(project, "3")
    await_true("the batch has ended", kill_until_finished)
    assert [task.result.attempts for task in batch.tasks()] == [1] * 200
    assert batch.info().batch.succeeded == 200


def test_library_that_kills_it_turns_preloading_off(project):
    project.install(
        "lib.py", "import os\nif 'memfd' in os.readlink('/proc/self/fd/1'): os._exit(1)"
    )
    project.write("agent.py", "import lib")
    assert {result.code for result in project.run()} == {0}
    assert ["keeps exiting" in text for text in project.warnings] == [True]


def test_long_first_task_holds_up_no_other(project, node):
    project.install("lib.py")
    project.write("agent.py", WAITING_AGENT)
    batch = project.submit(node, "python agent.py {task} a", parallel=2)
    await_true("the others have ended", lambda: batch.info().batch.succeeded == 3)
    batch.kill()
    batch.wait()


def test_batch_can_be_killed_while_it_imports(project, daemon, node):
    project.install(
        "lib.py", "import os, time\nif 'memfd' in os.readlink('/proc/self/fd/1'): time.sleep(999)"
    )
    project.write("agent.py", "import lib")
    batch = project.submit(node)
    await_true("the second task waits", lambda: batch.info().batch.queued == 2)
    batch.kill()
    assert batch.wait().batch.score_counts["unscored"] == 3
    await_true("the shared process has ended", lambda: not shared_processes(daemon))


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_waiting_tasks_survive_a_restart(tmp_path, number):
    project = Project(tmp_path)
    project.install("lib.py", "import os, time\nwhile not os.path.exists('go'): time.sleep(0.02)")
    project.write("agent.py", "open('a.pid', 'w').write('1'); import lib")
    with deploy("node", tmp_path) as deployment:
        daemon = deployment.home
        with maxwell.connect_sync(daemon.state) as node:
            batch = project.submit(node, parallel=4)
            await_task(project, "a")
            await_true("the others wait", lambda: batch.info().batch.active == 4)
        daemon.restart(number)
        project.write("go", "")
        with maxwell.connect_sync(daemon.state) as node:
            batch = node.process(batch.name)
            # After a crash, any job whose start was recorded may have run.
            unscored = 1 if number == signal.SIGTERM else 4
            assert batch.wait().batch.score_counts["unscored"] == unscored
            batch.resume()
            assert batch.wait().batch.succeeded == 4


def test_upgraded_library_is_imported_again(project, node):
    project.install("lib.py", "IS_NEW = False")
    project.write("agent.py", "import lib; exit(not lib.IS_NEW)")
    batch = project.submit(node, tasks=[*map(str, range(100_000))], tasks_max=3)
    assert batch.wait().batch.failed == 3
    project.install("lib.py", "IS_NEW = True")
    batch.resume(tasks_max=6)
    assert batch.wait().batch.succeeded == 3

    batch.resume()
    await_true("it forks again", lambda: batch.info().batch.succeeded > 6)
    project.install("lib.py", "IS_NEW = False")
    await_true("the running batch has the change", lambda: batch.info().batch.failed > 6)
    batch.kill()
    batch.wait()


@pytest.mark.parametrize(
    ("command", "env", "reason"),
    [
        (["sh", "-c", "python agent.py | cat"], {}, "it needs a shell"),
        ("nice python agent.py", {}, "not Python"),
        ("python agent.py", {"PYTHONWARNINGS": "ignore:{task}"}, "Python reads PYTHONWARNINGS"),
    ],
)
def test_ordinary_start_is_explained_once(project, command, env, reason):
    project.install("lib.py")
    project.write("agent.py", "import lib")
    project.run(command, env, judge="test -f agent.py")
    assert (project.status.batch.succeeded, project.shared("lib")) == (4, NOT_SHARED)
    assert [reason in text for text in project.warnings] == [True]


@pytest.mark.parametrize("meter", AVAILABLE_METERS)
def test_each_task_has_its_own_limits_and_bill(tmp_path, meter):
    source = """
        import lib, os, signal, subprocess, sys, time
        if sys.argv[1] == "busy":
            spin = "import time\\nwhile time.process_time() < 1: pass"
            subprocess.run([sys.executable, "-c", spin])
        if sys.argv[1] == "large":
            held = b"x" * (400 << 20)
            signal.pause()
        if sys.argv[1] in ("parent", "crash"):
            child = subprocess.Popen(["sleep", "999"], start_new_session=True)
            open(sys.argv[1] + ".pid", "w").write(str(child.pid))
        if sys.argv[1] == "crash":
            os.kill(os.getppid(), signal.SIGKILL)
            signal.pause()
    """
    tasks = ["first", "busy", "large", "parent", "crash", "idle"]
    with (
        deploy("node", tmp_path, environ={"MAXWELL_METER": meter}) as deployment,
        maxwell.connect_sync(deployment.home.state) as node,
    ):
        project = Project(tmp_path)
        project.install("lib.py", "TABLE = b'x' * (100 << 20)")
        project.write("agent.py", source)
        batch = project.submit(node, tasks=tasks, memory_max="300MiB")
        batch.wait()
        results = dict(zip(tasks, (task.result for task in batch.tasks()), strict=True))
        for task in ("parent", "crash"):
            assert not is_running(await_task(project, task))
    assert project.shared("lib", ["busy", "parent", "idle"]) == [True] * 3
    assert (results["large"].cause, results["crash"].cause) == ("memory_max", "supervisor_lost")
    assert results["busy"].energy_uj > CORE_POWER_MW * 1_000 > results["idle"].energy_uj
