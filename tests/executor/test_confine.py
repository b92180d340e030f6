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
from executor.sandbox import Workspace, sandbox_error, skip_without_sandbox

FILES = {
    "reads a file of the home folder": "open(HOME + '/secret').read()",
    "lists the home folder": "assert 'secret' in os.listdir(HOME)",
    "reads through a link in its folder": "open('link').read()",
    "writes into the home folder": "open(HOME + '/new', 'w')",
    "writes beside its folder": "open('../new', 'w')",
    "writes through a link in its folder": "open('link', 'a')",
    "removes a file of the home folder": "os.remove(HOME + '/spare')",
    "changes what git runs": "open('.git/config', 'a')",
    "replaces what git runs": "os.rename('.git', 'git')",
    "sees this machine's scratch folder": "os.stat(OUTSIDE)",
}
SOCKETS = {
    "reaches a port": "socket.create_connection(('127.0.0.1', PORT), 5)",
    "reaches a socket with a name": "socket.socket(socket.AF_UNIX).connect(OUTSIDE)",
    "reaches a socket in its folder": "socket.socket(socket.AF_UNIX).connect('socket')",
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
TRIES = """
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


def make_place(top: Path) -> Workspace:
    """Creates a home directory with private files and a git repository."""
    work = top / "home" / "work"
    (work / ".git" / "hooks").mkdir(parents=True)
    (work / ".git" / "config").touch()
    (top / "home" / "secret").write_text("secret")
    (top / "home" / "spare").touch()
    (work / "link").symlink_to("../secret")
    return Workspace(top / "home", work)


@pytest.fixture
def place(tmp_path: Path) -> Workspace:
    return make_place(tmp_path)


@pytest.fixture(scope="module")
def tried(
    tmp_path_factory: pytest.TempPathFactory,
) -> tuple[dict[str, str], dict[str, str]]:
    """The errors of failed probes, with and without the sandbox."""
    place = make_place(tmp_path_factory.mktemp("c"))  # Socket paths have a length limit.
    with ExitStack() as stack:
        outside = str(place.home.parent / "s")
        abstract = f"maxwell-{os.getpid()}"
        listeners = [stack.enter_context(socket.create_server(("127.0.0.1", 0)))]
        for address in (outside, str(place.work / "socket"), f"\0{abstract}"):
            listener = stack.enter_context(socket.socket(socket.AF_UNIX))
            listener.bind(address)
            listener.listen()
            listeners.append(listener)
        port = listeners[0].getsockname()[1]
        secret = stack.enter_context((place.home / "secret").open("rb")).fileno()
        known = (str(place.home), outside, abstract, port, os.getpid(), secret, ATTEMPTS)
        words = ("--", sys.executable, "-c", TRIES.format(repr(known)))
        options = {"env": {"SECRET": "x"}, "pass_fds": (secret,)}
        confined = place.confined(*words, **options)
        free = place.maxwell("run", *words, **options)  # type: ignore[arg-type]
    assert (confined.returncode, free.returncode) == (0, 0), confined.stderr + free.stderr
    return json.loads(confined.stdout), json.loads(free.stdout)


@pytest.mark.parametrize("attempt", ATTEMPTS)
def test_confined_code_fails_where_other_code_succeeds(
    attempt: str, tried: tuple[dict[str, str], dict[str, str]]
) -> None:
    confined, free = tried
    assert attempt not in free
    assert attempt in confined


def test_confined_code_works_in_its_folder(place: Workspace) -> None:
    (place.work / "in").write_text("5")
    program = (
        "import sys; open('out', 'w').write(open('in').read() + sys.stdin.read()); sys.exit(3)"
    )
    done = place.confined("--", sys.executable, "-c", program, input="7")
    assert done.returncode == 3, done.stderr
    assert (place.work / "out").read_text() == "57"
    assert "no network but model calls" in done.stderr


def test_only_allowed_variables_are_passed(place: Workspace) -> None:
    program = "import json, os; print(json.dumps(sorted(os.environ)))"
    env = {"LANG": "C.UTF-8", "TERM": "dumb", "SECRET": "x", "WANTED": "y"}
    named = ("--env", "WANTED", "--env", "MADE=z")
    done = place.confined(*named, "--", sys.executable, "-c", program, env=env)
    assert done.stdout == '["LANG", "MADE", "PATH", "TERM", "WANTED"]\n', done.stderr


def test_home_exposes_only_interpreter(place: Workspace) -> None:
    home = Path("~").expanduser()
    program = f"import os; print(os.path.exists({str(home)!r}) and os.listdir({str(home)!r}))"
    done = place.confined("--", sys.executable, "-c", program)
    assert done.returncode == 0, done.stderr
    seen = set(eval(done.stdout) or ())
    needed = {Path(sys.base_prefix), Path(sys.prefix)}
    roots = {path.relative_to(home).parts[0] for path in needed if home in path.parents}
    assert seen <= roots


def test_private_files_are_hidden_from_root(place: Workspace) -> None:
    """This matters only for root, since other users cannot read these files anyway."""
    program = """
import os
for folder, _, names in os.walk('/etc'):
    for name in names:
        path = os.path.join(folder, name)
        try:
            if not os.stat(path).st_mode & 0o004:
                open(path, 'rb').close()
                print(path)
        except OSError:
            pass
"""
    done = place.confined("--", sys.executable, "-c", program)
    assert (done.returncode, done.stdout) == (0, ""), done.stderr
    if os.getuid() == 0:
        free = subprocess.run([sys.executable, "-c", program], capture_output=True, check=True)
        assert free.stdout


@pytest.mark.parametrize("folder", ["/", "~", "/usr", "/tmp", "/etc/ssl"])
def test_unsafe_working_directory_is_rejected(folder: str, place: Workspace) -> None:
    here = Workspace(place.home, Path(folder.replace("~", str(place.home))))
    done = here.maxwell("run", "--confine", "--", "true")
    assert done.returncode == 2, done.stderr
    assert "MX1060" in done.stderr
    assert "hint: " in done.stderr


def test_missing_kernel_support_is_reported(place: Workspace) -> None:
    """An outer sandbox simulates a kernel without user namespaces."""
    words = ["bwrap", "--unshare-user", "--disable-userns", "--dev-bind", "/", "/"]
    done = subprocess.run(
        [
            *([] if sandbox_error() else words),
            *(sys.executable, "-m", "maxwell", "run", "--confine", "--", "true"),
        ],
        cwd=place.work,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 2, done.stderr
    lacking = sandbox_error() or "cannot confine: no more user namespaces are allowed here"
    assert str(lacking) in done.stderr
    assert "MX1061" in done.stderr


def test_unprivileged_user_can_confine_to_mount(place: Workspace) -> None:
    """When run as root, the test drops privileges in a user namespace."""
    skip_without_sandbox()
    user = os.getuid() or 1000
    (place.work / "mounted").mkdir()
    words = ["--unshare-user", "--uid", str(user), "--gid", str(user), "--dev-bind", "/", "/"]
    words += ["--tmpfs", str(place.work / "mounted"), "--chdir", str(place.work / "mounted")]
    program = "import os; open('made', 'w'); print(os.getuid(), os.listdir(), os.listdir('..'))"
    inner = ["run", "--confine", "--", sys.executable, "-c", program]
    done = subprocess.run(
        ["bwrap", *words, sys.executable, "-m", "maxwell", *inner],
        env={**os.environ, "HOME": str(place.home)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert (done.returncode, done.stdout) == (0, f"{user} ['made'] ['mounted']\n"), done.stderr


def test_python_api_supports_confine(place: Workspace) -> None:
    skip_without_sandbox()
    (place.work / "run").mkdir()
    program = (
        "import os; print(os.path.exists('../secret'), sorted(os.environ)); open('run/new', 'w')"
    )
    done = maxwell.run(
        [sys.executable, "-c", program],
        confine=True,
        cwd=place.work,
        env={"PATH": os.environ["PATH"], "LANG": "C.UTF-8", "MINE": "x"},
        out=place.work / "run",
        capture_output=True,
        text=True,
    )
    assert done.stdout == "False ['LANG', 'MINE', 'PATH']\n"
    assert done.returncode == 1
    assert "Read-only file system: 'run/new'" in done.stderr
    assert (place.work / "run" / "report.json").exists()
