"""Runs the doctests of the configuration, market and energy modules."""

from __future__ import annotations

import doctest
import importlib
import subprocess
import sys

import pytest

MODULES = [
    "maxwell.units",
    "maxwell.config.node",
    "maxwell.lab.scheduler_comparison_result",
    "maxwell.lab.scheduler_comparison_sweep",
    "maxwell.util.primes",
]


@pytest.mark.parametrize("name", MODULES)
def test_examples(name: str) -> None:
    result = doctest.testmod(importlib.import_module(name))
    assert result.attempted > 0
    assert result.failed == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        "maxwell.config",
        "maxwell.config.schema",
        "maxwell.market",
        "maxwell.market.rewards",
        "maxwell.market.resolver_interface",
        "maxwell.market.mint",
        "maxwell.energy",
        "maxwell.energy.sources",
        "maxwell.config.module_resolver",
    ],
)
def test_module_imports_in_fresh_interpreter(name: str) -> None:
    """The interdependent config and reward modules can be imported in any order."""
    result = subprocess.run(
        [sys.executable, "-c", f"import {name}"],
        capture_output=True,
        text=True,
        check=False,
        env={"PYTHONPATH": ":".join(sys.path)},
    )
    assert result.returncode == 0, result.stderr
