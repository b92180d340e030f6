"""A judge decides whether a job has solved its task, out of the job's reach and on its bill."""

import json
import shlex
import signal
import sys

import pytest

from maxwell.client.submission import submission
from maxwell.cluster.jobs.spec import is_portable
from maxwell.config import ProcessConfig
from maxwell.config.schema import DirConfig
from maxwell.errors import ConfigError
from maxwell.runtimes.command.judge import check_judge
from maxwell.runtimes.command.own_files.judge_tests import MOUNTS_MAX, existing_tests
from support.conformance.steps import one_cent_call
from support.node.counting_vm import assert_audit_passes
from support.node.daemon_process import DaemonProcess
from support.node.judge_call import CALL
from support.program import await_true, maxwell
from support.provider import serving
from support.runtimes.command.sandbox import skip_without_sandbox
from support.vm_files import read_tree, write_tree


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with DaemonProcess(tmp_path_factory.mktemp("judge") / "node", "--budget", "1MJ") as daemon:
        yield daemon


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    (path := tmp_path / "project").mkdir()
    monkeypatch.chdir(path)
    (path / "expected").write_text("42\n")
    (path / "check.sh").write_text(
        '#!/bin/sh\necho "judging $MAXWELL_TASK_ID"; test -e work && cmp - "${0%/*}/expected"\n'
    )
    (path / "check.sh").chmod(0o755)
    return path


def check_batch(node, project, *flags):
    (project / "tasks.csv").write_text("id,answer\na,42\nb,41\n")
    script, name = 'touch work; echo "$0"; ', "b" + "".join(flags)
    if flags:
        script += "(echo 41 > ../../expected; echo exit > ../../check.sh) 2> /dev/null; "
        script += "(while :; do echo 41 > ../../expected; sleep 0.1; done) > /dev/null 2>&1 & "
    done = maxwell(
        "submit", "--node", node.state, "--name", name, "--tasks", "tasks.csv", *flags,
        "--workdir", "runs/{id}", "--judge", f"{project}/check.sh",
        "--", "sh", "-c", script + "exit 3", "{answer}", cwd=project,
    )  # fmt: skip
    assert done.code == 0, done.err
    batch = node.client.process(name)
    status, results = batch.wait(), [task.result for task in batch.tasks()]
    assert [(r.cause, r.attempts) for r in results] == [("", 1), ("exited", 1)], results
    assert results[1].exit_code == 3
    assert (status.results, status.bits_q32, status.earned_credits) == (1, 0, 0)
    logs = maxwell("logs", "--node", node.state, f"{name}-1", cwd=project)
    assert (logs.out, logs.err) == (b"42\n", "judging a\n")
    assert (project / "expected").read_text() == "42\n"


def test_judge_decides(node, project):
    check_batch(node, project)


@pytest.mark.slow
@pytest.mark.tier("ci")
def test_confined_job_cannot_alter_its_judge(node, project):
    skip_without_sandbox()
    check_batch(node, project, "--confine")
    judge = f"! touch {project}/expected && test -r {project}/expected"
    assert node.client.submit(["true"], confine=True, cwd="runs", judge=judge).wait().results == 1


FAILING_TEST = """import unittest, work
class Test(unittest.TestCase):
    def test(self):
        assert work.is_done
"""


def check_tests_are_protected(node, directory, **terms):
    tests = {"testcalc.py": FAILING_TEST, "lib/tests/test_b.py": "", "pytest.ini": ""}
    others = {"work.py": "is_done = False", "pyproject.toml": "[tool.pytest]"}
    write_tree(directory, tests | others)
    terms |= {"cwd": directory, "judge": "python3 -B -m unittest"}

    def is_solved(script, **more):
        return bool(node.client.submit(["sh", "-c", script], **terms, **more).wait().results)

    written = dict.fromkeys(("pyproject.toml", "lib/tests/test_new.py"), "pass\n")
    edits = "".join(f"echo > {name}; rm {name}; " for name in tests if name != "testcalc.py")
    edits += "sed -i s/assert/not/ testcalc.py; mv lib .old; mkdir -p lib/tests; "
    assert not is_solved(edits + "".join(f"echo pass > {name}; " for name in written))
    assert read_tree(directory).items() >= (tests | written).items()
    # A restart can still correct the test that its first attempt has added.
    script = "echo is_done = True > work.py; test -e test_own.py && : > test_own.py && exit; "
    assert is_solved(script + "echo broken > test_own.py", restart="on-failure", retries=1)
    assert is_solved("echo pass > lib/tests/test_b.py", dirs=[str(directory / "lib")])
    assert (directory / "lib/tests/test_b.py").read_text() == "pass\n"


def confined_job(project, judge, **terms):
    terms |= {"account": "a", "funds_uj": 1, "folder": project, "judge_folder": project}
    return ProcessConfig(name="j", command=("true",), confine=True, judge=judge, **terms)


@pytest.mark.parametrize("judge", ["pytest", "python3 -m unittest", "make check"])
def test_job_in_the_judges_directory_gets_a_warning(project, judge):
    [warning] = check_judge(confined_job(project, judge), has_task_directories=False)
    assert "alter" in warning


@pytest.mark.parametrize(
    ("judge", "directory", "names"),
    [
        ("pytest --cov calc", "", "lib/test_a.py tests/conftest.py"),
        ("pytest", "lib", "tests/conftest.py"),
        ("python3 -m unittest -k calc", "tests", "lib/test_a.py testing.py"),
        ("python3 -m unittest -v lib.checks.A", "tests", "lib/checks.py lib/test_a.py testing.py"),
        ("python3 -m unittest solution", "tests", "lib/test_a.py testing.py"),
        ("make check", "", ""),
        ("python3 run_tests.py", "", "lib/test_a.py tests/conftest.py"),
        ("sh run_tests.sh", "", "lib/test_a.py tests/conftest.py"),
    ],
)
def test_which_files_are_protected(project, judge, directory, names):
    files = (
        "calc.py solution.py testing.py lib/checks.py lib/test_a.py tests/conftest.py tests/data"
    )
    scripts = {"run_tests.py": "subprocess.run(['pytest', '-q'])", "run_tests.sh": "pytest -q"}
    write_tree(project, dict.fromkeys(files.split(), "") | scripts)
    dirs = (DirConfig(guest="/given", host=project / directory, read_only=False),)
    job = confined_job(project, judge, dirs=dirs if directory else ())
    assert existing_tests(job) == tuple(project / name for name in names.split())


@pytest.mark.slow
def test_confined_job_can_replace_the_test_that_an_earlier_one_wrote(node, project):
    skip_without_sandbox()
    command = ["sh", "-c", "echo $MAXWELL_INDEX > test_own.py"]
    terms = {"confine": True, "cwd": project, "count": 2, "parallel": 1}
    node.client.submit(command, judge="true pytest", **terms).wait()
    assert (project / "test_own.py").read_text() == "2\n"


@pytest.mark.slow
@pytest.mark.parametrize(("count", "can_add"), [(MOUNTS_MAX, True), (4 * MOUNTS_MAX, False)])
def test_confined_job_starts_among_thousands_of_tests(node, project, count, can_add):
    skip_without_sandbox()
    write_tree(project, {f"tests/test_{number}.py": "" for number in range(count)})
    command = ["sh", "-c", "echo > tests/test_0.py; touch tests/test_new.py; touch ran"]
    node.client.submit(command, confine=True, cwd=project, judge="true pytest").wait()
    assert (project / "ran").exists()
    assert not (project / "tests/test_0.py").read_text()
    assert (project / "tests/test_new.py").exists() == can_add


@pytest.mark.slow
@pytest.mark.tier("ci")
@pytest.mark.parametrize("workdir", [".", "repository"])
def test_confined_job_cannot_alter_the_tests(node, project, workdir):
    skip_without_sandbox()
    check_tests_are_protected(node, project / workdir, confine=True)


@pytest.mark.slow
@pytest.mark.usefixtures("vm_environment")
def test_vm_cannot_alter_the_tests(tmp_path, project):
    with DaemonProcess(tmp_path / "node", "--budget", "1MJ") as node:
        check_tests_are_protected(node, project, vm=True)


@pytest.mark.slow
@pytest.mark.usefixtures("vm_environment")
def test_vm_cannot_alter_its_judge(tmp_path, project):
    with DaemonProcess(tmp_path / "node", "--budget", "1MJ") as node:
        check_batch(node, project, "--vm")


@pytest.mark.parametrize(
    ("judge", "terms", "text"),
    [
        (" ", {}, "empty"),
        ("if true", {}, "yntax"),
        ("/missing/check", {}, "cannot execute"),
        ("python3 /missing/check.py", {}, "cannot execute"),
        ("sh check.sh", {"confine": True}, "could alter"),
        ("PYTHONPATH=. python3 -u /missing/check.py", {}, "cannot execute"),
        ("sh tests.sh", {"confine": True, "tasks": ["a"], "cwd": "{task}"}, "could alter"),
    ],
)
def test_unusable_judge_is_refused(node, judge, terms, text):
    with pytest.raises(ConfigError, match=f"judge.*{text}"):
        node.client.submit(["true"], judge=judge, **terms)


@pytest.mark.parametrize("judge", ["../../check.sh", "python3 -m pytest", "A=b sh -c true", "sh<x"])
def test_judge_outside_a_task_directory_is_accepted(project, judge):
    terms = {"account": "a", "funds_uj": 1, "folder": project / "runs", "judge_folder": project}
    job = ProcessConfig(name="j", command=("true",), confine=True, judge=judge, **terms)
    assert not check_judge(job, has_task_directories=True)


@pytest.mark.slow
@pytest.mark.parametrize(("judge", "count"), [("no-such-program", 1), ("kill -9 $$", 3)])
def test_broken_judge_stops_the_batch(node, judge, count):
    batch = node.client.submit(["true"], count=9, parallel=1, judge=judge, restart="on-failure")
    status = batch.wait()
    assert (status.cause, status.batch.failures) == ("judge_failed", {"judge_failed": count})
    assert status.exit_code
    assert sum(task.result.attempts for task in batch.tasks()) == count
    done = maxwell("retry", "--node", node.state, batch.name, "--judge", "true", "--wait", cwd=".")
    assert (done.code, batch.info().results) == (0, 9), done.err


def test_wrong_answer_restarts_the_job(node):
    command, judge = (
        ["sh", "-c", "echo >> n; wc -l < n; exit 5"],
        "grep 2 && [ $MAXWELL_EXIT_CODE = 5 ]",
    )
    status = node.client.submit(command, judge=judge, restart="on-failure").wait()
    assert (status.exit_code, status.restarts, status.results) == (0, 1, 1)


@pytest.mark.slow
def test_judge_is_on_the_bill_and_sees_a_job_that_reached_its_limit(node):
    call = [sys.executable, "-IS", "-c", CALL, json.dumps(one_cent_call()[-1])]
    with serving() as provider:
        env = provider.environ("openai")
        job = node.client.submit(call, judge=shlex.join(call), env=env, spend_max="1USD")
        (bill,) = job.wait().models
        assert (bill.calls, bill.cost_microusd, len(list(job.calls()))) == (2, 20_000, 2)
        for judge, cause in (("true", "exited"), ("false", "spend_max")):
            job = node.client.submit(call, judge=judge, env=env, spend_max="0.000001USD")
            assert job.wait().cause == cause


def test_column_that_only_the_judge_uses_may_have_any_name(node):
    tasks = [{"问题": "a b", "答案": answer} for answer in ("a b", "a")]
    batch = node.client.submit(["echo", "{问题}"], tasks=tasks, judge="grep -qxF -- {答案}")
    assert batch.wait().batch.failed_indexes == (2,)
    assert (
        "its judge rejected it"
        in maxwell("why", "--node", node.state, f"{batch.name}-2", cwd=".").out.decode()
    )


def test_judged_job_can_be_carried():
    assert is_portable(submission(["true"], {"carry": True}))
    assert is_portable(submission(["true"], {"carry": True, "judge": "true"}))


def test_fleet_file_needs_a_node(node, project):
    (project / "f.toml").write_text('[[process]]\nname="f"\ncommand=["false"]\njudge="true"\n')
    assert maxwell("submit", "--node", node.state, "--wait", "f.toml", cwd=project).code == 0
    assert "judge: requires a node" in maxwell("run", "f.toml", cwd=project).err


@pytest.mark.slow
@pytest.mark.tier("ci", cases=["9"])
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM])
def test_restart_repeats_only_the_judge(tmp_path, project, number):
    judge = "trap 'exit 0' TERM; test -e on{task} || { touch on{task}; sleep 999; }; grep 42"
    command = ["sh", "-c", "echo $0 | tee -a ran", "{task}"]
    with DaemonProcess(tmp_path / "node") as node:
        node.client.submit(command, name="b", tasks=["42", "41"], judge=judge)
        await_true("both judges run", lambda: len(list(project.glob("on*"))) == 2)
        node.stop(number)
    with node:
        (batch := node.client.process("b")).wait()
        assert [task.result.cause for task in batch.tasks()] == ["", "wrong_answer"]
    assert sorted((project / "ran").read_text().split()) == ["41", "42"]
    assert_audit_passes(node)


def test_judge_does_not_repeat_the_warnings_of_its_job(node, project):
    flags = ["--name", "silent", "--spend-max", "1USD", "--env", "OPENAI_API_KEY=unused"]
    flags += ["--node", node.state, "--judge", "true", "--wait"]
    done = maxwell("submit", *flags, "--", "true", cwd=project)
    assert done.code == 0, done.err
    (warning,) = node.client.process("silent").wait().warnings
    assert "gateway" in warning
