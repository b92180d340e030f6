"""examples/harbor runs unmodified Harbor as a batch."""

import csv
import os
import re
import shutil
import sys
from pathlib import Path

import pytest

from support.frameworks.harbor_tasks import SMALL, WORKDIR, write_task
from support.frameworks.project import PROGRAMS, Project
from support.frameworks.small_image import serving_image

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1_800), pytest.mark.tier("22")]

RECIPE = ("python", "my examples/harbor/run.py", "my tasks", "--out", "run")
PREBUILT_WITH_SEPARATE_VERIFIER = """
artifacts = ["/srv/work/answer"]
[environment]
docker_image = "{image}"
memory_mb = 256
[verifier.environment]
memory_mb = 256
"""


@pytest.fixture(scope="module")
def image(tmp_path_factory):
    with serving_image(tmp_path_factory.mktemp("registry"), WORKDIR) as reference:
        yield reference


@pytest.fixture(scope="module")
def store(vm_environment, tmp_path_factory):
    store = tmp_path_factory.mktemp("vm")
    shutil.copytree(vm_environment / "kernels", store / "kernels")
    yield store
    shutil.rmtree(store)


@pytest.fixture
def project(installation, tmp_path, store):
    project = Project(installation / "harbor", tmp_path)
    venv, rest = project.environ["PATH"].split(":", 1)
    project.environ |= {
        "PATH": f"{venv}:{Path(sys.executable).parent}:{rest}",
        "MAXWELL_VM_DIR": str(store),
        "MAXWELL_VM_MONITOR": os.environ["MAXWELL_VM_MONITOR"],
    }
    project.execute("maxwell", "examples", "my examples").check_returncode()
    return project


def results(project):
    text = (project.directory / "run/results.csv").read_text("utf-8-sig")
    return {row["id"]: row for row in csv.DictReader(text.splitlines())}


def steps(row):
    return row["exit_code"], row["step_1_solved"], row["step_2_attempts"], row["step_2_solved"]


def test_wrong_answer_escalates_and_failed_build_waits_for_resume(project, image, provider):
    dockerfile = f"FROM {image}\nCOPY question .\n"
    write_task(project, "very easy", dockerfile)
    write_task(project, "hard", config=PREBUILT_WITH_SEPARATE_VERIFIER.format(image=image))
    write_task(project, "broken", f"FROM {image}\nRUN exit 1\n")
    environ = provider.environ("openai") | {"PYTHONPATH": str(PROGRAMS)}
    done = project.execute(
        *(*RECIPE, "--total-spend-max", "5USD", "--escalate", "model=gpt-4.1-mini,gpt-4.1"),
        *("--", "--agent", "harbor_solver:Solver", "--model", "{model}"),
        environ=environ,
        timeout_s=1_200,
    )
    assert done.returncode != 0
    assert {name: steps(row) for name, row in results(project).items()} == {
        "very easy": ("0", "1", "0", "0"),
        "hard": ("0", "0", "1", "1"),
        "broken": ("75", "0", "0", "0"),
    }, done.stderr

    write_task(project, "broken", dockerfile)
    done = project.execute("maxwell", "resume", "--run", "run", environ=environ, timeout_s=600)
    assert done.returncode == 0, done.stderr
    calls = {name: int(row["calls"]) for name, row in results(project).items()}
    assert calls == {"very easy": 1, "hard": 2, "broken": 1}
    assert {row["grade"] for row in results(project).values()} == {"1.0"}
    assert len(provider.requests) == 4


def test_oracle_needs_no_key_and_unsupported_task_stays_in_the_score(project, image):
    dockerfile = f"FROM {image}\nCOPY question .\n"
    shared = project.directory / "Dockerfile"
    shared.write_text(dockerfile)
    task = write_task(project, "linked")
    (task / "environment/Dockerfile").symlink_to("../../../Dockerfile")
    write_task(project, "gpu", dockerfile, f"{SMALL}gpus = 1")
    options = ("--escalate", "agent=nop,oracle", "--parallel", "2", "--", "--agent", "{agent}")
    done = project.execute(*RECIPE, *options, timeout_s=1_200)
    assert done.returncode != 0
    assert re.search(r"unscored: 1 × .*\(gpu\)", done.stdout + done.stderr)
    assert steps(results(project)["linked"]) == ("0", "0", "1", "1"), done.stderr
    assert (shared.read_text(), (task / "task.toml").read_text()) == (dockerfile, SMALL)


def test_tasks_that_cannot_run_are_named_before_a_batch_starts(project, image):
    start = f"FROM {image}\n"
    (write_task(project, "compose", start) / "environment/docker-compose.yaml").touch()
    (write_task(project, "untested", start) / "tests/test.sh").unlink()
    write_task(project, "stages", start * 2)
    write_task(project, "missing-file", f"{start}COPY absent .")
    write_task(project, "huge", start, "[environment]\nmemory_mb = 1_000_000_000")
    write_task(project, "malformed", start, "[environment")
    write_task(project, "no-image")
    done = project.execute(*RECIPE, "--", "--agent", "oracle")
    assert done.returncode == 1
    for task in (project.directory / "my tasks").iterdir():
        assert f"{task.name!r} cannot run" in done.stderr
    assert not (project.directory / "run").exists()


def test_unknown_option_of_harbor_starts_no_batch(project, image):
    write_task(project, "easy", f"FROM {image}")
    assert project.execute(*RECIPE, "--", "--agnet", "oracle").returncode == 2
    assert not (project.directory / "run").exists()
