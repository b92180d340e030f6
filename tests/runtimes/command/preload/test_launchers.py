"""`uv run` and pyenv's shims run once for a batch, whose tasks get what they would have chosen."""

import os
import shutil
import zipfile
from pathlib import Path

import pytest

from maxwell.config.schema import DirConfig
from maxwell.runtimes.command.confine.launcher_sandbox import launcher_obstacle
from maxwell.runtimes.command.confine.mounts import MountPlan
from maxwell.runtimes.command.preload.launchers import LaunchedCommand
from support.guests import REPOSITORY
from support.runtimes.command.preload.project import NOT_SHARED, PYTHON, SHARED, TASKS
from support.runtimes.command.sandbox import skip_without_sandbox

pytestmark = pytest.mark.slow

UV = REPOSITORY / ".venv/bin/uv"  # The tests may run in another environment, which has none.
AGENT = """
    import os, sys, openai
    names = "PATH", "VIRTUAL_ENV", "UV_RUN_RECURSION_DEPTH", "PYENV_VERSION", "API_KEY"
    print(sys.orig_argv, sys.executable, sys.path[-1], os.getcwd(), [*map(os.getenv, names)])
"""
REPORT_FORK = "print('_maxwell_preload' in sys.modules, file=sys.stderr)"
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


@pytest.fixture
def confined_project(uv_project, monkeypatch):
    """A uv project as the guide has it, whose environment is in its `.venv`."""
    skip_without_sandbox()
    monkeypatch.chdir(uv_project.directory)
    uv_project.venv = uv_project.venv.rename(uv_project.directory / ".venv")
    uv_project.environ = {"PATH": f"/usr/bin:/bin:{UV.parent}"}
    (library,) = uv_project.venv.glob("lib/*/site-packages/openai.py")
    library.write_text("")
    uv_project.write("agent.py", f"{AGENT}    print(sorted(os.environ))\n    {REPORT_FORK}")
    uv_project.write(
        "judge.py", "import sys, openai; sys.exit('_maxwell_preload' not in sys.modules)"
    )
    return uv_project


def are_forks(results):
    return [result.stderr == "True\n" for result in results]


@pytest.mark.parametrize("cwd", [None, "work/{task}"])
def test_confined_command_and_judge_go_through_uv(cwd, confined_project):
    terms = {"confine": True, "judge": "uv run judge.py", "cwd": cwd}
    forked = confined_project.run("uv run agent.py {task}", **terms, preload=None)
    assert are_forks(forked) == [True] * 4, forked
    assert confined_project.status.batch.succeeded == 4
    ordinary = confined_project.run("uv run agent.py {task}", **terms, preload=False)
    assert are_forks(ordinary) == [False] * 4
    assert [result.stdout for result in forked] == [result.stdout for result in ordinary]


@pytest.mark.tier("ci")
def test_confined_launcher_has_nothing_of_a_task(confined_project, tmp_path):
    """A stand-in for uv describes its sandbox in a variable, which each fork receives."""
    (tmp_path / "secret").touch()
    kept = confined_project.write("out/kept", "")
    paths = f"{tmp_path}/secret {kept} /run/maxwell/* ./* {confined_project.directory}/agent.py"
    stand_in = confined_project.write(
        "../tools/uv",
        f"""\
        #!/bin/sh
        export SEEN="$(ls -d {paths}; echo "$MY_TOKEN"; touch new || echo read-only
            grep -E '^(CapEff|Seccomp):' /proc/self/status; readlink /proc/self/ns/net)"
        shift; exec {confined_project.venv}/bin/python "$@"
        """,
    )
    stand_in.chmod(0o755)
    confined_project.write("agent.py", f"import os, sys; print(os.environ['SEEN']); {REPORT_FORK}")
    env = {"PATH": f"{stand_in.parent}:/usr/bin:/bin", "MY_TOKEN": "confidential"}
    terms = {"confine": True, "judge": "true", "cwd": None, "dirs": [str(kept.parent)]}
    results = confined_project.run("uv run agent.py", env=env, **terms)
    assert all(are_forks(results)), (results, confined_project.warnings)
    *seen, network = results[-1].stdout.split()
    script = f"{confined_project.directory}/agent.py"
    assert seen == [script, "read-only", "CapEff:", "0" * 16, "Seccomp:", "2"]
    assert network != os.readlink("/proc/self/ns/net")


@pytest.mark.parametrize(
    "terms",
    [
        {"cwd": "."},
        {"judge": "true", "cwd": None, "dirs": [".venv"]},
        {"judge": "true", "cwd": None, "dirs": ["out:/run/home/.config"]},
        {"judge": "true", "cwd": "out"},
    ],
    ids=["project", "environment", "home", "version"],
)
def test_confined_launcher_that_tasks_can_influence_runs_in_each(terms, confined_project):
    confined_project.write("out/.python-version", "3")
    results = confined_project.run("uv run agent.py", confine=True, tasks=["a", "b"], **terms)
    assert [(result.code, result.stderr[-6:]) for result in results] == [(0, "False\n")] * 2
    assert "files that tasks can write" in confined_project.warnings[0]


def test_writable_settings_above_the_shown_directory_are_an_obstacle(tmp_path):
    own, project = tmp_path / "own", tmp_path / "project"
    own.mkdir()
    project.mkdir()
    mounts = MountPlan(own, {}, [DirConfig(guest=str(project), host=project)], project / "task")
    command = LaunchedCommand(("uv", "run"), ("uv.toml",), "", (), {})
    assert launcher_obstacle(mounts, command) == ""
    (project / "uv.toml").touch()
    assert "tasks can write" in launcher_obstacle(mounts, command)


@pytest.fixture
def pyenv_project(project, tmp_path):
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
    return project


@pytest.mark.parametrize("command", ["python agent.py", "agent", "./executable"])
def test_pyenv_shim(command, pyenv_project):
    assert pyenv_project.run_both(f"{command} {{task}}")[0].code == 0
    assert (pyenv_project.shared("openai"), pyenv_project.warnings) == (SHARED, [])


@pytest.mark.parametrize("command", ["python agent.py", "./executable"])
def test_confined_pyenv_shim(command, pyenv_project, monkeypatch):
    skip_without_sandbox()
    monkeypatch.chdir(pyenv_project.directory)
    for name in ("agent.py", "executable", "judge.py"):
        Path(name).write_text(f"#!/usr/bin/env python\nimport sys; {REPORT_FORK}")
    env = {"PYENV_VERSION": "own"}
    results = pyenv_project.run(command, env=env, confine=True, judge="python judge.py", cwd=None)
    assert [result.stderr[:5] for result in results] == ["True\n"] * 4, pyenv_project.warnings
    assert (pyenv_project.status.batch.succeeded, pyenv_project.warnings) == (4, [])
