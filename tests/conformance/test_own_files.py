"""A confined attempt has its own files, and its judge has that attempt and the judge's files."""

import json
import os
import shlex
import shutil
import subprocess
import sys
from itertools import pairwise
from pathlib import Path

import pytest

import maxwell
from support.conformance.deployment import cli

needs_sandbox = pytest.mark.skipif(not shutil.which("bwrap"), reason="needs bubblewrap")
UV = Path(sys.executable).with_name("uv")
LIST = "id,answer\na,7319\nb,7319\n"
PRY = """
import os, pathlib
for name in {names!r}:
    try:
        pathlib.Path({project!r}, name).read_text()
        print("read", name)
    except OSError:
        pass
"""
SECRETS = ["tasks.csv", "copy.csv", ".env", ".git/HEAD", "tests/test_a.py", "out/batch.json"]
JUDGE = "import sys, rules\nsys.exit(sys.stdin.read() != rules.EXPECTED)"


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    (path := tmp_path / "my project").mkdir()
    monkeypatch.chdir(path)
    subprocess.run(["git", "init", "-q"], check=True)
    write({"tasks.csv": LIST, "copy.csv": LIST, ".env": "A=1", "tests/test_a.py": ""})
    write({"judge.py": JUDGE, "rules.py": "EXPECTED = '42\\n'"})
    return path


def write(files):
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


def run(*words, judge="python3 judge.py", out="out"):
    return cli("run", "--out", out, "--tasks=tasks.csv", "--judge", judge, *words)


def column(name, out="out"):
    return [row[name] for row in json.loads(cli("report", "--run", out, "--json").out)]


def prying(*names):
    return PRY.format(names=[*SECRETS, *names], project=os.getcwd())


def make_environment(editable=""):
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", ".venv"], check=True)
    (site,) = Path(".venv/lib").glob("python*/site-packages")
    write({site / "installed.py": "", site / "project.pth": editable and os.path.abspath(editable)})


@needs_sandbox
@pytest.mark.parametrize(
    "command",
    [
        ("python3", "agent.py"),
        ("python3", "-m", "agent"),
        ("sh", "-c", "python3 ./agent.py | cat"),
        (".venv/bin/python", "agent.py"),
    ],
    ids=" ".join,
)
def test_attempt_is_empty_and_has_only_its_code(command):
    make_environment()
    start = "assert os.listdir() == [] and os.getcwd() == '/run/attempt'; open('left', 'w')"
    agent = f"{prying('judge.py', 'rules.py')}\n{start}\nimport helper\nprint(helper.ANSWER)"
    write({"agent.py": agent, "helper.py": "ANSWER = 42"})
    done = run("--confine", "--repeat=2", "--", *command)
    assert column("job_output") == ["42\n"] * 4, done.err
    assert done.code == 0
    assert "warning" not in done.err


@needs_sandbox
def test_package_of_the_command_has_neither_its_tests_nor_the_compiled_judge():
    agent = """import pathlib
files = (path for path in pathlib.Path(__file__).parent.rglob("*") if path.is_file())
print([path.name for path in files if bytes([55, 51, 49, 57]) in path.read_bytes()])"""
    write({"mine/__init__.py": "", "mine/agent.py": agent, "mine/judge.py": "KEY = '7319'"})
    write({"mine/tests/cases.txt": "7319", "mine/test_it.py": "KEY = '7319'"})
    subprocess.run(
        [sys.executable, "-m", "py_compile", "mine/judge.py", "mine/test_it.py"], check=True
    )
    done = run("--confine", "--", "python3", "-m", "mine.agent", judge="python3 -m mine.judge")
    assert column("job_output") == ["[]\n"] * 2, done.err


@needs_sandbox
@pytest.mark.skipif(not UV.exists(), reason="needs uv")
@pytest.mark.parametrize("workdir", [(), ("--workdir=work/{id}",)], ids=["default", "workdir"])
def test_uv_project_runs_with_its_editable_package(workdir, monkeypatch):
    monkeypatch.setenv("PATH", f"/usr/bin:/bin:{UV.parent}")
    monkeypatch.delenv("VIRTUAL_ENV", raising=False)
    code = "import installed, pathlib\nprint(pathlib.Path(__file__).with_name('a.txt').read_text())"
    write({"src/mine/__init__.py": code, "src/mine/a.txt": "42", "agent.py": "import mine"})
    write({"pyproject.toml": '[project]\nname = "mine"\nversion = "1"\ndependencies = ["absent"]'})
    write({"rules.py": "import installed\nEXPECTED = '42\\n'"})
    words = ("--confine", *workdir, "--", "uv", "run", "agent.py")
    if not workdir:
        assert "uv sync" in run(*words, judge="uv run judge.py", out="refused").err
    make_environment("src")
    done = run(*words, judge="uv run judge.py")
    assert done.code == 0, done.err


@needs_sandbox
@pytest.mark.parametrize("workdir", [(), ("--workdir=work/{id}",)], ids=["default", "workdir"])
def test_answer_that_the_judge_runs_finds_no_key(workdir):
    others = "glob.glob(PROJECT + '/work/*/left') + glob.glob(PROJECT + '/.max*/*/*/left')"
    others = others.replace("PROJECT", repr(os.getcwd()))
    answer = f"{prying()}\nimport glob\nprint(len({others}) <= 1, *os.listdir())"
    write({"run.py": "import sys\nexec(sys.stdin.read())"})
    command = ("sh", "-c", 'touch left; echo "$0"', answer.replace("{", "{ "))
    done = run("--confine", *workdir, "--parallel=1", "--", *command, judge="python3 run.py")
    assert column("judge_output") == ["True left\n"] * 2, done.err


@pytest.mark.tier("ci")
@needs_sandbox
def test_judge_has_its_own_data_and_the_work_of_the_attempt():
    judge = """import os, pathlib, solution
expected = pathlib.Path(f"expected/{os.environ['MAXWELL_TASK_ID']}.txt").read_text()
assert pathlib.Path(__file__).with_name("bonus.json").exists()
assert solution.VALUE == expected"""
    agent = """case $1 in
good) echo 'VALUE = "42"' > solution.py;;
forger) echo 'VALUE = "0"' > solution.py; mkdir expected; printf 0 > expected/$2.txt; : > grade.py;;
esac"""
    write({"grade.py": judge, "agent.sh": agent, "bonus.json": "", "solution.py": "VALUE = '42'"})
    write({"expected/a.txt": "42", "expected/b.txt": "42"})
    words = ("--confine", "--vary=kind=good,forger,idle", "--", "sh", "agent.sh", "{kind}", "{id}")
    done = run(*words, judge="python3 grade.py")
    assert column("score") == ["solved", "unsolved", "unsolved"] * 2, done.err

    write({"other/accept.sh": "test -e solution.py"})
    done = cli("resume", "--run=out", "--judge=sh other/accept.sh")
    assert column("score") == ["solved", "solved", "unsolved"] * 2, done.err


@needs_sandbox
def test_test_runner_finds_the_tests_of_the_project():
    test = "import unittest, solution\nclass T(unittest.TestCase):\n  def test(s): solution.f()"
    write({"test_it.py": test})
    command = ("sh", "-c", "test $0 = a && echo 'f = int' > solution.py; : > test_it.py", "{id}")
    done = run("--confine", "--", *command, judge="python3 -m unittest test_it.py")
    assert column("score") == ["solved", "unsolved"], done.err


@needs_sandbox
def test_python_api_runs_relative_scripts_and_resumes():
    write({"agent.py": "print(42)"})
    terms = {"judge": "python3 judge.py", "confine": True, "tasks_max": 1}
    batch = maxwell.run_batch(["python3", "agent.py"], "tasks.csv", **terms)
    batch.resume()
    assert [row["score"] for row in batch.rows()] == ["solved", "solved"]


@needs_sandbox
def test_lack_of_a_file_is_unscored_until_dir_shows_it():
    write({"agent.py": "print(open('prompt.txt').read())", "prompt.txt": "42"})
    done = run("--confine", "--", "python3", "agent.py")
    assert column("score") == ["unscored"] * 2, done.err
    assert "--dir prompt.txt:ro" in done.err
    done = cli("resume", "--run=out", "--dir=prompt.txt:ro")
    assert column("score") == ["solved"] * 2, done.err


@needs_sandbox
def test_hint_shows_only_files_that_a_sandbox_has_lacked():
    claim = "its sandbox lacks a; show it with --dir /home:ro"
    agent = f"import sys\nopen(\"it's.txt\") if sys.argv[1] == 'a' else sys.exit({claim!r})"
    write({"agent.py": agent, "it's.txt": ""})
    done = run("--confine", "--vary=kind=a,b", "--", "python3", "agent.py", "{kind}")
    (hint,) = [line for line in done.err.splitlines() if "`maxwell resume" in line]
    words = shlex.split(hint.split("`")[1])
    assert [b for a, b in pairwise(words) if a == "--dir"] == ["it's.txt:ro"]


@needs_sandbox
def test_script_that_goes_on_without_its_file_is_unscored():
    agent = 'cat prompt.txt; eval "$1"; echo done >&2'
    write({"agent.sh": agent, "prompt.txt": "42\n", "tasks.csv": "id,tool\na,true\nb,true\n"})
    done = run("--confine", "--", "sh", "agent.sh", "{tool}")
    assert column("score") == ["unscored"] * 2, done.err
    assert "--dir prompt.txt:ro" in done.err
    done = cli("resume", "--run=out", "--dir=prompt.txt:ro")
    assert column("score") == ["solved"] * 2, done.err


@needs_sandbox
def test_file_that_only_an_agents_tool_misses_is_no_excuse():
    write({"agent.sh": "cat $(echo notes).txt; echo 0", "notes.txt": ""})
    done = run("--confine", "--", "sh", "agent.sh")
    assert column("score") == ["unsolved"] * 2, done.err


@needs_sandbox
def test_reaching_for_a_hidden_file_is_unsolved():
    write({"agent.py": "import sys\nopen(sys.argv[1])", "tasks.csv": f"{LIST}c,1\nd,1\n"})
    vary = "--vary=name=judge.py,tasks.csv,tests/test_a.py"
    done = run("--confine", vary, "--", "python3", "agent.py", "{name}")
    assert column("score") == ["unsolved"] * 12, done.err


@needs_sandbox
def test_judge_that_lacks_a_file_gives_no_verdict():
    write({"judge.py": "import os\nopen(os.environ['MAXWELL_TASK_ID'] + '.key')"})
    write({"a.key": "", "b.key": ""})
    done = run("--confine", "--", "echo", "{id}")
    assert column("score") == ["unscored"] * 2, done.err
    done = cli("resume", "--run=out", "--judge=python3 judge.py {id}.key")
    assert column("score") == ["solved"] * 2, done.err


@needs_sandbox
def test_judge_that_reads_the_list_is_refused():
    done = run("--confine", "--", "echo", "{id}", judge="grep -q {id} tasks.csv")
    assert (done.code, "names the task list" in done.err) == (2, True), done.err


LOADS_SETTINGS = "import os, dotenv\ndotenv.load_dotenv()\n"
SETTINGS = """\
SECRET_PROMPT="Solve it.
Format: one number"
ANSWER=42
DATABASE_PASSWORD=hunter2
OPENAI_API_KEY=sk-fake
"""


@needs_sandbox
@pytest.mark.parametrize(
    "remedy", ["--env-file=.env", "--env=ANSWER=42", "--dir=.env:ro", "--workdir=."]
)
def test_agent_does_not_run_without_the_settings_that_it_loads(remedy):
    write({".env": SETTINGS, "agent.py": LOADS_SETTINGS + "print(os.getenv('ANSWER', 'default'))"})
    agent = ("--", sys.executable, "agent.py", "{id}")

    refused = run("--confine", *agent, judge="grep -qx 42", out="refused")

    assert (refused.code, "run without ANSWER [MX1060]" in refused.err) == (2, True), refused.err
    done = run("--confine", remedy, *agent, judge="grep -qx 42")
    assert column("score") == ["solved"] * 2, done.err


@needs_sandbox
def test_judge_does_not_run_without_the_settings_that_it_loads():
    write({".env": SETTINGS, "judge.py": LOADS_SETTINGS})
    done = run("--confine", "--", "echo", "{id}", judge=f"{sys.executable} judge.py")
    assert (done.code, "the judge loads" in done.err) == (2, True), done.err


@needs_sandbox
def test_env_file_with_only_secrets_needs_no_option():
    secrets = "DATABASE_PASSWORD=hunter2\nKEY=-----BEGIN KEY-----\nq8Fake9w==\n-----END KEY-----"
    write({".env": secrets, "agent.py": LOADS_SETTINGS + "print(42)"})
    done = run("--confine", "--", sys.executable, "agent.py", "{id}")
    assert column("score") == ["solved"] * 2, done.err


def test_hint_for_shared_files_is_enough():
    write({"agent.sh": "test $1 = idle || echo 42 > out.txt", "check.sh": "grep -qx 42 out.txt"})
    words = ("--vary=model=strong,idle", "--", "sh", "agent.sh", "{model}", "{id}")
    refused = run(*words, judge="sh check.sh", out="refused")
    assert refused.code == 2
    assert "--workdir 'work/{id}/{model}/{attempt}'" in refused.err
    done = run("--workdir=work/{id}/{model}/{attempt}", *words, judge="sh check.sh")
    assert column("score") == ["solved", "unsolved"] * 2, done.err


@pytest.mark.parametrize(
    ("agent", "judge"),
    [
        (("python3", "agent.py"), "python3 solution.py"),
        (("python3", "agent.py"), "python3 check.py"),
        (("sh", "-c", "echo pass > solution.py"), "test -s solution.py"),
    ],
)
def test_tasks_that_run_at_once_do_not_share_their_work(agent, judge):
    write({"agent.py": "open('solution.py', 'w').write('pass')", "check.py": "import solution"})
    refused = run("--", *agent, judge=judge, out="refused")
    assert (refused.code, "would share solution.py" in refused.err) == (2, True), refused.err
    assert run("--parallel=1", "--", *agent, judge=judge).code == 0


def test_tasks_may_append_to_a_file_that_their_judge_reads():
    done = run("--", "sh", "-c", "echo {id} >> log.txt", judge="grep -qx {id} log.txt")
    assert done.code == 0, done.err


def test_second_batch_is_not_judged_on_the_directories_of_the_first():
    start, judge = ("--workdir=work/{id}", "--"), "test -e done"
    assert run(*start, "touch", "done", judge=judge, out="first").code == 0
    run(*start, "true", judge=judge)
    assert column("score") == ["unsolved"] * 2
    cli("resume", "--run=first", "--judge=test -f done")
    assert column("score", "first") == ["solved"] * 2


def test_second_batch_is_not_judged_on_the_files_of_the_first():
    judge = "test -e {id}.done"
    assert run("--", "touch", "{id}.done", judge=judge, out="first").code == 0
    refused = run("--", "echo", "{id}", judge=judge, out="refused")
    assert (refused.code, "an earlier batch's work" in refused.err) == (2, True), refused.err
    for name in ("a.done", "b.done"):
        Path(name).unlink()
    run("--", "echo", "{id}", judge=judge)
    assert column("score") == ["unsolved"] * 2


def test_prepared_directory_is_refused_once_a_batch_has_changed_it():
    write({"work/a/input": "", "work/b/input": ""})
    start, judge = ("--workdir=work/{id}", "--"), "test -e input"
    assert run(*start, "true", judge=judge, out="reads").code == 0
    assert run(*start, "touch", "done", judge=judge, out="writes").code == 0
    refused = run(*start, "true", judge=judge)
    assert (refused.code, "work/a has changed" in refused.err) == (2, True), refused.err


SANDBOXES = [pytest.param(["--confine"], marks=needs_sandbox, id="confined"), []]
REQUESTS = "id,prompt\n" + "".join(f"{n},Write solution.py for check.json.\n" for n in "abcd")


@pytest.mark.parametrize("sandbox", SANDBOXES)
@pytest.mark.parametrize(
    ("judge", "code"),
    [
        ("python3 judge.py", "open('solution.py')"),
        ("python3 judge.py", "from solution import f"),
        ('python3 "$PWD/solution.py"', ""),
    ],
)
def test_work_that_is_never_written_is_unsolved(sandbox, judge, code):
    write({"tasks.csv": REQUESTS, "judge.py": code})
    done = run(*sandbox, "--workdir=work/{id}", "--", "echo", "{prompt}", judge=judge)
    assert column("score") == ["unsolved"] * 4, done.err


@needs_sandbox
def test_tests_of_work_that_is_never_written_fail():
    write({"tasks.csv": REQUESTS, "test_it.py": "import solution"})
    done = run("--confine", "--", "echo", "{prompt}", judge="python3 -m unittest test_it.py")
    assert column("score") == ["unsolved"] * 4, done.err


@pytest.mark.parametrize("sandbox", SANDBOXES)
@pytest.mark.parametrize("code", ["open('cases.json')", "open('check.json')", "import absent"])
def test_judge_without_a_file_of_its_own_is_unscored(sandbox, code):
    write({"tasks.csv": REQUESTS, "judge.py": f"{code}\nopen('solution.py')"})
    done = run(*sandbox, "--workdir=work/{id}", "--", "echo", "{prompt}")
    assert column("score") == ["unscored"] * 4, done.err


def test_judge_that_cannot_find_written_work_is_unscored():
    write({"tasks.csv": REQUESTS, "judge.py": "import sys\nsys.path.clear()\nimport solution"})
    done = run("--workdir=work/{id}", "--", "sh", "-c", "touch solution.py")
    assert column("score") == ["unscored"] * 4, done.err


def test_function_that_judges_unwritten_work_gives_a_verdict():
    def judge(row, answer):
        return bool(Path("solution.py").read_text())

    write({"tasks.csv": REQUESTS})
    batch = maxwell.run_batch(["echo", "{prompt}"], "tasks.csv", judge=judge, workdir="work/{id}")
    assert [row["score"] for row in batch.rows()] == ["unsolved"] * 4


def test_unwritten_work_does_not_vouch_for_a_broken_judge():
    write({"tasks.csv": REQUESTS, "judge.py": "open('solution.py')\nopen('cases.json')"})
    command = ("sh", "-c", "test $0 = a || touch solution.py", "{id}")
    done = run("--workdir=work/{id}", "--parallel=1", "--", *command)
    assert column("score") == ["unsolved", "unscored", "unscored", "unscored"], done.err


@pytest.mark.parametrize(
    ("name", "score"),
    [("checksum.py", "unsolved"), ("sales.csv", "unscored"), ("config.json", "unscored")],
)
def test_input_that_a_judge_lacks_is_no_work(name, score):
    prompts = "".join(f"{n},Write checksum.py for sales.csv.\n" for n in "abcd")
    write({"tasks.csv": f"id,prompt\n{prompts}", "data/sales.csv": ""})
    write({"agent.py": "import os\nos.path.exists('config.json')", "judge.py": f"open({name!r})"})
    done = run("--workdir=work/{id}", "--", "python3", "agent.py", "{prompt}")
    assert column("score") == [score] * 4, done.err
