"""Real agents, whose tools run pytest, get recorded replies until something really differs."""

import json
import re
import shlex
import shutil
import signal
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from support.conformance.deployment import terminate
from support.frameworks.project import NO_TELEMETRY, PROGRAMS, Project
from support.program import await_true
from support.provider import MODELS
from support.provider.billing import Model
from support.provider.request import Request
from support.runtimes.command.sandbox import skip_without_sandbox
from support.sizes import sized

TASKS, STEPS, HELD_STEP = sized(small=(2, 5, 3), large=(20, 30, 24))
LONG_RUN_S = sized(small=600, large=7_200)
pytestmark = [pytest.mark.slow, pytest.mark.timeout(LONG_RUN_S), pytest.mark.tier("22")]

MAXWELL = (sys.executable, "-m", "maxwell")
COMMANDS = {
    "mini": "mini -m anthropic/claude-sonnet-4-5 -y --exit-immediately -o run.json -t {prompt}",
    "claude": "claude --model claude-sonnet-4-6 --allowedTools=Bash -p {prompt}",
    "codex": "sh -c 'CODEX_API_KEY=$OPENAI_API_KEY codex exec -c openai_base_url=$OPENAI_BASE_URL "
    """-c web_search=disabled -s danger-full-access --skip-git-repo-check "$0"' {prompt}""",
    "pydantic": "python agent.py {prompt}",
}
VARIABLES = NO_TELEMETRY | {
    "LOGNAME": "agent",  # Its pytest must not share a directory with the one that has the project.
    "MSWEA_CONFIGURED": "1",
    "MSWEA_COST_TRACKING": "ignore_errors",
    "MSWEA_MODEL_RETRY_STOP_AFTER_ATTEMPT": "1",
    "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
    "PYTHONDONTWRITEBYTECODE": "1",
}
ENV_OPTIONS = [f"--env={name}={value}" for name, value in VARIABLES.items()]
PLACES = {"confined": "--confine", "workdir": "--workdir=work/{id}/{attempt}"}
TEST = """
import os
def test_departure(tmp_path):
    print(tmp_path, object())
    assert open("answer.txt").read().strip() == os.environ.get("DEPARTURE", "10:30")
"""
each_agent = pytest.mark.parametrize("agent", COMMANDS)


class Coder:
    """A model that fixes a test in `STEPS` replies, no two of which are equal."""

    def __init__(self, agent):
        self.agent = agent
        self.calls = []
        """The task and the step of each call."""
        self.held_step = None

    def tool_call(self, request):
        history = json.dumps(request.body)
        (task,) = set(re.findall(r"Repair (task\d+)", history))
        step = len(set(re.findall(r"# reply \d+", history)))
        self.calls.append((task, step))
        request.behavior = replace(request.behavior, hold=step == self.held_step)
        if step == STEPS - 1:
            submit = {"command": "echo COMPLETE_TASK_AND_SUBMIT_FINAL_OUTPUT"}
            return ("bash", submit) if self.agent == "mini" else None
        command = f"{self.command(step, history)} # reply {request.number}"
        if self.agent == "codex":
            arguments = json.dumps({"cmd": command, "login": False, "yield_time_ms": 30_000})
            return "exec", f"text(await tools.exec_command({arguments}))"
        return "Bash" if self.agent == "claude" else "bash", {"command": command}

    def command(self, step, history):
        """Uses the absolute path that the first command has printed, as real models do."""
        if step == 0:
            return f'echo {shlex.quote(TEST)} > test_it.py; echo "I am in $PWD now"'
        directory = re.search(r"I am in (/\S+) now", history)[1]
        answer = "10:30" if step == STEPS - 2 else f"09:{step:02}"
        write = f"echo {answer} > {directory}/answer.txt"
        return f"{write}; ls -l answer.txt; {sys.executable} -m pytest test_it.py"


class User(Project):
    """Has a project with the tasks, and runs one of the agents on them."""

    def __init__(self, installation, home, agent):
        home.mkdir()
        venv = installation / ("venv" if agent == "pydantic" else "harnesses")
        super().__init__(venv, home)
        (packages,) = installation.glob("harnesses/lib/*/site-packages")
        paths = packages / "codex_cli_bin/bin", packages / "claude_agent_sdk/_bundled"
        self.environ["PATH"] = ":".join([*map(str, paths), self.environ["PATH"]])
        self.command = shlex.split(COMMANDS[agent])
        self.options = [
            "--name=agent",
            "--tasks=tasks.csv",
            "--judge=grep -qx 10:30 answer.txt",
            f"--parallel={TASKS}",
            "--on-loop=ignore",
            *ENV_OPTIONS,
        ]
        self.shown = [f"--dir={path}:ro" for path in (venv, sys.prefix)]
        shutil.copy(PROGRAMS / "shell_agent.py", self.directory / "agent.py")
        self.write_tasks("Repair {}.")

    def write_tasks(self, prompt):
        rows = (f"task{number},{prompt.format(f'task{number}')}" for number in range(TASKS))
        (self.directory / "tasks.csv").write_text("\n".join(["id,prompt", *rows, ""]))

    def run_words(self, out, place, *options, total="100USD"):
        shown = self.shown if place == "confined" else ()
        options = (f"--out={out}", f"--total-spend-max={total}", *self.options, *shown, *options)
        return (*MAXWELL, "run", PLACES[place], *options, "--", *self.command)

    def rows(self, out):
        return json.loads(self.execute(*MAXWELL, "report", "--run", out, "--json").stdout)

    def finish(self, out, *words, environ=None, score="solved"):
        """Runs a command after which every task must have a score, and returns their rows."""
        done = self.execute(*words, environ=environ, timeout_s=LONG_RUN_S)
        rows = self.rows(out)
        assert [row["score"] for row in rows] == [score] * TASKS, done.stderr + self.why(out)
        return rows

    def why(self, out):
        done = self.execute(*MAXWELL, "why", "agent-1", "--run", out)
        return done.stdout + done.stderr


@pytest.fixture
def coder(agent, provider, monkeypatch):
    coder = Coder(agent)
    monkeypatch.setitem(MODELS, "gpt-6.2-sol", Model(128_000, {"default": "2 0.1 10"}))
    monkeypatch.setattr(Request, "tool_call", lambda request, *_: coder.tool_call(request))
    return coder


@pytest.fixture
def user(installation, tmp_path, agent):
    return User(installation, tmp_path / "ann", agent)


@pytest.fixture
def keys(provider):
    return provider.environ("openai", "anthropic")


def steps_from(first):
    return sorted((f"task{task}", step) for task in range(TASKS) for step in range(first, STEPS))


def interrupt(user, coder, provider, keys, place):
    """Starts a batch, and stops it once every task waits for the reply of `HELD_STEP`."""
    coder.held_step = HELD_STEP
    with (user.home / "interrupted.txt").open("w+") as output:
        process = subprocess.Popen(
            user.run_words("out", place),
            cwd=user.directory,
            env=user.environ | keys,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
        )

        def all_wait():
            assert process.poll() is None, Path(output.name).read_text() + user.why("out")
            return sum(step == HELD_STEP for _, step in coder.calls) == TASKS

        try:
            await_true("every task waits", all_wait, within_s=LONG_RUN_S)
            process.send_signal(signal.SIGINT)
            provider.release.set()
            process.wait(LONG_RUN_S)
        finally:
            terminate(process)
    coder.held_step = None
    coder.calls.clear()


@each_agent
@pytest.mark.parametrize("place", PLACES)
def test_only_calls_in_flight_are_paid_twice(user, coder, provider, keys, place):
    if place == "confined":
        skip_without_sandbox()
    interrupt(user, coder, provider, keys, place)
    rows = user.finish("out", *MAXWELL, "resume", "--run=out", *ENV_OPTIONS, environ=keys)
    assert len(set(coder.calls)) == len(coder.calls)
    assert set(coder.calls) <= set(steps_from(HELD_STEP)), user.why("out")
    assert sum(row["cost_microusd"] for row in rows) == provider.invoice.total_microusd


@each_agent
def test_replay_pays_only_from_the_first_difference(user, coder, provider, keys):
    def replay(out, *options, score="solved"):
        coder.calls.clear()
        words = user.run_words(out, "workdir", "--replay=first", *options)
        user.finish(out, *words, environ=keys, score=score)
        return sorted(coder.calls)

    user.finish("first", *user.run_words("first", "workdir"), environ=keys)
    assert replay("tested", "--env=DEPARTURE=11:30") == steps_from(2)
    assert re.search(r"(?s)at call 3.*10:30.*11:30", user.why("tested"))

    command = (str(user.directory / word) if word == "agent.py" else word for word in user.command)
    user.command = ["sh", "-c", '"$@"; sed -i s/:/./ answer.txt', "sh", *command]
    assert replay("edited", score="unsolved") == [], user.why("edited")

    user.write_tasks("Repair {} by noon.")
    assert replay("prompted", score="unsolved") == steps_from(0)


@each_agent
@pytest.mark.parametrize("place", PLACES)
def test_another_user_repeats_a_shared_run(installation, tmp_path, user, coder, keys, agent, place):
    skip_without_sandbox()
    # These time zones are 26 hours apart, so they never have the same date.
    user.finish("out", *user.run_words("out", place, "--env=TZ=<-12>12"), environ=keys)
    copy = tmp_path / "copy"
    user.execute(*MAXWELL, "report", "--run=out", f"--share={copy}").check_returncode()
    coder.calls.clear()
    other = User(installation, tmp_path / "bob", agent)
    words = other.run_words("again", "confined", f"--replay={copy}", "--env=TZ=<+14>-14", total="0")
    rows = other.finish("again", *words)
    assert (coder.calls, [row["cost_microusd"] for row in rows]) == ([], [0] * TASKS)
