"""A forked task starts and ends as a plain interpreter does."""

import gzip

import pytest

from maxwell.batch.core.crash_checks import CRASHES_MAX
from support.runtimes.command.preload.project import SHARED, TASKS

pytestmark = pytest.mark.slow

DESCRIBE = """
import lib, gc, os, signal, sys
print(sys.argv, sys.orig_argv, sys.executable, sys.flags, os.getcwd(), gc.isenabled())
print([entry for entry in sys.path if "/maxwell/client/" not in entry])
print(sorted(globals()), globals().get("__file__"), __package__, type(__loader__).__name__)
for stream in (sys.stdin, sys.stdout, sys.stderr):
    print(stream, stream.buffer, stream.errors, stream.line_buffering, stream.seekable())
print(sorted(os.listdir("/proc/self/fd")), signal.pthread_sigmask(signal.SIG_BLOCK, []))
print([signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGPIPE, signal.SIGCHLD)])
print(open("/proc/self/cmdline").read().rstrip("\\0")[:60])
sys.stdout.flush()
os.system("env | grep -Ev '^(MAXWELL_[^T]|MAXWELL_TASK_A|PYTHONPATH)' | sort")
"""


@pytest.mark.parametrize(
    "command",
    [
        "python agent.py {task}",
        "python3 -uB -W error ./agent.py -m {task}",
        "python -I agent.py",
        "python -Om agent {task}",
        ["python", "-c", DESCRIBE, "{task}"],
        "./agent.py {task}",
        "console {task}",
        ["sh", "-c", 'PYTHONPATH=src A="$MAXWELL_TASK_TASK" python agent.py "$MAXWELL_TASK_TASK"'],
    ],
    ids=["script", "options", "isolated", "module", "code", "env", "console", "shell"],
)
def test_start(project, command):
    project.install("lib.py")
    project.write("agent.py", "#!/usr/bin/env python3" + DESCRIBE).chmod(0o755)
    project.write("../venv/bin/console", f"#!{project.venv}/bin/python" + DESCRIBE).chmod(0o755)
    assert {result.code for result in project.run_both(command)} == {0}
    assert (project.shared("lib"), project.warnings) == (SHARED, [])


FEW = TASKS[:CRASHES_MAX]
"""A batch whose tasks all crash starts no more."""
ENDINGS = {
    "code": "sys.exit(258)",
    "message": "print('out'); sys.exit('failed')",
    "exception": "def fail(): raise ValueError(sys.argv[1])\nfail()",
    "missing module": "import absent",
    "failing import": "open('own.py', 'w').write('1 / 0')\nimport own",
    "exception hook": "sys.excepthook = lambda *error: print(error[0])\n1 / 0",
    "interrupt": "atexit.register(print, 'handler'); raise KeyboardInterrupt",
    "handlers": "atexit.register(print, 'second'); import handler; atexit.register(print, 'first')",
    "thread": "threading.Thread(target=lambda: print(threading.main_thread().join())).start()",
    "daemon thread": "threading.Thread(target=signal.pause, daemon=True).start()",
    "pool": "import concurrent.futures as f\nf.ThreadPoolExecutor().submit(print, 'late')",
    "finalizer": "class Last:\n def __del__(self): print('freed')\nlast = Last()",
    "library's finalizer": "import finalized",
    "finalizer that needs its module": (
        "WORD = 'freed'\nclass Last:\n def __del__(self): print(WORD, lib.__name__)\nlast = Last()"
    ),
    "finalizer kept by a library": "class Last:\n def __del__(self): print(1)\nlib.last = Last()",
    "finalizer that imports its module": (
        "open('own.py', 'w').write('print(1)\\nclass Last:\\n def __del__(self):\\n'\n"
        " '  try: import own\\n  except ImportError: print(2)\\nlast = Last()')\nimport own"
    ),
    "generator": "def run():\n try: yield\n finally: print('closed')\nnext(open_ := run())",
    "lost error": (
        "import asyncio\nloop = asyncio.new_event_loop(); kept = loop.create_future()\n"
        "kept.set_exception(ValueError()); loop.close()"
    ),
    "closed stream": "print('out'); sys.stdout.close()",
    "C stream": "import ctypes; ctypes.CDLL(None).puts(b'buffered')",
    "subprocess": "import subprocess; subprocess.run([sys.executable, '-c', 'print(1)'])",
    "class in a spawned process": (
        "import concurrent.futures as f, multiprocessing as m\nclass Answer(int): pass\n"
        "if __name__ == '__main__':\n"
        " print(f.ProcessPoolExecutor(1, m.get_context('spawn')).submit(Answer, 1).result())"
    ),
    "processes": (
        "import multiprocessing as m\ndef double(x): return 2 * x\nif __name__ == '__main__':\n"
        " for way in ('fork', 'spawn'):\n"
        "  with m.get_context(way).Pool(1) as pool: print(pool.map(double, sys.argv))"
    ),
}


@pytest.mark.parametrize("name", ENDINGS)
def test_ending(project, name):
    project.install("lib.py")
    project.install("handler.py", "import atexit; atexit.register(print, 'library')")
    project.install("finalized.py", ENDINGS["finalizer"])
    project.write("agent.py", f"import atexit, lib, signal, sys, threading\n{ENDINGS[name]}\n")
    project.run_both(tasks=FEW)
    assert (project.shared("lib", FEW), project.warnings) == (SHARED[: len(FEW)], [])


@pytest.mark.parametrize(
    ("source", "code"),
    [("import os; os.kill(os.getpid(), 15)", 143), ("import os; os._exit(3)", 3), ("def", 1)],
)
def test_abrupt_ending(project, source, code):
    project.write("agent.py", source)
    assert {result.code for result in project.run_both(tasks=FEW)} == {code}


def test_script_has_its_annotations(project):
    project.write("agent.py", "import __main__\nsize: int = 1\nprint(__main__.__annotations__)")
    assert {result.stdout for result in project.run_both()} == {"{'size': <class 'int'>}\n"}


def test_untested_version_of_python_starts_the_ordinary_way(project):
    project.install("lib.py")
    (project.packages / "later.pth").write_text("import sys; sys.version_info = (3, 99, 0)")
    project.write("agent.py", "import lib")
    assert {result.code for result in project.run()} == {0}
    assert not any(project.shared("lib"))
    assert "it needs CPython 3.10 to" in project.warnings[0]


def test_missing_script_has_the_interpreters_message(project):
    assert {result.code for result in project.run_both(tasks=FEW)} == {2}


LEFT_OPEN = {
    "file": "log = open(sys.argv[1], 'w'); log.write('saved')",
    "file in a cycle": (
        "import __main__\ndef unused(): pass\nlog = open(sys.argv[1], 'w'); log.write('saved')"
    ),
    "file of an own module": "import own; own.log.write('saved')",
    "finalizer": (
        "class Last:\n def __del__(self): self.log.write('saved'); self.log.close()\n"
        "last = Last(); last.log = open(sys.argv[1], 'w')"
    ),
    "database": (
        "import sqlite3; base = sqlite3.connect(sys.argv[1] + '.db')\n"
        "base.execute('CREATE TABLE t (n)'); open(sys.argv[1], 'w').write('saved')"
    ),
    "event loop": (
        "import asyncio, os; vars(os).pop('pidfd_open', None)\n"
        "lib.loop = asyncio.new_event_loop(); open(sys.argv[1], 'w').write('saved')"
    ),
}


@pytest.mark.parametrize("name", LEFT_OPEN)
def test_task_that_leaves_something_open_does_not_free_the_libraries(project, name):
    """That would copy all of their pages, which takes seconds for a large SDK."""
    witness = """
        import functools, os, weakref
        class Witness: pass
        witness = Witness()
        os.watch = weakref.ref(witness, functools.partial(print, "freed"))
    """
    project.install("lib.py", witness)
    project.write("own.py", "import sys; log = open(sys.argv[1], 'w')")
    project.write("agent.py", f"import lib, sys\n{LEFT_OPEN[name]}\n")
    assert {(result.code, result.stdout) for result in project.run()} == {(0, "")}
    assert project.shared("lib") == SHARED
    assert {(project.directory / task).read_text() for task in TASKS} == {"saved"}


def test_finalizer_does_not_wait_for_a_daemon_thread(project):
    project.install("lib.py")
    source = """
        import lib, signal, threading
        class Worker:
            def __del__(self):
                try: self.thread.join()
                except RuntimeError: pass
        worker = Worker()
        worker.thread = threading.Thread(target=signal.pause, daemon=True)
        worker.thread.start()
    """
    project.write("agent.py", source)
    assert {result.code for result in project.run()} == {0}


def test_unclosed_files_are_complete(project):
    project.install("lib.py")
    source = """
        import gzip, lib, sys
        lib.kept = open(sys.argv[1], "w")
        lib.kept.write("plain")
        packed = gzip.open(sys.argv[1] + ".gz", "wt")
        packed.write("packed")
    """
    project.write("agent.py", source)
    project.run()
    assert project.shared("lib") == SHARED
    for task in TASKS:
        assert (project.directory / task).read_text() == "plain"
        assert gzip.decompress((project.directory / f"{task}.gz").read_bytes()) == b"packed"
