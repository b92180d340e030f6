"""Marks that choose the modes of a scenario, and whether it runs in a VM."""

import pytest


def only(*modes):
    """Restricts a scenario to the modes that have the feature."""
    return pytest.mark.parametrize("mode_name", modes)


_IN_VM = pytest.param(True, id="vm")

also_in_vm = pytest.mark.parametrize("is_vm", [pytest.param(False, id=pytest.HIDDEN_PARAM), _IN_VM])
"""Also runs a scenario in a VM."""
only_in_vm = pytest.mark.parametrize("is_vm", [_IN_VM])
"""Runs a scenario only in a VM."""
