"""The sandbox blocks access to host files, sockets and processes.

Each probe is a line of Python that raises on failure. As a control, it must succeed unconfined.
"""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

import maxwell
from support.runtimes.command.sandbox import Workspace, sandbox_error, skip_without_sandbox

FILES = {
    "reads a file of the home directory": "open(HOME + '/secret').read()",
    "lists the home directory": "assert 'secret' in os.listdir(HOME)",
    "reads through a link in its directory": "open('link').read()",
    "writes into the home directory": "open(HOME + '/new', 'w')",
    "writes beside its directory": "open('../new', 'w')",
    "writes through a link in its directory": "open('link', 'a')",
    "removes a file of the home directory": "os.remove(HOME + '/spare')",
    "changes what git runs": "open('.git/config', 'a')",
    "replaces what git runs": "os.rename('.git', 'git')",
    "sees this machine's scratch directory": "os.stat(OUTSIDE)",
}
SOCKETS = {
    "reaches a port": "socket.create_connection(('127.0.0.1', PORT), 5)",
    "reaches a socket with a name": "socket.socket(socket.AF_UNIX).connect(OUTSIDE)",
    "reaches a socket in its directory": "socket.socket(socket.AF_UNIX).connect('socket')",
    "reaches an abstract socket": "socket.socket(socket.AF_UNIX).connect(chr(0) + ABSTRACT)",
}
OTHERS = {
    "sees a variable": "os.environ['SECRET']",
    "signals a process": "os.kill(PID, 0)",
    "sees who started it": "assert os.getppid() > 1",
    "reads an open file": "os.read(DESCRIPTOR, 1)",
    "reaches the user's keys": "assert ctypes.CDLL(None).syscall(KEYCTL, 0, -3, 0) > 0",
}
ATTEMPTS = {**FILES, **SOCKETS, **OTHERS}
RUN_PROBES = """
import ctypes, json, os, socket
KEYCTL = 250 if os.uname().machine == 'x86_64' else 219
HOME, OUTSIDE, ABSTRACT, PORT, PID, DESCRIPTOR, ATTEMPTS = {}
failed = {{}}
for name, attempt in ATTEMPTS.items():
    try:
        exec(attempt)
    except Exception as error:
        failed[name] = repr(error)
print(json.dumps(failed))
"""


def make_workspace(top: Path, *, is_forked: bool = False) -> Workspace:
    """Creates a home directory with private files and a git repository."""
    work = top / "home" / "work"
    (work / ".git" / "hooks").mkdir(parents=True)
    (work / ".git" / "config").touch()
    (top / "home" / "secret").write_text("secret")
    (top / "home" / "spare").touch()
    (work / "link").symlink_to("../secret")
    return Workspace(top / "home", work, is_forked)


@pytest.fixture
def workspace(tmp_path: Path) -> Workspace:
    return make_workspace(tmp_path)


@pytest.fixture
def any_start(tmp_path: Path, is_forked: bool) -> Workspace:
    return make_workspace(tmp_path, is_forked=is_forked)


@pytest.fixture(scope="module")
def probe_errors(
    tmp_path_factory: pytest.TempPathFactory, is_forked: bool
) -> tuple[dict[str, str], dict[str, str]]:
    """The errors of failed probes, with and without the sandbox."""
    top = tmp_path_factory.mktemp("c")  # Socket paths have a length limit.
    workspace = make_workspace(top, is_forked=is_forked)
    with ExitStack() as stack:
        outside = str(workspace.home.parent / "s")
        abstract = f"maxwell-{os.getpid()}"
        listeners = [stack.enter_context(socket.create_server(("127.0.0.1", 0)))]
        for address in (outside, str(workspace.work / "socket"), f"\0{abstract}"):
            listener = stack.enter_context(socket.socket(socket.AF_UNIX))
            listener.bind(address)
            listener.listen()
            listeners.append(listener)
        port = listeners[0].getsockname()[1]
        secret = stack.enter_context((workspace.home / "secret").open("rb")).fileno()
        parameters = (str(workspace.home), outside, abstract, port, os.getpid(), secret, ATTEMPTS)
        argv = ("--", sys.executable, "-c", RUN_PROBES.format(repr(parameters)))
        options = {"env": {"SECRET": "x"}, "pass_fds": (secret,)}
        confined = workspace.confined(*argv, **options)
        unconfined = workspace.maxwell("run", *argv, **options)  # type: ignore[arg-type]
    assert (confined.returncode, unconfined.returncode) == (0, 0), (
        confined.stderr + unconfined.stderr
    )
    return json.loads(confined.stdout), json.loads(unconfined.stdout)


@pytest.mark.parametrize("attempt", ATTEMPTS)
def test_probe_fails_only_in_sandbox(
    attempt: str, probe_errors: tuple[dict[str, str], dict[str, str]]
) -> None:
    confined, unconfined = probe_errors
    assert attempt not in unconfined
    assert attempt in confined


def test_working_directory_is_writable(workspace: Workspace) -> None:
    (workspace.work / "in").write_text("5")
    program = (
        "import sys; open('out', 'w').write(open('in').read() + sys.stdin.read()); sys.exit(3)"
    )
    result = workspace.confined("--", sys.executable, "-c", program, input="7")
    assert result.returncode == 3, result.stderr
    assert (workspace.work / "out").read_text() == "57"
    assert "no network except model calls" in result.stderr


def test_only_allowed_variables_are_passed(any_start: Workspace) -> None:
    program = "import json, os; print(json.dumps(sorted(os.environ)))"
    env = {"LANG": "C.UTF-8", "TERM": "dumb", "SECRET": "x", "WANTED": "y"}
    env["PYTHONUNBUFFERED"] = "1"
    env_options = ("--env", "WANTED", "--env", "MADE=z")
    result = any_start.confined(*env_options, "--", sys.executable, "-c", program, env=env)
    names = "HOME LANG MADE MAXWELL_GUEST_API PATH PWD PYTHONPATH PYTHONUNBUFFERED TERM WANTED"
    of_a_task = ("MAXWELL_TASK_", "MAXWELL_INDEX")
    own = [name for name in json.loads(result.stdout) if not name.startswith(of_a_task)]
    assert own == names.split(), result.stderr


def test_home_exposes_only_interpreter(any_start: Workspace) -> None:
    home = Path("~").expanduser()
    program = f"import os; print(os.path.exists({str(home)!r}) and os.listdir({str(home)!r}))"
    # The sandbox also provides the Python on PATH, which may be another installation.
    environ = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    result = any_start.confined("--", sys.executable, "-c", program, env=environ)
    assert result.returncode == 0, result.stderr
    seen = set(eval(result.stdout) or ())
    needed = {Path(sys.base_prefix), Path(sys.prefix)}
    roots = {path.relative_to(home).parts[0] for path in needed if home in path.parents}
    assert seen <= roots


def test_private_files_are_hidden_from_root(any_start: Workspace) -> None:
    """This matters only for root, since other users cannot read these files anyway."""
    program = """
import os
for directory, _, names in os.walk('/etc'):
    for name in names:
        path = os.path.join(directory, name)
        try:
            if not os.stat(path).st_mode & 0o004:
                open(path, 'rb').close()
                print(path)
        except OSError:
            pass
"""
    result = any_start.confined("--", sys.executable, "-c", program)
    assert (result.returncode, result.stdout) == (0, ""), result.stderr
    if os.getuid() == 0:
        unconfined = subprocess.run(
            [sys.executable, "-c", program], capture_output=True, check=True
        )
        assert unconfined.stdout


@pytest.mark.parametrize(
    "directory",
    [
        pytest.param("/", marks=pytest.mark.slow),
        "~",
        pytest.param("/usr", marks=pytest.mark.slow),
        pytest.param("/tmp", marks=pytest.mark.slow),
        pytest.param("/etc/ssl", marks=pytest.mark.slow),
    ],
)
def test_unsafe_working_directory_is_rejected(directory: str, workspace: Workspace) -> None:
    here = Workspace(workspace.home, Path(directory.replace("~", str(workspace.home))))
    result = here.maxwell("run", "--confine", "--", "true")
    assert result.returncode == 2, result.stderr
    assert "MX1060" in result.stderr
    assert "hint: " in result.stderr


def test_missing_kernel_support_is_reported(workspace: Workspace) -> None:
    """An outer sandbox simulates a kernel without user namespaces."""
    argv = ["bwrap", "--unshare-user", "--disable-userns", "--dev-bind", "/", "/"]
    result = subprocess.run(
        [
            *([] if sandbox_error() else argv),
            *(sys.executable, "-m", "maxwell", "run", "--confine", "--", "true"),
        ],
        cwd=workspace.work,
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 2, result.stderr
    expected = sandbox_error() or "sandbox: the user namespace limit was reached"
    assert str(expected) in result.stderr
    assert "MX1061" in result.stderr


def test_unprivileged_user_can_confine_to_mount(workspace: Workspace) -> None:
    """When run as root, the test drops privileges in a user namespace."""
    skip_without_sandbox()
    user = os.getuid() or 1000
    (workspace.work / "mounted").mkdir()
    argv = ["--unshare-user", "--uid", str(user), "--gid", str(user), "--dev-bind", "/", "/"]
    argv += ["--tmpfs", str(workspace.work / "mounted"), "--chdir", str(workspace.work / "mounted")]
    program = "import os; open('made', 'w'); print(os.getuid(), os.listdir(), os.listdir('..'))"
    inner = ["run", "--confine", "--", sys.executable, "-c", program]
    result = subprocess.run(
        ["bwrap", *argv, sys.executable, "-m", "maxwell", *inner],
        env={**os.environ, "HOME": str(workspace.home)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert (result.returncode, result.stdout) == (0, f"{user} ['made'] ['mounted']\n"), (
        result.stderr
    )


def test_python_api_supports_confine(workspace: Workspace) -> None:
    skip_without_sandbox()
    (workspace.work / "run").mkdir()
    program = (
        "import os; print(os.path.exists('../secret'), sorted(os.environ)); open('run/new', 'w')"
    )
    result = maxwell.run(
        [sys.executable, "-c", program],
        confine=True,
        cwd=workspace.work,
        env={"PATH": os.environ["PATH"], "LANG": "C.UTF-8", "MINE": "x"},
        out=workspace.work / "run",
        capture_output=True,
        text=True,
    )
    names = ["HOME", "LANG", "MAXWELL_GUEST_API", "MINE", "PATH", "PWD", "PYTHONPATH"]
    assert result.stdout == f"False {names}\n"
    assert result.returncode == 1
    assert "Read-only file system: 'run/new'" in result.stderr
    assert (workspace.work / "run" / "report.json").exists()
