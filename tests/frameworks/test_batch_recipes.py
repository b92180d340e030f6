"""The manual's batch recipes work as written, and a task whose calls are refused has failed."""

import csv
import io
import re
import sys
from pathlib import Path

import pytest

from support.frameworks.project import PROGRAMS
from support.frameworks.recipe_files import FILES
from support.guests import REPOSITORY
from support.node_process import NodeProcess
from support.provider import Behavior, serving

pytestmark = pytest.mark.slow

GUIDE = "".join(
    (REPOSITORY / f"docs/guides/{page}.md").read_text() for page in ("batches", "recipes")
)
SCRIPTED = (sys.executable, REPOSITORY / "examples/agents/scripted_provider.py")


def commands(batch):
    (block,) = (
        b for b in re.findall(r"```sh\n(.*?)```", GUIDE, re.DOTALL) if f"--name {batch} " in b
    )
    return block


@pytest.fixture
def project(harness_project):
    """Has the guide's files, and a node with its reward."""
    project = harness_project
    for name, text in FILES.items():
        (project.directory / name).write_text(text)
    node = NodeProcess(project.home / "state", project.directory / "node.toml", "--no-web-ui")
    project.environ["MAXWELL_NODE"] = str(node.state)
    venv, rest = project.environ["PATH"].split(":", 1)
    project.environ["PATH"] = f"{venv}:{Path(sys.executable).parent}:{rest}"
    node.start()
    try:
        node.await_ready()
        yield project
    finally:
        node.stop()


def export(project, batch):
    done = project.execute("maxwell", "report", batch, "--csv")
    return list(csv.DictReader(io.StringIO(done.stdout)))


def follow(project, batch):
    done = project.execute(*SCRIPTED, "bash", "-ec", commands(batch))
    assert done.returncode == 0, (
        done.stderr + project.execute("maxwell", "logs", f"{batch}-1").stdout
    )
    rows = export(project, batch)
    assert [row["outcome"] for row in rows] == ["succeeded"] * 3
    return rows, done.stdout


def test_values_reach_a_shell(project):
    follow(project, "hello")
    assert (project.directory / "hello/c/prompt.txt").read_text().startswith("What is 9 plus 4?")


def test_mini_swe_agent_is_billed(project):
    rows, _ = follow(project, "swe")
    assert all(int(row["cost_microusd"]) for row in rows)


def test_only_the_task_that_fails_its_test_is_escalated(project):
    provider = (sys.executable, PROGRAMS / "coding_provider.py")
    done = project.execute(*provider, "bash", "-ec", commands("coding"))
    logs = project.execute("maxwell", "logs", "coding-2")
    assert done.returncode == 0, done.stderr + logs.stdout + logs.stderr
    rows = export(project, "coding")
    assert [(row["outcome"], row["attempts"]) for row in rows] == [("succeeded", n) for n in "12"]
    assert all(int(row["cost_microusd"]) for row in rows)
    solutions = sorted(project.directory.glob("coding/leap/*/solution.py"))
    assert ["% 4" in file.read_text() for file in solutions] == [True, False]
    assert (project.directory / "test_solution.py").read_text() == FILES["test_solution.py"]


def test_inspects_scorer_gives_the_verdict_and_the_grade(project):
    done = project.execute(*SCRIPTED, "bash", "-ec", commands("quiz"))
    assert done.returncode == 1, done.stderr
    assert [(row["score"], row["grade"]) for row in export(project, "quiz")] == [
        ("solved", "1.0"),
        ("solved", "1.0"),
        ("unsolved", "0.0"),
    ]


def test_correct_answers_from_inspect_earn_bits(project):
    rows, output = follow(project, "scored")
    assert [int(row["bits_q32"]) / 2**32 for row in rows] == [5, 5, 0]
    assert float(re.search(r"(\S+) bits per joule", output)[1]) > 0


@pytest.mark.parametrize("batch", ["swe", "quiz"])
@pytest.mark.parametrize("cause", ["provider_credit", "spend_max"])
def test_task_with_refused_calls_fails(project, batch, cause):
    (project.directory / "tasks.csv").write_text("".join(FILES["tasks.csv"].splitlines(True)[:2]))
    script = commands(batch).replace("5USD", "0.00001USD" if cause == "spend_max" else "5USD")
    with serving(Behavior(status=402)) as provider:
        done = project.execute("bash", "-ec", script, environ=provider.environ("openai"))
    assert done.returncode == 1, done.stderr
    assert [(row["outcome"], row["cause"]) for row in export(project, batch)] == [("failed", cause)]


def test_failed_task_is_retried_as_the_guide_says(project):
    (project.directory / "tasks.csv").write_text("".join(FILES["tasks.csv"].splitlines(True)[:2]))
    with serving(Behavior(status=401)) as provider:
        project.execute("bash", "-ec", commands("swe"), environ=provider.environ("openai"))
    wait, rest = re.search(r"```sh\n(maxwell wait .*?)\n(.*?)```", GUIDE, re.DOTALL).groups()
    assert project.execute("bash", "-c", wait).returncode == 1
    done = project.execute(*SCRIPTED, "bash", "-ec", rest)
    assert done.returncode == 0, done.stderr
    (row,) = csv.DictReader((project.directory / "results.csv").read_text().splitlines())
    assert (row["outcome"], row["attempts"]) == ("succeeded", "2")
