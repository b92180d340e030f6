"""A library is shared only where its import would have the same result in the task."""

import pytest

from support.runtimes.command.preload.project import NOT_SHARED, SHARED, TASKS

pytestmark = pytest.mark.slow

PRINT_VALUE = "import lib; print(lib.VALUE)"
READ_MODE = "import os; VALUE = os.getenv('MODE')"


def assert_one_warning(project, words):
    assert [words in text for text in project.warnings] == [True], project.warnings


def test_lazy_imports_and_those_of_later_tasks_are_learned(project):
    project.install("lib/__init__.py", "def call():\n from . import lazy")
    project.install("lib/lazy.py", "print('lazy')")
    project.install("other.py", "print('other')")
    source = """
        import lib, sys
        print(hasattr(lib, "lazy"), "other" in sys.modules)
        lib.call()
        if sys.argv[1] in "bd":
            import other
    """
    project.write("agent.py", source)
    project.run_both()
    assert project.shared("lib.lazy") == SHARED
    assert project.shared("other") == [False, False, False, True]


def test_dependency_does_not_bring_the_library_that_loaded_it(project):
    project.install("base.py", "print('base')")
    project.install("first.py", "import base; print('first')")
    project.install("second.py", "import base; print('second')")
    names = {"a": ["first"], "b": ["second"], "c": ["second"], "d": ["base", "second", "first"]}
    project.write("agent.py", f"import sys\nfor name in {names}[sys.argv[1]]: __import__(name)")
    project.run_both()
    assert project.shared("base") == SHARED
    assert project.shared("first", "d") == project.shared("second", "c") == [True]


def test_usual_preamble_keeps_nothing_from_being_shared(project):
    modules = "argparse, asyncio, concurrent.futures, importlib.metadata, logging.handlers, sqlite3"
    project.install("lib.py", f"import {modules}, urllib.request")
    source = f"""
        import io, logging, os, pathlib, random, sys, warnings
        sys.path.insert(0, str(pathlib.Path(__file__).parent / "src"))
        sys.stdout = io.TextIOWrapper(sys.stdout.buffer, encoding="utf-8")
        sys.stderr = sys.stdout
        logging.basicConfig(level=logging.INFO)
        warnings.simplefilter("ignore")
        os.environ["OWN_SETTING"] = sys.argv[1]
        random.seed(0)
        import {modules}, lib
    """
    project.write("agent.py", source)
    project.run_both()
    assert (project.shared("lib"), project.warnings) == (SHARED, [])


REPEATED = {
    "constant variable": READ_MODE,
    "presence of a column": "import os; VALUE = 'MAXWELL_TASK_TASK' in os.environ",
    "own prefix": "import os; VALUE = [v for k, v in os.environ.items() if k.startswith('MOD')]",
    "set variable": "import os; os.environ['SET'] = VALUE = 'yes'; del os.environ['MODE']",
    "common directory": "import os; VALUE = os.getcwd()",
    "missing file": "import os; VALUE = os.path.exists('settings.ini')",
    "output": "import os, sys; print('a'); os.write(1, b'b'); VALUE = sys.stderr.write('c')",
    "warning": "import warnings; warnings.warn('old'); VALUE = 1",
    "filter": "import warnings; warnings.filterwarnings('ignore', 'noise'); VALUE = 1",
    "basic logging": "import logging; VALUE = logging.basicConfig(format='lib: %(msg)s')",
    "search path": "import sys; sys.path.append('/plugins'); VALUE = 1",
    "kept arguments": "import sys; VALUE = sys.argv",
    "seeded generator": "import random; VALUE = random.Random(1).random()",
    "log handler": (
        "import logging, sys; VALUE = logging.getLogger('lib')\n"
        "VALUE.addHandler(logging.StreamHandler(sys.stdout))"
    ),
}


@pytest.mark.parametrize("name", REPEATED)
def test_effect_is_repeated_in_each_task(project, name):
    project.install("lib.py", REPEATED[name])
    source = """
        import logging, os, sys, warnings
        print(os.getenv("SET"), os.getenv("MODE"), sys.path[-1], flush=True)
        import lib
        print(lib.VALUE, os.getenv("SET"), os.getenv("MODE"), sys.path[-1])
        logging.getLogger("lib").warning(sys.argv[1])
        warnings.warn("noise")
    """
    project.write("agent.py", source)
    assert {result.code for result in project.run_both(env={"MODE": "fast"})} == {0}
    assert (project.shared("lib"), project.warnings) == (SHARED, [])


LEFT_OUT = {
    "reads MAXWELL_TASK_TASK": "import os; VALUE = os.environ['MAXWELL_TASK_TASK']",
    "reads MODE": READ_MODE,
    "reads SERVICE_TOKEN": "import os; VALUE = os.environb[b'SERVICE_TOKEN']",
    "keeps MODE": "import os; VALUE = dict(os.environ)['MODE']",
    "differs between tasks": "import os; VALUE = 'b' == os.environ.copy()['MODE']",
    "reads the command line": "import sys; VALUE = sys.argv[1]",
    "reads the script's path": "import __main__; VALUE = __main__.__file__",
    "reads standard input": "import sys; VALUE = sys.stdin.read()",
    "reads agent.py": "VALUE = open('agent.py').read()",
    "writes log": "VALUE = open('log', 'w').write('x')",
    "starts a thread": (
        "import signal, threading\n"
        "(thread := threading.Thread(target=signal.pause, daemon=True)).start(); VALUE = 1"
    ),
    "keeps a file or connection open": "import socket; pair = socket.socketpair(); VALUE = 1",
    "opens a connection": "import socket; VALUE = socket.socket(socket.AF_UNIX).connect_ex('none')",
    "starts a process": "import os; VALUE = os.system('echo $MODE')",
    "seeds random numbers": "import random; random.seed(1); VALUE = random.random()",
    "draws": "import uuid; VALUE = len(uuid.uuid4().hex)",
    "keeps its process ID": "import os; NAME = f'worker-{os.getpid()}'; VALUE = 1",
    "handles a signal": "import signal; VALUE = signal.signal(signal.SIGTERM, print)",
    "configures the root logger": "import logging; VALUE = logging.root.setLevel(1)",
    "replaces a standard stream": "import sys; sys.stdout = sys.stderr; VALUE = 1",
    "warns the code": "import warnings; VALUE = warnings.warn('old', DeprecationWarning, 2)",
}


@pytest.mark.parametrize("reason", LEFT_OUT)
def test_library_is_left_out_and_others_are_shared(project, reason):
    project.install("base.py")
    project.install("lib.py", f"import base\n{LEFT_OUT[reason]}")
    project.install("client.py", "import lib")
    project.install("other.py")
    project.write("agent.py", f"{PRINT_VALUE}; import client, other")
    results = project.run_both(env={"MODE": "{task}", "SERVICE_TOKEN": "fake-token"})
    assert {result.code for result in results} == {0}
    assert project.shared("lib") == project.shared("client") == NOT_SHARED
    assert project.shared("base") == project.shared("other") == SHARED
    assert_one_warning(project, reason)


@pytest.mark.parametrize(
    ("preparation", "library", "reason"),
    [
        ("os.environ['MODE'] = task", READ_MODE, "reads MODE, which the task sets"),
        ("time.sleep = print", "from time import sleep as VALUE", "may use time.sleep"),
        ("base.MODE = task", "import base; VALUE = base.MODE", "may use base.MODE"),
        ("os.chdir('/')", "import os; VALUE = os.getcwd()", "reads the working directory"),
        ("sys.modules['extra'] = os", "import extra; VALUE = extra.__name__", "own module extra"),
        ("sys.path.insert(0, 'own')", "import extra; VALUE = extra.__file__", "own module extra"),
    ],
)
def test_script_prepares_an_import(project, preparation, library, reason):
    project.install("base.py", "MODE = None")
    project.install("extra.py")
    project.install("lib.py", library)
    project.write("own/extra.py", "")
    start = "import base, os, sys, time; task = sys.argv[1]"
    project.write("agent.py", f"{start}\n{preparation}\n{PRINT_VALUE}")
    assert {result.code for result in project.run_both()} == {0}
    assert (project.shared("lib"), project.shared("base")) == (NOT_SHARED, SHARED)
    assert_one_warning(project, reason)


def test_only_a_later_task_prepares_an_import(project):
    project.install(
        "base.py", f"import os; os.environ['N'] = os.getenv('N', '') + 'x'\n{READ_MODE}"
    )
    project.install("lib.py", "from base import VALUE")
    preparation = "import os, sys\nif sys.argv[1] == 'c': os.environ['MODE'] = 'slow'"
    project.write("agent.py", f"{preparation}\n{PRINT_VALUE}; print(os.environ['N'])")
    assert project.run_both()[2].stdout == "slow\nx\n"
    assert project.shared("lib") == [False, True, False, True]
    assert_one_warning(project, "the import of base reads MODE")


SETTINGS = "_mode = 0; TABLE = {}\ndef use(x):\n global _mode; _mode = x\ndef get(): return _mode"
LOGGER = "import logging; log = logging.getLogger('lib'); log.addHandler(logging.StreamHandler())"
IN_TASK_C = "import os, sys\nif sys.argv[1] == 'c':"
ORDERS = {
    "private setting": (SETTINGS, "import lib; lib.use(1); import lib.sub; print(lib.sub.VALUE)"),
    "table": (SETTINGS, "import lib; lib.TABLE[1] = 1; import lib.sub; print(lib.sub.VALUE)"),
    "replaced attribute": (f"{SETTINGS}\nsub = 1", "import lib; print(lib.sub); import lib.sub"),
    "patched class": (
        "import json; VALUE = json.JSONEncoder.default",
        f"import json; json.JSONEncoder.default = str; {PRINT_VALUE}",
    ),
    "import hook": (
        "",
        "import sys\nclass Hook:\n def find_spec(name, *_): name == 'lib' and print(name)\n"
        "sys.meta_path.insert(0, Hook); import lib",
    ),
    "odd attributes": (
        "class Odd: __dict__ = 1\nodd = Odd(); globals()[1] = []",
        "import lib, csv",
    ),
    "other release of a known library": ("import torch", "import lib"),
    "stub": (
        "try: import optional; VALUE = 1\nexcept ImportError: VALUE = 0",
        f"import sys; sys.modules['optional'] = sys; {PRINT_VALUE}",
    ),
    "listed variables": (
        "import os; VALUE = [name for name in os.environ if name.startswith('LIB_')]",
        f"{IN_TASK_C} os.environ['LIB_A'] = '1'\n{PRINT_VALUE}",
    ),
    "plugin": (
        "from importlib.metadata import entry_points; VALUE = entry_points(group='lib').names",
        PRINT_VALUE,
    ),
    "logging configuration": (
        LOGGER,
        "import logging.config as c; c.dictConfig({'version': 1}); import lib; lib.log.error('x')",
    ),
    "replaced stream": (
        LOGGER,
        "import sys; sys.stderr = sys.stdout; import lib; lib.log.error('x')",
    ),
    "logger of a second import": (
        f"{LOGGER}; {READ_MODE}",
        f"{IN_TASK_C} os.environ['MODE'] = '1'\nimport lib; lib.log.error('x')",
    ),
    "first finalizer": (
        "import weakref; weakref.finalize(int, bool)",
        "import sys\nif sys.argv[1] == 'a': import lib\n"
        "import weakref; weakref.finalize(int, print)",
    ),
    "fork handler": ("import os; os.register_at_fork(after_in_child=os.stat)", "import lib"),
}


@pytest.mark.parametrize("name", ORDERS)
def test_import_follows_what_the_task_did_before(project, name):
    library, script = ORDERS[name]
    project.install("lib/__init__.py", library)
    project.install("lib/sub.py", "import lib; VALUE = lib.get(), dict(lib.TABLE)")
    project.install("torch.py")
    project.write("own.egg-info/PKG-INFO", "Name: own\n")
    project.write("own.egg-info/entry_points.txt", "[lib]\nmine = own\n")
    project.write("agent.py", script)
    assert {result.code for result in project.run_both()} == {0}


def test_variable_of_native_code(project):
    project.borrow("numpy")
    project.install("lib.py", "import numpy; VALUE = 1")
    project.install("other.py", "import contextvars, datetime")
    preparation = "import os; os.environ['OMP_NUM_THREADS'] = '1'"
    project.write("agent.py", f"{preparation}\n{PRINT_VALUE}; import other")
    assert {result.code for result in project.run_both()} == {0}
    assert project.shared("lib") == NOT_SHARED
    assert project.shared("other") == SHARED
    assert_one_warning(project, "may read OMP_NUM_THREADS")


def test_gevent_starts_the_ordinary_way(project):
    project.install("gevent/__init__.py")
    project.install("gevent/monkey.py")
    project.write("agent.py", "from gevent import monkey")
    project.run_both()
    assert project.shared("gevent") == NOT_SHARED
    assert_one_warning(project, "the ordinary way: gevent.monkey patches")


@pytest.mark.parametrize(
    ("library", "shared"),
    [
        ("import os; VALUE = os.getcwd()", NOT_SHARED),
        ("import os; VALUE = os.path.exists('plugin.py')", [False, True, False, True]),
        (
            "try: from plugin import VALUE\nexcept ImportError: VALUE = 0",
            [False, True, False, True],
        ),
    ],
)
def test_directories_differ(project, library, shared):
    project.install("lib.py", library)
    for task in TASKS:
        project.write(f"{task}/agent.py", PRINT_VALUE)
    project.write("c/plugin.py", "VALUE = 1")
    project.run_both(cwd=project.directory / "{task}")
    assert (project.shared("lib"), len(project.warnings)) == (shared, 1)


@pytest.mark.tier("ci")
def test_known_library_gets_each_tasks_directory(project):
    project.install("lib.py", "from multiprocessing import process")
    for task in TASKS:
        project.write(f"{task}/agent.py", "import lib; print(lib.process.ORIGINAL_DIR)")
    project.run_both(cwd=project.directory / "{task}")
    assert (project.shared("lib"), project.warnings) == (SHARED, [])


@pytest.mark.parametrize("name", ["lib", "queue", "json"])
def test_task_has_its_own_module_of_that_name(project, name):
    project.install("lib.py")
    for task in TASKS:
        project.write(f"{task}/agent.py", f"import {name}; print({name}.__file__)")
    project.write(f"c/{name}.py", "")
    assert f"/c/{name}.py" in project.run_both(cwd=project.directory / "{task}")[2].stdout
    assert_one_warning(project, f"its own module {name}")


def test_own_and_editable_code_runs_afresh(project):
    project.install("lib.py")
    project.install("host.py", "import editable")
    (project.packages / "editable.pth").write_text(str(project.directory / "src"))
    for name in ("own.py", "src/editable.py"):
        project.write(name, "import lib, os; VALUE = os.getpid()")
    source = "import host, editable, os, own; print(editable.VALUE == own.VALUE == os.getpid())"
    project.write("agent.py", source)
    assert {result.stdout for result in project.run()} == {"True\n"}
    assert project.shared("lib") == SHARED


def test_library_loads_dotenv_in_each_task(project):
    project.borrow("dotenv")
    project.install("lib.py", "import dotenv; dotenv.load_dotenv()")
    project.install("reader.py", READ_MODE)
    project.write("../.env", "MODE=file\nGIVEN=file\n")
    source = "import lib, reader, os; print(reader.VALUE, os.getenv('GIVEN'))"
    project.write("agent.py", source)
    assert project.run_both(env={"GIVEN": "{task}"})[-1].stdout == "file d\n"
    assert (project.shared("lib"), project.shared("reader")) == (SHARED, NOT_SHARED)


@pytest.mark.tier("ci")
def test_random_numbers_are_independent_but_the_hash_seed_is_shared(project):
    project.borrow("numpy")
    imports = "import multiprocessing, numpy.random, random, tempfile, uuid"
    project.install("lib.py", f"{imports}\nOWN = random.Random(); tempfile.gettempdir()")
    source = f"""
        import lib
        {imports}
        print(hash("text"), random.random(), lib.OWN.random(), numpy.random.random(), uuid.uuid4())
        print(tempfile.mktemp(), multiprocessing.current_process().authkey.hex())
        assert (numpy.ones((300, 300)) @ numpy.ones((300, 300))).min() == 300
    """
    project.write("agent.py", source)
    results = project.run()
    assert not project.warnings, project.warnings[0]
    columns = zip(*(result.stdout.split() for result in results), strict=True)
    assert [len(set(column)) for column in columns] == [1, 4, 4, 4, 4, 4, 4]
    assert (project.shared("lib"), project.status.batch.succeeded) == (SHARED, 4)


def test_script_seeds_its_own_random_numbers(project):
    project.borrow("numpy")
    source = """
        import random
        random.seed(1)
        import numpy
        numpy.random.seed(1)
        print(random.random(), numpy.random.random())
    """
    project.write("agent.py", source)
    assert {result.code for result in project.run_both()} == {0}


def test_submodules_that_python_imports_lazily_are_found(project):
    project.install("lib/__init__.py")
    project.install("lib/part.py", "VALUE = 1")
    source = """
        __lazy_modules__ = ["email", "lib.part"]
        import concurrent.futures, lib.part
        from concurrent.futures import thread
        from email import utils
        print(lib.part.VALUE, thread.__name__, utils.quote("a"))
        print(concurrent.futures.ProcessPoolExecutor, concurrent.futures.process.BrokenProcessPool)
    """
    project.write("agent.py", source)
    assert {result.code for result in project.run_both()} == {0}
    assert project.warnings == []
