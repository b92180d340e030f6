"""A confined task is a fork, in the same sandbox as an ordinary start, and so is its judge.

The tests of what a sandbox allows run with forks through the `is_forked` fixture.
"""

import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

import maxwell
from support.program import CODE, HANG_S, await_true
from support.runtimes.command.sandbox import skip_without_sandbox

pytestmark = pytest.mark.slow

STATE = """
import os, resource, signal, socket, sys
def lines(path, *starts):
    return [line for line in open(path) if line.startswith(starts)]
def is_running(pid):  # Init may not have reaped a fork's first parent yet.
    try:
        return not lines(f"/proc/{pid}/status", "State:\\tZ", "State:\\tX")
    except (FileNotFoundError, ProcessLookupError):
        return False
def is_private(name):
    return os.readlink(f"/proc/self/ns/{name}") != os.environ[f"HOST_{name}"]
print(lines("/proc/self/status", "Cap", "Seccomp", "NoNew", "Uid", "Gid", "Umask", "SigBlk", "THP"))
print([line.split()[3:6] for line in open("/proc/self/mountinfo") if "/maxwell/" not in line])
print([is_private(name) for name in "cgroup ipc mnt net pid user uts".split()])
print(os.listdir("/proc/self/fd"), os.getppid(), os.getpgrp() == os.getpid(), os.getcwd())
print(sum(map(is_running, filter(str.isdigit, os.listdir("/proc")))), socket.if_nameindex())
print(open("/proc/self/limits").read(), open("/proc/self/cgroup").read(), sys.path)
print(sorted(os.environ), os.environ["PWD"], len(os.sched_getaffinity(0)))
print(open("/proc/self/oom_score_adj").read(), os.setpgrp())
print(os.system("unshare --user true 2>/dev/null") != 0)
"""


@pytest.fixture(autouse=True)
def library(project):
    skip_without_sandbox()
    (project.packages / "library.py").touch()


def run(project, source, **terms):
    """Runs a confined batch, and returns its results and whether each task was a fork."""
    marker = "import sys, library; print('_maxwell_preload' in sys.modules, file=sys.stderr)\n"
    project.write("agent.py", marker + source)
    results = project.run(confine=True, **terms)
    return results, [result.stderr.startswith("True") for result in results]


def shared_processes(project):
    found = []
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with suppress(OSError):
            words = path.read_bytes().split(b"\0")
            if words[0] == os.fsencode(project.venv / "bin/python") and b"boot.py" in words[1]:
                found.append(path.parent)
    return found


def test_fork_has_the_state_of_an_ordinary_start(project):
    names = ["cgroup", "ipc", "mnt", "net", "pid", "user", "uts"]
    env = {f"HOST_{name}": os.readlink(f"/proc/self/ns/{name}") for name in names}
    forked, are_forks = run(project, STATE, env=env)
    ordinary, were_forks = run(project, STATE, env=env, preload=False)
    assert (are_forks, were_forks) == ([True] * 4, [False] * 4), forked
    assert [result[:2] for result in forked] == [result[:2] for result in ordinary]
    assert forked[-1].code == 0, forked[-1].stderr
    assert str([True] * len(names)) in forked[-1].stdout


@pytest.mark.parametrize(
    ("source", "code"),
    [
        ("sys.exit(3)", 3),
        ("import os; os.kill(os.getpid(), 11)", 139),
        ("import subprocess; subprocess.Popen(['sleep', '1000'])", 0),
    ],
)
def test_fork_ends_like_a_command(project, source, code):
    results, are_forks = run(project, source, tasks=["a", "b"])
    assert ([result.code for result in results], are_forks) == ([code] * 2, [True] * 2)


def test_shared_process_is_confined_and_its_forks_outlive_it(project, daemon):
    (project.directory.parent / "secret").touch()
    source = "import library, os, sys, time\nopen(sys.argv[1], 'w').close()\n"
    project.write("agent.py", source + "while not os.path.exists('go'): time.sleep(0.01)")
    with maxwell.connect_sync(daemon.state) as node:
        batch = project.submit(node, confine=True, env={"MY_TOKEN": "confidential"})
        await_true("a task runs", (project.directory / "a").exists)
        (shared,) = shared_processes(project)
        root = shared / "root" / project.directory.parent.relative_to("/")
        assert [path.name for path in root.iterdir()] == ["venv"]
        assert not os.access(root / "venv/lib", os.W_OK)
        assert (shared / "ns/net").readlink() != Path("/proc/self/ns/net").readlink()
        assert b"confidential" not in (shared / "environ").read_bytes()
        status = (shared / "status").read_text()
        assert "CapEff:\t0000000000000000" in status
        os.kill(int(shared.name), signal.SIGKILL)
        (project.directory / "go").touch()
        assert batch.wait().batch.succeeded == 4


@pytest.mark.parametrize("is_in_directory", [True, False])
def test_interpreter_that_tasks_can_write_is_not_shared(project, is_in_directory):
    if is_in_directory:
        project.environ["PATH"] = f"{project.venv.rename(project.directory / 'venv')}/bin:/bin"
    dirs = {} if is_in_directory else {"dirs": [str(project.packages)]}
    results, are_forks = run(project, "", **dirs)
    assert ([result.code for result in results], are_forks) == ([0] * 4, [False] * 4)
    assert "tasks can write" in project.warnings[0]


def test_key_that_appears_while_a_task_waits_is_masked(project, daemon):
    go = project.packages / "go"
    waits = f"[time.sleep(0.01) for _ in iter(lambda: os.path.exists({str(go)!r}), True)]"
    (project.packages / "slow_start.pth").write_text(f"import os, time; {waits}")
    project.write("agent.py", "import sys; sys.exit('0123456789' in open('.env').read())")
    with maxwell.connect_sync(daemon.state) as node:
        batch = project.submit(node, confine=True)
        await_true("the shared process starts", lambda: shared_processes(project))
        project.write(".env", "OPENAI_API_KEY=sk-0123456789abcdef0123")
        go.touch()
        assert batch.wait().batch.succeeded == 4


def test_library_with_shared_memory_is_not_shared(project):
    (project.packages / "library.py").write_text("import mmap\nCOUNT = mmap.mmap(-1, 1)")
    results, _ = run(project, "library.COUNT[0] += 1; print(library.COUNT[0])")
    assert [result.stdout for result in results] == ["1\n"] * 4


def test_editable_install_is_found_and_not_shared(project):
    (project.packages / "editable.pth").write_text(f"{project.directory}/src\n")
    project.write("src/own.py", "print('loaded')")
    results, are_forks = run(project, "import own")
    assert ([result.stdout for result in results], are_forks) == (["loaded\n"] * 4, [True] * 4)


def test_judge_is_a_fork_of_another_process(project, monkeypatch):
    monkeypatch.chdir(project.directory)
    source = "import sys, library\nprint(hash('seed'))\n"
    project.write("agent.py", source)
    project.write(
        "judge.py",
        """
        import sys, library
        sys.exit(not ('_maxwell_preload' in sys.modules and int(input()) != hash('seed')))
        """,
    )
    project.run(confine=True, judge="python judge.py", cwd=None)
    assert project.status.batch.succeeded == 4


def test_unprivileged_user_gets_forks(project):
    """When run as root, the test drops privileges in a user namespace."""
    user = str(os.getuid() or 1000)
    project.write("agent.py", "import sys; sys.exit('_maxwell_preload' not in sys.modules)")
    project.write("tasks.csv", "task\na\nb\n")
    wrapper = ["bwrap", "--unshare-user", "--uid", user, "--gid", user, "--dev-bind", "/", "/"]
    options = ["--tasks", "tasks.csv", "--confine", "--preload", "--solved-min", "100%"]
    done = subprocess.run(
        [*wrapper, sys.executable, "-c", CODE, "run", *options, "--", "python", "agent.py"],
        cwd=project.directory,
        env=project.environ,
        capture_output=True,
        text=True,
        timeout=HANG_S,
        check=False,
    )
    assert done.returncode == 0, done.stderr
