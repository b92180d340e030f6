"""The parts of examples/harbor that need no Harbor. tests/frameworks runs the whole recipe."""

import csv
import json
import runpy
import subprocess
import sys
from types import SimpleNamespace

import pytest

from maxwell.runtimes.vm.images.import_source import parse_source
from support.conformance.deployment import cli
from support.guests import REPOSITORY

EXAMPLE = REPOSITORY / "examples/harbor"


def load(name):
    return SimpleNamespace(**runpy.run_path(str(EXAMPLE / f"{name}.py")))


def exception_info(error):
    """Has Harbor's policy, which tests/frameworks/test_harbor_scoring.py takes from Harbor."""
    policy = {
        "should_retry": error != "AgentTimeoutError",
        "has_valid_reward": error in {"AgentTimeoutError", "SandboxException"},
    }
    return error and {"exception_type": error, "policy": policy}


def read_reward(trial, rewards, error, is_valid, step_errors=()):
    result = {
        "reward_valid": is_valid,
        "verifier_result": rewards and {"rewards": rewards},
        "exception_info": exception_info(error),
        "step_results": [{"exception_info": exception_info(one)} for one in step_errors] or None,
    }
    (trial / "result.json").write_text(json.dumps(result))
    return load("reward").read_reward(trial)


@pytest.mark.parametrize(
    ("rewards", "error", "expected"),
    [
        ({"reward": 1, "style": 0}, None, 1),
        ({"tests": 1, "style": 0.5}, None, 0.5),
        ({"reward": 0}, "AgentTimeoutError", 0),
        ({"reward": 1}, "AgentTimeoutError", 1),
    ],
)
def test_agents_work_is_scored(tmp_path, rewards, error, expected):
    assert read_reward(tmp_path, rewards, error, is_valid=True) == expected


def test_solution_counts_although_its_last_model_call_failed(tmp_path):
    assert read_reward(tmp_path, {"reward": 1}, "APIError", is_valid=False) == 1


@pytest.mark.parametrize(
    ("rewards", "error"),
    [
        (None, "SandboxBuildFailedError"),
        (None, None),
        ({"reward": 0}, "ApiOverloadedError"),
        (None, "AgentTimeoutError"),  # The tests broke too, but Harbor keeps only the first error.
    ],
)
def test_other_faults_are_not_scored(tmp_path, rewards, error):
    with pytest.raises(ValueError, match="no valid reward"):
        read_reward(tmp_path, rewards, error, is_valid=False)


@pytest.mark.parametrize(
    ("reward", "error", "step_errors"),
    [
        (0, "SandboxException", ()),
        (0, None, ("AgentTimeoutError", "SandboxException")),
        (1, None, (None, "SandboxException")),
    ],
)
def test_exception_that_harbor_does_not_know_is_not_scored(tmp_path, reward, error, step_errors):
    with pytest.raises(ValueError, match=r"\(SandboxException\)"):
        read_reward(tmp_path, {"reward": reward}, error, is_valid=True, step_errors=step_errors)


@pytest.mark.parametrize("error", [None, "AgentTimeoutError"])
def test_after_a_crash_of_the_sandbox_only_a_solution_is_scored(tmp_path, error):
    (tmp_path / load("reward").SANDBOX_FAULTS).write_text("sandbox a has crashed\n")
    with pytest.raises(ValueError, match="sandbox a has crashed"):
        read_reward(tmp_path, {"reward": 0}, error, is_valid=True)
    assert read_reward(tmp_path, {"reward": 1}, error, is_valid=True) == 1


@pytest.mark.parametrize(
    ("output", "code"), [("1.0\n", 0), ("0.99\n", 1), ("5e-05\n", 1), ("nan\n", 1), ("", 1)]
)
def test_judge_accepts_only_a_full_reward(output, code):
    judge = ["sh", "-c", load("reward").JUDGE]
    assert subprocess.run(judge, input=output, text=True, check=False).returncode == code


@pytest.mark.slow
def test_reward_is_the_grade(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(EXAMPLE)
    judge_options = load("run").judge_options
    assert judge_options(["--judge=true"]) == judge_options(["--judge", "true"]) == []

    (tmp_path / "tasks.csv").write_text("reward\n1.0\n0.25\n5e-05\n-1.0\n")
    options = ("--tasks=tasks.csv", "--out=out", *judge_options(["--judge-only=reward"]))
    done = cli("run", *options, "--", "echo", "{reward}", cwd=tmp_path)
    assert (done.code, "warning" in done.err) == (1, False), done.err
    rows = csv.DictReader((tmp_path / "out/results.csv").read_text("utf-8-sig").splitlines())
    assert [(row["score"], float(row["grade"])) for row in rows] == [
        ("solved", 1),
        ("unsolved", 0.25),
        ("unsolved", 0.00005),
        ("unsolved", -1),
    ]


def test_attempt_without_harbor_is_not_scored(tmp_path):
    command = [sys.executable, "-BS", EXAMPLE / "trial.py", tmp_path]
    done = subprocess.run(command, capture_output=True, check=False)
    assert (done.returncode, done.stdout) == (75, b"")


@pytest.mark.parametrize(
    ("machine", "expected"),
    [((64, 64_000), 4), ((64, 12_000), 2), ((6, 64_000), 3), ((1, 1_000), 1)],
)
def test_largest_tasks_fit_together(machine, expected):
    capacity = load("capacity")
    tasks = [capacity.Size(2, memory_mib) for memory_mib in (512, 8_192, 512, 2_048)]
    assert capacity.parallel_tasks(tasks, capacity.Size(*machine)) == expected


@pytest.mark.parametrize(
    "image",
    ["a", "docker.io/library/a:1", "docker.io/b/a", "localhost:5000/a", f"a@sha256:{'1f' * 32}"],
)
def test_image_is_looked_up_under_the_nodes_name(image):
    assert (load("base_image").local_name(image),) == parse_source(f"docker://{image}").names


def test_inherited_workdir_precedes_the_tasks_steps():
    start, rest = "# FROM x\nfrom \\\n  a AS b\n", "RUN cat <<END\nFROM y\nEND\nWORKDIR src\n"
    assert load("base_image").with_workdir(start + rest, "/app") == f"{start}WORKDIR /app\n{rest}"


@pytest.mark.parametrize("text", ["FROM a\nFROM b", "ARG A=a\nFROM $A", "FROM scratch"])
def test_dockerfile_that_the_sdk_cannot_build_is_rejected(tmp_path, text):
    (tmp_path / "Dockerfile").write_text(text)
    with pytest.raises(ValueError):
        load("base_image").base_of(tmp_path / "Dockerfile")
