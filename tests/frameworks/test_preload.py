"""Real agents send the same requests and get the same results as forks."""

import json
import re
import sys
from functools import partial

import pytest

import maxwell
from support.conformance.deployment import deploy
from support.frameworks.project import NO_TELEMETRY, Project
from support.frameworks.recipe_files import FILES
from support.provider import serving
from support.sizes import sized

pytestmark = pytest.mark.slow

TASKS = sized(small=30, large=300)
COMPARED_TASKS = sized(small=4, large=40)
GENERATED_ID = re.compile(r"\bcall_\w+|(?<='x-irid': ')\w+")
"""The provider numbers its tool calls in order of arrival, and Inspect names requests at random."""
MESSAGES = "messages=[{'role': 'user', 'content': sys.argv[1]}]"
AGENTS = {
    "openai": "from openai import OpenAI\n"
    f"print(OpenAI().chat.completions.create(model='gpt-4.1', {MESSAGES}).choices)",
    "litellm": f"import litellm\nprint(litellm.completion('openai/gpt-4.1', {MESSAGES}).choices)",
    "langchain": "from langchain_openai import ChatOpenAI\n"
    "print(ChatOpenAI(model='gpt-4.1').invoke(sys.argv[1]).content)",
    "anthropic": "from anthropic import Anthropic\n"
    f"print(Anthropic().messages.create(model='claude-haiku-4-5', max_tokens=200,"
    f" {MESSAGES}).content)",
    "pydantic-ai": "from pydantic_ai import Agent\n"
    "print(Agent('openai-chat:gpt-4.1').run_sync(sys.argv[1]).output)",
    "inspect": FILES["evaluate.py"],
}
MINI_SETTINGS = {"MSWEA_CONFIGURED": "1", "MSWEA_COST_TRACKING": "ignore_errors"}
MINI_SETTINGS |= {"MSWEA_SILENT_STARTUP": "1"}  # It would print HOME, which a sandbox changes.
MINI_ARGUMENTS = "--model openai/gpt-4.1 --yolo --exit-immediately --output run.json"
MINI_ARGUMENTS += " --config mini.yaml --config agent.step_limit=2 --agent-class default --task"
COUNT_MODULES = """
import atexit, pathlib, sys
modules = []
sys.addaudithook(lambda event, _: event == "marshal.loads" and modules.append(1))
atexit.register(lambda: pathlib.Path("modules").write_text(str(len(modules))))
"""


def run_batch(project, node, name, arguments, count, *options):
    """Returns each task's requests, output, exit code and cost, and how many modules it loaded."""
    with serving() as provider:
        done = project.execute(
            *(sys.executable, "-m", "maxwell", "submit", "--wait", "--node", node.state),
            *("--name", name, "--tasks=tasks.csv", f"--tasks-max={count}", "--parallel=2"),
            *(f"--workdir={name}/{{id}}", "--total-spend-max=50USD", *options),
            *("--", project.directory / "agent", *arguments, "{prompt}"),
            environ=provider.environ("openai", "anthropic"),
            timeout_s=1_000,
        )
    assert not re.search(r"warning: .*: --preload", done.stderr), done.stderr
    results, modules = [], []
    with maxwell.connect_sync(node.state) as client:
        for index in range(1, count + 1):
            job = client.process(f"{name}-{index}")
            requests = [
                (request.path, request.headers | {"host": ""}, request.body)
                for request in provider.requests
                if f"question {index}?" in json.dumps(request.body)
            ]
            output = [
                b"".join(data for stream, data in job.output() if stream == n) for n in (1, 2)
            ]
            cost_microusd = sum(model.cost_microusd for model in job.info().models)
            assert (job.info().exit_code, bool(requests), bool(cost_microusd)) == (0, True, True), (
                output
            )
            results.append(GENERATED_ID.sub("ID", repr((requests, output, cost_microusd))))
            modules.append(int((project.directory / name / str(index) / "modules").read_text()))
    return results, modules


@pytest.mark.parametrize("agent", [*AGENTS, "mini-swe-agent"])
def test_forks_have_the_ordinary_results(agent, installation, tmp_path):
    venv = installation / ("harnesses" if agent in ("inspect", "mini-swe-agent") else "venv")
    project = Project(venv, tmp_path)
    project.environ |= MINI_SETTINGS
    source, arguments = AGENTS.get(agent), []
    if agent == "mini-swe-agent":
        source, arguments = (venv / "bin/mini").read_text(), MINI_ARGUMENTS.split()
    (project.directory / "agent").write_text(f"#!/usr/bin/env python{COUNT_MODULES}{source}")
    (project.directory / "agent").chmod(0o755)
    rows = "".join(f"{index},question {index}?,42\n" for index in range(1, TASKS + 1))
    (project.directory / "tasks.csv").write_text(f"id,prompt,answer\n{rows}")
    passed = (f"--env={name}" for name in (*NO_TELEMETRY, *MINI_SETTINGS))
    confinement = ("--confine", f"--dir={project.directory / 'agent'}:ro", *passed)

    with deploy("node", tmp_path) as deployment:
        run = partial(run_batch, project, deployment.home)
        expected, (ordinary_modules, *_) = run("alone", arguments, COMPARED_TASKS, "--no-preload")
        results, modules = run("default", arguments, TASKS)
        preloaded, _ = run("preloaded", arguments, COMPARED_TASKS, "--preload")
        confined, confined_modules = run("confined", arguments, COMPARED_TASKS, *confinement)
    assert results[:COMPARED_TASKS] == preloaded == confined == expected
    assert confined_modules[-1] < ordinary_modules / 2, confined_modules
    assert sum(count < ordinary_modules / 20 for count in modules) >= 0.9 * TASKS, modules


def test_litellm_is_shared_while_it_downloads_prices_and_has_its_own_uuids(project):
    del project.environ["LITELLM_LOCAL_MODEL_COST_MAP"]
    (project.directory / "tasks.txt").write_text("a\nb\nc\nd\n")
    source = "import litellm, fastuuid, tqdm; open(f'{fastuuid.uuid4()}.id', 'x').close()"
    done = project.execute(
        *(sys.executable, "-m", "maxwell", "run", "--tasks=tasks.txt", "--parallel=1", "--preload"),
        *("--", "python", "-c", source),
    )
    assert (done.returncode, done.stderr.count(": --preload")) == (0, 0), done.stderr
    assert len(list(project.directory.glob("*.id"))) == 4
