"""`uv run` and pyenv's shims run once for a batch, whose tasks get what they would have chosen."""

import shutil
import zipfile

import pytest

from executor.preload.project import NOT_SHARED, PYTHON, SHARED, TASKS
from support.guests import REPOSITORY

pytestmark = pytest.mark.slow

UV = REPOSITORY / ".venv/bin/uv"  # The tests may run in another environment, which has none.
AGENT = """
    import os, sys, openai
    names = "PATH", "VIRTUAL_ENV", "UV_RUN_RECURSION_DEPTH", "PYENV_VERSION", "API_KEY"
    print(sys.orig_argv, sys.executable, sys.path[-1], os.getcwd(), [*map(os.getenv, names)])
"""
SCRIPT_METADATA = "# /// script\n# dependencies = []\n# ///\n"


def with_console_script(project):
    project.install("openai.py")
    project.write("agent.py", AGENT)
    script = project.venv / "bin/agent"
    script.write_text(f"#!{project.venv}/bin/python{(project.directory / 'agent.py').read_text()}")
    script.chmod(0o755)


@pytest.fixture
def uv_project(project):
    with_console_script(project)
    project.write("pyproject.toml", "[project]\nname='a'\nversion='1'\nrequires-python='>=3.10'")
    project.environ |= {"PATH": "/usr/bin:/bin", "UV_PROJECT_ENVIRONMENT": str(project.venv)}
    project.environ |= {"UV_OFFLINE": "1", "UV_PYTHON": PYTHON, "UV_NO_SYNC": "1"}
    return project


@pytest.mark.parametrize(
    "words",
    ["agent.py", "python -u agent.py", "--no-dev -q python3 agent.py", "-m agent", "-- agent"],
)
def test_uv_run(words, uv_project):
    results = uv_project.run_both(f"{UV} run {words} {{task}}", env={"API_KEY": "{task}"})
    assert results[0].code == 0
    assert (uv_project.shared("openai"), uv_project.warnings) == (SHARED, [])


def test_uv_finds_the_project_above_each_tasks_directory(uv_project):
    command = f"{UV} run ../../agent.py {{task}}"
    results = uv_project.run(command, cwd=uv_project.directory / "work/{task}", preload=None)
    assert results == uv_project.run_plainly(command, cwd=uv_project.directory / "work/{task}")
    assert uv_project.shared("openai") == SHARED


@pytest.mark.parametrize("is_inline", [False, True])
def test_uv_environment_outside_the_project(is_inline, uv_project):
    wheel = uv_project.directory / "openai-1-py3-none-any.whl"
    with zipfile.ZipFile(wheel, "w") as archive:
        archive.write(uv_project.packages / "openai.py", "openai.py")
        archive.writestr(
            "openai-1.dist-info/METADATA", "Metadata-Version: 2.1\nName: openai\nVersion: 1"
        )
        archive.writestr("openai-1.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true")
        archive.writestr("openai-1.dist-info/RECORD", "")
    (uv_project.packages / "openai.py").unlink()
    metadata = SCRIPT_METADATA.replace("[]", f"['openai @ {wheel.as_uri()}']")
    uv_project.write("agent.py", f"{metadata if is_inline else ''}import openai")
    uv_project.run(f"{UV} run {'' if is_inline else f'--with {wheel}'} agent.py")
    assert (uv_project.shared("openai"), uv_project.warnings) == (SHARED, [])


@pytest.mark.parametrize(
    ("words", "env", "reason"),
    [
        ("--env-file .env agent.py", {}, "cannot follow uv's option --env-file"),
        ("agent.py", {"UV_CACHE_DIR": "cache-{task}"}, "its launcher reads UV_CACHE_DIR"),
        ("printenv VIRTUAL_ENV", {}, "its program is not Python"),
    ],
)
def test_each_task_runs_uv_itself(words, env, reason, uv_project):
    uv_project.write(".env", "API_KEY=from-file")
    uv_project.run_both(f"{UV} run {words}", env=env)
    assert reason in uv_project.warnings[0]
    assert uv_project.shared("openai") == NOT_SHARED


def test_each_task_shows_the_launchers_error(uv_project):
    results = uv_project.run_both(f"{UV} run --project missing agent.py", tasks=["a", "b"])
    assert "missing" in results[1].stderr
    assert "its launcher fails outside a task" in uv_project.warnings[0]


def test_task_with_its_own_project_runs_uv_itself(uv_project):
    for task in TASKS:
        uv_project.write(f"{task}/pyproject.toml", f"[project]\nname='{task}'\nversion='1'")
    uv_project.run_both(f"{UV} run python ../agent.py", cwd=uv_project.directory / "{task}")
    assert "each task has its own project" in uv_project.warnings[0]


@pytest.mark.parametrize("command", ["python agent.py", "agent", "./executable"])
def test_pyenv_shim(command, project, tmp_path):
    if (pyenv := shutil.which("pyenv")) is None:
        pytest.skip("pyenv is not installed")
    with_console_script(project)
    source = (project.directory / "agent.py").read_text()
    project.write("executable", f"#!/usr/bin/env python{source}").chmod(0o755)
    project.write(".python-version", "own\n")
    root = tmp_path / "pyenv"
    (root / "versions").mkdir(parents=True)
    (root / "versions/own").symlink_to(project.venv)
    project.environ |= {"PYENV_ROOT": str(root), "PATH": f"{root}/shims:/usr/bin:/bin"}
    assert project.run_plainly([pyenv, "rehash"], tasks=["a"])[0].code == 0
    assert project.run_both(f"{command} {{task}}")[0].code == 0
    assert (project.shared("openai"), project.warnings) == (SHARED, [])
