"""A packaged function has the settings, classes and randomness that it has in a plain loop."""

import json
import subprocess
import sys
from textwrap import dedent

import pytest

from support.program import HANG_S, environment

pytestmark = [pytest.mark.slow, pytest.mark.tier("ci")]

HARNESS = """
import json, os, pathlib, subprocess, sys, tempfile
from maxwell.batch.functions.preparation import prepare

def jobs(function, count=1, **variables):
    (package,) = prepare(function, {"tasks": ["a"]}, print).packages
    home = pathlib.Path(tempfile.mkdtemp(dir="."))
    for name, content in package.files.items():
        (home / name).write_bytes(content)
    words = [sys.executable, home / "run.py"]
    environs = [os.environ | variables | {"MAXWELL_INDEX": str(n + 1)} for n in range(count)]
    return [json.loads(subprocess.check_output(words, env=env)) for env in environs]
"""
KEY = "sk-fake-0123456789"
SOLVER = """
import dataclasses, functools, http.client, os, tempfile, threading
import config, lib
from config import SHARED, SIZE

MODEL = "small"
FROM_VARIABLE = os.getenv("MODEL", "small")
KEY = os.environ["OPENAI_API_KEY"]
OPTIONS = {"key": KEY, "lock": threading.Lock(), "nested": {"heat": 0}, "old": 1}
STOPS = ["."]
PAIR = (1, [2])
LARGE = list(range(5_000))
WORK = tempfile.mkdtemp()
AGENT = lib.Agent("small", "Be brief.")
client = http.client.HTTPConnection("127.0.0.1", 1)
_lazy = None

@dataclasses.dataclass(frozen=True, slots=True)
class Frozen:
    heat: int = 0
FROZEN = Frozen()

class Style:
    tone = "dry"
    def word(self): return "a"

def configure(model):
    global MODEL
    MODEL = model

def connection():
    global _lazy
    _lazy = _lazy or http.client.HTTPConnection("127.0.0.1", 1)

def helper(n=1): return n

def solve(row):
    connection()
    options = {name: value for name, value in OPTIONS.items() if name not in ("key", "lock")}
    return [
        MODEL, FROM_VARIABLE, list(options.items()), STOPS, PAIR, sum(LARGE), AGENT.describe(),
        FROZEN.heat, Style.tone, Style().word(), helper(), SHARED, SIZE, config.SHARED, config.SIZE,
        globals().get("ADDED"), lib.HEAT, lib.settings.retries, lib.api_key == KEY,
    ]
"""
LIBRARY = """
import threading, types
HEAT = 0
api_key = base_url = None
settings = types.SimpleNamespace(retries=1)

class Agent:
    def __init__(self, model, instructions):
        self.model, self._instructions, self._lock = model, instructions, threading.Lock()
    def describe(self):
        return [self.model, self._instructions]
"""


@pytest.fixture
def run(tmp_path):
    """Runs a script that can call `jobs`, and returns its standard output and error."""
    (tmp_path / "site-packages").mkdir()
    (tmp_path / "site-packages/lib.py").write_text(LIBRARY)

    def run_script(script, **modules):
        files = {"harness": HARNESS, "solver": SOLVER, "config": "SIZE = 1; SHARED = [1]"} | modules
        files["main"] = f"import json, os\nfrom harness import jobs\n{dedent(script)}"
        for name, text in files.items():
            (tmp_path / f"{name}.py").write_text(dedent(text))
        path = f"{environment()['PYTHONPATH']}:{tmp_path}/site-packages"
        env = {"PYTHONPATH": path, "OPENAI_API_KEY": KEY, "TMPDIR": str(tmp_path)}
        words = [sys.executable, "-B", "main.py"]
        done = subprocess.run(
            words,
            cwd=tmp_path,
            env=env,
            capture_output=True,
            text=True,
            timeout=HANG_S,
            check=False,
        )
        return done.stdout if done.returncode == 0 else done.stderr

    return run_script


def printed(text):
    assert "Traceback" not in text, text
    return json.loads(text)


CHANGES = {
    "values": """
        solver.MODEL = solver.FROM_VARIABLE = solver.ADDED = "large"
        solver.PAIR = (2, [3])
        solver.FROZEN = solver.Frozen(1)
        solver.AGENT = lib.Agent("large", "Think.")
        config.SIZE, config.SHARED = 2, [1, 2]
    """,
    "contents": """
        solver.configure("large")
        solver.OPTIONS["nested"]["heat"] = solver.OPTIONS["new"] = solver.LARGE[7] = 2
        del solver.OPTIONS["old"]
        solver.STOPS.append("!")
        solver.PAIR[1].clear()
        config.SHARED.append(2)
    """,
    "code": """
        import functools
        solver.Style.tone = "warm"
        solver.Style.word = lambda self: "b"
        solver.helper.__defaults__ = (5,)
        original = solver.solve
        solver.solve = functools.wraps(original)(lambda row: [*original(row), "new"])
    """,
    "library": "lib.HEAT = lib.settings.retries = 3; lib.api_key = os.environ['OPENAI_API_KEY']",
}


@pytest.mark.parametrize("name", CHANGES)
def test_changed_module_gives_the_result_of_a_direct_call(run, name):
    script = f"""import config, lib, solver
before = json.loads(json.dumps(solver.solve({{}})))
{dedent(CHANGES[name])}
print(json.dumps([before, solver.solve({{}}), *jobs(solver.solve, OPENAI_API_KEY="the job's")]))"""
    before, direct, in_job = printed(run(script))
    assert in_job == direct != before


def test_unchanged_values_are_the_jobs_own(run):
    script = """
        import solver
        solver.OPTIONS["old"] = 2
        ask = lambda row: [solver.FROM_VARIABLE, solver.OPTIONS["key"], solver.WORK]
        print(json.dumps([ask({}), *jobs(ask, MODEL="varied", OPENAI_API_KEY="the job's")]))
    """
    direct, in_job = printed(run(script))
    assert in_job[:2] == ["varied", "the job's"]
    assert in_job[2] != direct[2]


def test_settings_of_the_process_are_kept(run):
    script = """
        import decimal, sys, numpy
        decimal.getcontext().prec = 3
        sys.setrecursionlimit(5_000)
        numpy.set_printoptions(precision=1)
        def ask(row):
            return [str(decimal.Decimal(1) / 3), sys.getrecursionlimit(), str(numpy.array([0.123]))]
        print(json.dumps(jobs(ask)))
    """
    assert printed(run(script)) == [["0.333", 5_000, "[0.1]"]]


@pytest.mark.parametrize(
    ("change", "text"),
    [
        ("solver.client.port = 2", "`solver.client`, which has been changed and holds a client"),
        (
            "solver.STOPS.append(solver.threading.Lock())",
            "`solver.STOPS`, which has been changed and can",
        ),
        ("solver.MODEL = 'Bearer ' + solver.KEY", "holds the value of OPENAI_API_KEY"),
        ("solver.lib.base_url = 'http://127.0.0.1:1'", "`lib.base_url`, which has been changed"),
        ("open('solver.py', 'a').write('def helper(): pass')", "`solver.helper`, whose file has"),
        ("open('config.py', 'w').write('1 / 0')", "could not import: ZeroDivisionError"),
    ],
)
def test_change_that_a_job_cannot_get_is_refused(run, change, text):
    error = run(f"import solver\n{change}\njobs(solver.solve)")
    assert text in error.partition("ConfigError")[2]
    assert KEY not in error


def test_module_that_starts_its_batch_on_import_is_refused(run):
    module = "from harness import jobs\ndef ask(row): return 1\njobs(ask)"
    assert "it starts this batch on import" in run("import experiment", experiment=module)


def test_comparing_a_library_does_not_load_its_lazy_parts(run):
    script = """
        import openai, sys
        before = set(sys.modules)
        jobs(lambda row: [openai.__version__])
        print(json.dumps([name for name in sys.modules.keys() - before if "openai" in name]))
    """
    assert printed(run(script)) == []


def test_comparing_a_module_does_not_repeat_its_model_call(run):
    script = """
        import socket
        server = socket.create_server(("127.0.0.1", 0))
        os.environ["PORT"] = str(server.getsockname()[1])
        os.environ["OPENAI_BASE_URL"] = f"http://127.0.0.1:{os.environ['PORT']}/v1"
        import eager
        jobs(lambda row: eager.PORT)
    """
    module = """
        import os, socket
        PORT = int(os.environ["PORT"])
        socket.create_connection(("127.0.0.1", PORT)).close()
    """
    assert "it calls a model provider on import" in run(script, eager=module)


def test_every_generator_differs_between_tasks_and_repeats_with_its_seed(run):
    script = """
        import random, numpy, seeded
        from random import random as uniform, choices
        from numpy.random import rand
        random.seed(0)
        numpy.random.seed(0)
        held = random.Random(0)
        legacy = numpy.random.RandomState(0)
        legacy.randn()

        def make(enclosed, parent):
            def ask(row, default=random.Random(0)):
                import late
                own = random.Random(1)
                return [
                    own.random(), random.random(), uniform(), choices(range(10**9))[0], rand(),
                    held.random(), legacy.randn(), enclosed.random(), parent.spawn(1)[0].random(),
                    default.random(), seeded.RNG.random(), seeded.draw(), late.RNG.random(),
                ]
            return ask

        ask = make(numpy.random.default_rng(0), numpy.random.default_rng(0))
        print(json.dumps([*jobs(ask, 2), *jobs(ask)]))
    """
    module = (
        "import random, numpy; RNG = numpy.random.default_rng(0); draw = random.Random(0).random"
    )
    late = "import random; random.seed(1); RNG = random.Random(0)"
    first, second, next_batch = results = printed(run(script, seeded=module, late=late))
    assert [a == b for a, b in zip(first, second, strict=True)] == [True] + [False] * 12
    assert all(first[index] != next_batch[index] for index in range(4, 10))
    assert printed(run(script, seeded=module, late=late)) == results


def test_unseeded_scripts_get_other_numbers(run):
    script = """
        import secrets
        from random import random
        from secrets import choice
        print(json.dumps(jobs(lambda row: [random(), choice(range(10**12))])))
    """
    ((first,), (second,)) = printed(run(script)), printed(run(script))
    assert not {*first} & {*second}


def test_classes_of_the_script_keep_their_fields(run):
    script = """
        import dataclasses, enum, typing, pydantic

        class Kind(enum.Enum):
            A = "a"
        class State(typing.TypedDict):
            question: str
            kind: typing.NotRequired[Kind]
        class Pair(typing.NamedTuple):
            left: int
        class Plain:
            size: int
        @dataclasses.dataclass
        class Answer:
            value: int
            steps: list[Pair] = dataclasses.field(default_factory=list)
            _: dataclasses.KW_ONLY
            count: typing.ClassVar[int] = 0
        class Model(pydantic.BaseModel):
            answer: Answer

        def tool(pair: Pair) -> int: ...

        def ask(row):
            return [
                [list(typing.get_type_hints(one)) for one in (State, Pair, Plain, tool)],
                [pydantic.TypeAdapter(one).json_schema() for one in (Pair, Answer, Model)],
                dataclasses.asdict(dataclasses.replace(Answer(1), value=2)),
            ]
        print(json.dumps([*jobs(ask), ask({})]))
    """
    in_job, direct = printed(run(script))
    assert in_job == direct


def test_job_maps_a_large_array_and_changes_only_its_own_copy(tmp_path):
    script = """
        import numpy, tracemalloc
        table, view = numpy.arange(2_000_000), numpy.arange(60_000.0).reshape(3, -1).T
        def solve(row):
            table[7] += 1
            _, peak_bytes = tracemalloc.get_traced_memory()
            return [int(table[7]), view[5, 1], view.flags.aligned, peak_bytes]
        print(json.dumps(jobs(solve, 2, PYTHONTRACEMALLOC="1")))
        table = numpy.arange(8)
        print(jobs(solve, PYTHONTRACEMALLOC="1")[0][3])
    """
    (tmp_path / "script.py").write_text(HARNESS + dedent(script))
    argv = [sys.executable, "script.py"]
    output = subprocess.check_output(argv, cwd=tmp_path, env=environment(), timeout=HANG_S)
    answers, small_bytes = map(json.loads, output.splitlines())
    assert [answer[:3] for answer in answers] == [[8, 20_005, True]] * 2
    assert answers[0][3] < small_bytes + 1_000_000
