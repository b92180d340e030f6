"""One set of scenarios, run through the real CLI in every mode: command, fleet, node and cluster.

The oracles are outside Maxwell: the test provider's invoice and the kernel's CPU accounting.

To add a scenario, take the `mode` fixture, describe a `Job` with the functions in `steps`, and call
`mode.run(job).verify(outcome)`. That checks the limits, the bill, the outcome, the exit code and
`maxwell audit`. Mark the scenario `extended` unless it must run in `make test`. A new option of
`run` or `submit` also needs a row in `test_options.py`.

A scenario that is marked `also_in_vm` runs a second time with its job in a VM, on emulated QEMU.
"""

import pytest

pytest.register_assert_rewrite("conformance.result", "conformance.modes", "conformance.deployment")


def only(*modes):
    """Restricts a scenario to the modes that have the feature."""
    return pytest.mark.parametrize("mode_name", modes)


def extended_in(*modes):
    """Marks a scenario `extended` in `modes`, as every scenario is in a cluster."""

    def decorate(scenario):
        scenario.extended_in = modes  # Read by `pytest_collection_modifyitems`.
        return scenario

    return decorate


def also_in_vm(*extended_modes):
    """Also runs a scenario in a VM. That variant is `slow`, except in `extended_modes`."""
    return _in_vm(extended_modes, pytest.param(False, id=pytest.HIDDEN_PARAM))


def only_in_vm(*extended_modes):
    """Runs a scenario only in a VM. It is `slow`, except in `extended_modes`."""
    return _in_vm(extended_modes)


def _in_vm(extended_modes, *other_values):
    def decorate(scenario):
        scenario.vm_extended_in = extended_modes  # Read by `pytest_collection_modifyitems`.
        values = [*other_values, pytest.param(True, id="vm")]
        return pytest.mark.parametrize("is_vm", values)(scenario)

    return decorate
