"""`make mutate` reports exactly the mutants that the tests miss."""

import os
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from mutation.__main__ import Target
from mutation.mutants import SWITCH_NAME, Instrumenter, Switch

REPOSITORY = Path(__file__).parents[2]


@pytest.mark.parametrize(
    ("expression", "original", "mutated"),
    [
        ("1 < 1", False, {"1 < 1 -> <=": True, "1 < 1 -> true": True, "1 < 1 -> negated": True}),
        ("1 if 2 else 3", 1, {"2 -> false": 3}),
        ("[n for n in (0, 1) if n]", [1], {"n -> true": [0, 1], "n -> false": []}),
        ("None or 0", 0, {"0 -> dropped": None}),
        ("0 and 2", 0, {"0 -> true": 2}),
        ("min(1, 2)", 1, {"min(1, 2) -> max": 2, "min(1, 2) -> without argument 1": 2}),
        ("max(iter('ab'))", "b", {"max(iter('ab')) -> min": "a"}),
    ],
)
def test_only_mutants_that_change_a_value_are_given_the_test(expression, original, mutated):
    switch = Switch()
    tree = Instrumenter(switch, "", ()).instrument(f"def f(): return {expression}")
    module = {SWITCH_NAME: switch}
    exec(compile(tree, "", "exec"), module)
    switch.test = "test"
    assert module["f"]() == original
    switch.test = ""
    for mutant in switch.mutants:
        switch.active = mutant
        name = mutant.name.removeprefix("f: ")
        assert module["f"]() == mutated.get(name, original)
    assert {one.name.removeprefix("f: ") for one in switch.mutants if one.tests} == set(mutated)


@pytest.mark.slow
def test_untested_boundary_survives(tmp_path):
    (tmp_path / "limit.py").write_text("def fits(cost): return cost <= 5")
    (tmp_path / "test_limit.py").write_text(
        "from limit import fits\ndef test(): fits(5); assert fits(4) and not fits(6)"
    )
    (tmp_path / "plan.toml").write_text('["limit.py"]\ntests = ["test_limit.py"]')
    variables = {"PYTHONPATH": str(REPOSITORY / "tools"), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    run = subprocess.run(
        [sys.executable, "-m", "mutation", "plan.toml"],
        cwd=tmp_path,
        env=os.environ | variables,
        capture_output=True,
        text=True,
        check=False,
    )
    *_, counts, survivor = run.stdout.splitlines()
    assert (run.returncode, counts.split()) == (1, ["4", "3", "0", "1", "limit.py"])
    assert survivor.strip() == "line 1 survives: fits: cost <= 5 -> <"


def test_plan_names_existing_code_and_tests():
    plan = (REPOSITORY / "tests/spending/mutants.toml").read_text()
    for path, target in msgspec.toml.decode(plan, type=dict[str, Target]).items():
        source = (REPOSITORY / path).read_text()
        assert all(f"def {function}(" in source for function in target.functions), path
        assert all((REPOSITORY / test.partition("::")[0]).exists() for test in target.tests), path
