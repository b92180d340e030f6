"""Tests, benchmarks and tools take test helpers only from `support`."""

import re

import pytest

from support.guests import REPOSITORY

TESTS = REPOSITORY / "tests"
IMPORT = re.compile(r"^ *(?:from ([\w.]+) import \(?\s*(\w+)|import ([\w.]+))", re.MULTILINE)
"""Also matches the programs that tests keep in strings."""
RELATIVE_IMPORT = re.compile(r"^from \.[\w.]* import .*", re.MULTILINE)


def is_in_tests(module):
    path = TESTS.joinpath(*module.split("."))
    return path.with_suffix(".py").is_file() or (path / "__init__.py").is_file()


def stray_imports(text, allowed=("support",)):
    """Returns the imports in `text` of modules that are in `tests`, but not in `allowed`."""
    modules = set()
    for package, name, module in IMPORT.findall(text):
        modules |= {package, f"{package}.{name}"} if package else {module}
    modules = {one.removeprefix("tests.") for one in modules if not one.startswith(".")}
    strays = [one for one in modules if one.partition(".")[0] not in allowed and is_in_tests(one)]
    return sorted(strays) + RELATIVE_IMPORT.findall(text)


def test_helpers_come_only_from_support():
    strays = {}
    for directory in ("tests", "benches", "tools"):
        for path in (REPOSITORY / directory).rglob("*.py"):
            allowed = ("support", "tiers") if path.parent == TESTS / "tiers" else ("support",)
            if found := stray_imports(path.read_text(), allowed):
                strays[str(path.relative_to(REPOSITORY))] = found
    assert strays == {}


@pytest.mark.parametrize(
    "line",
    [
        "from cli.conftest import here",
        "from toolchain import test_helper_imports",
        "    import toolchain.test_helper_imports",
        "from tests.cli.conftest import here",
        "from .conftest import here",
    ],
)
def test_each_form_of_import_is_found(line):
    assert stray_imports(line)
