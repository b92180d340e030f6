"""One set of scenarios, run through the real CLI in every mode: command, fleet, node and cluster.

The oracles are outside Maxwell: the test provider's invoice and the kernel's CPU accounting.

To add a scenario, take the `mode` fixture, describe a `Job` with the functions in `steps`, and call
`mode.run(job).verify(outcome)`. That checks the limits, the bill, the outcome, the exit code and
`maxwell audit`. Mark the scenario `extended` unless it must run in `make test`. A new option of
`run` or `submit` also needs a row in `test_options.py`.
"""

import pytest

pytest.register_assert_rewrite("conformance.result", "conformance.modes", "conformance.deployment")


def only(*modes):
    """Restricts a scenario to the modes that have the feature."""
    return pytest.mark.parametrize("mode_name", modes)
