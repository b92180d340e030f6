"""Tests the selection of tiers and the shard runner, mostly on a small repository."""

import re
import subprocess
import sys
import tomllib
from itertools import chain

import pytest

from support.guests import REPOSITORY
from support.program import environment
from support.simulation.fixed_seeds import CI_SEEDS
from tiers.plan import CI, QUICK, SLOW_DIRECTORY, Plan, file_of

SLOW_MODULE = "pytestmark = pytest.mark.slow"
SLOW_FILE = f"import pytest\n{SLOW_MODULE}\ndef test_inner(): pass"
FILES = {
    "pytest.ini": """
[pytest]
addopts = -p tiers.plugin -p pytest_timeout -rA
testpaths = tests
markers =
    slow
    alone
""",
    "Makefile": """
test-setup:
broken: ; false
last: ; touch last
""",
    "tests/tiers/shards.toml": """
[1]
name = "first"
directories = ["a"]
setup = ["broken"]
targets = ["broken", "last"]
[2]
name = "second"
directories = ["a/inner", "conformance"]
""",
    "tests/a/test_mixed.py": """
import pytest
def test_quick(): pass
@pytest.mark.slow
def test_failing(): assert False
@pytest.mark.slow
@pytest.mark.alone
def test_alone(): pass
""",
    "tests/a/test_slow.py": f"""
import pytest
{SLOW_MODULE}
@pytest.mark.tier("test", cases=["1"])
@pytest.mark.tier("ci")
@pytest.mark.parametrize("mode", [1, 10])
def test_modes(mode): pass
@pytest.mark.tier("2")
def test_modes_again(): pass
""",
    "tests/a/inner/test_inner.py": SLOW_FILE,
    "tests/conformance/test_unmarked.py": "def test_scenario(): pass",
}
TIERS = {
    "test": ["modes[1]", "quick"],
    "ci": ["modes[10]"],
    "1": ["alone", "failing"],
    "2": ["inner", "modes_again", "scenario"],
}


def write(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


@pytest.fixture
def run(tmp_path):
    """Runs a Python module in the small repository."""
    for name, text in FILES.items():
        write(tmp_path / name, text)
    (tmp_path / ".venv").symlink_to(sys.prefix)
    variables = {"PYTHONPATH": str(REPOSITORY / "tests"), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    environ = environment(variables | {"PYTEST_ADDOPTS": ""})

    def run_module(*arguments):
        argv = [sys.executable, "-m", *arguments]
        return subprocess.run(argv, cwd=tmp_path, env=environ, capture_output=True, text=True)

    return run_module


def executed(done):
    return sorted(re.findall(r"^(?:PASSED|FAILED) \S+::test_(\S+)", done.stdout, re.MULTILINE))


@pytest.mark.slow
@pytest.mark.tier("ci")
def test_each_test_runs_in_one_tier(run):
    assert {tier: executed(run("pytest", "--tier", tier)) for tier in TIERS} == TIERS
    assert executed(run("pytest", "-m", "")) == sorted(chain(*TIERS.values()))
    check = run("tiers.check")
    assert check.returncode == 0, check.stderr
    assert check.stdout == "8 tests: 2 in `make test`, 1 more in CI, 5 in shards\n"


@pytest.mark.slow
def test_directory_runs_its_default_tests_and_a_file_all(run):
    assert executed(run("pytest", "tests/a")) == TIERS["test"]
    assert executed(run("pytest", "tests/a/test_mixed.py")) == ["alone", "failing", "quick"]
    assert executed(run("pytest", "tests/a/test_slow.py::test_modes[10]")) == ["modes[10]"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "text", "message"),
    [
        ("b/test_new.py", SLOW_FILE, "test_inner is in no tier"),
        (
            "a/test_slow.py",
            FILES["tests/a/test_slow.py"].replace("[1, 10]", "[2, 10]"),
            "test_modes[1] selects no test for tier test",
        ),
        ("conformance/test_unmarked.py", "", "shards.toml matches no test"),
        ("a/test_new.py", "import absent", "No module named 'absent'"),
        (
            "a/test_new.py",
            "pytestmark = [] if True else pytest.mark.slow\ndef test_quick(): pass",
            "but has quick tests",
        ),
    ],
    ids=["new directory", "renamed test", "stale prefix", "broken file", "conditional marker"],
)
def test_check_finds_tests_that_would_not_run(run, tmp_path, name, text, message):
    write(tmp_path / "tests" / name, text)
    done = run("tiers.check")
    assert done.returncode != 0
    assert message in done.stderr


@pytest.mark.slow
def test_shards_continue_after_failures_and_report_them(run, tmp_path):
    done = run("tiers")
    assert done.returncode == 1
    assert executed(done) == TIERS["1"] + TIERS["2"]
    assert (tmp_path / "last").exists()
    outcomes = [line.rpartition(": ")[2] for line in done.stdout.splitlines()[-2:]]
    assert outcomes == ["FAILED in set-up, tests, make broken", "passed"]
    assert run("tiers", "2").returncode == 0


def test_unknown_shard_is_refused_before_any_runs(run):
    done = run("tiers", "1", "3")
    assert (done.returncode, done.stdout) == (1, "")
    assert "no such shard: 3" in done.stderr


def test_shards_are_numbered_from_one_and_name_existing_targets():
    shards = Plan(REPOSITORY).shards
    assert list(shards) == [str(index + 1) for index in range(len(shards))]
    targets = re.findall(r"^([a-z0-9 -]+):", (REPOSITORY / "Makefile").read_text(), re.MULTILINE)
    named = {target for shard in shards.values() for target in (*shard.setup, *shard.targets)}
    assert named <= set(" ".join(targets).split())


def collected(node):
    if isinstance(node, pytest.Item):
        return [node]
    return [item for child in node.collect() for item in collected(child)]


def tiers_of(session, entry):
    """Returns the tiers of the tests in a file of this repository, or of a function or a case."""
    module = pytest.Module.from_parent(session, path=REPOSITORY / file_of(entry))
    plan = Plan(REPOSITORY)
    return {plan.tier_of(item) for item in collected(module) if item.nodeid.startswith(entry)}


def test_ci_runs_the_tests_that_kill_the_mutants(request):
    targets = tomllib.loads((REPOSITORY / "tests/spending/mutants.toml").read_text())
    for entry in {entry for target in targets.values() for entry in target["tests"]}:
        if "mark.slow" in (REPOSITORY / file_of(entry)).read_text() or SLOW_DIRECTORY in entry:
            assert tiers_of(request.session, entry) <= {QUICK, CI}, entry


@pytest.mark.parametrize("seeds", CI_SEEDS)
def test_ci_runs_the_seeds_that_catch_the_planted_faults(request, seeds):
    test = f"tests/simulation/test_seeds.py::test_fixed_seeds_keep_the_invariants[{seeds}]"
    assert tiers_of(request.session, test) in ({QUICK}, {CI})
