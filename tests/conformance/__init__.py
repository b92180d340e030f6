"""One set of scenarios, run through the real CLI in every mode: command, fleet, node and cluster.

The oracles are outside Maxwell: the test provider's invoice and the kernel's CPU accounting.

To add a scenario, take the `mode` fixture, describe a `Job` with the functions in `steps`, and call
`mode.run(job).verify(outcome)`. That checks the limits, the bill, the outcome, the exit code and
`maxwell audit`. A new option of `run` or `submit` also needs a row in `test_options.py`.

Every test here is `slow`. Give one scenario of a new feature a `tier` marker; see `tiers`. Each
subdirectory is a topic with a shard of its own.

A scenario that is marked `also_in_vm` runs a second time with its job in a VM, on emulated QEMU.
"""

import pytest

pytest.register_assert_rewrite("conformance.result", "conformance.modes", "conformance.deployment")


def only(*modes):
    """Restricts a scenario to the modes that have the feature."""
    return pytest.mark.parametrize("mode_name", modes)


_IN_VM = pytest.param(True, id="vm")

also_in_vm = pytest.mark.parametrize("is_vm", [pytest.param(False, id=pytest.HIDDEN_PARAM), _IN_VM])
"""Also runs a scenario in a VM."""
only_in_vm = pytest.mark.parametrize("is_vm", [_IN_VM])
"""Runs a scenario only in a VM."""
