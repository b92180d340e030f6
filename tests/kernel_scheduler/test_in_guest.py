"""Runs the `*_checks.py` modules in emulated guests that have sched_ext.

The first test runs the checks whose name contains `smoke`. Those with `two_cpus` need the guest
that has two CPUs. Pass `-s` to follow the progress inside the guest and to see its figures.
"""

import pytest

from support.kernel_scheduler.probe_programs import build_program
from support.runtimes.vm.nested.outer_guest import SCHED_EXT_HOST, SCHED_EXT_ICOUNT_HOST, boot

# The environment is that of tests/conftest.py, whose imports take too long under emulation.
ENVIRONMENT = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "MAXWELL_CORE_POWER": "5 W"}
OPTIONS = ("--noconftest", "-p", "pytest_timeout", "--timeout=1200", "-rP")


@pytest.fixture
def run_checks(tmp_path):
    """Boots a guest for each test, so that one failure cannot leave a scheduler to the next."""

    def run(guest_type, modules, selection=""):
        paths = [f"tests/kernel_scheduler/{name}_checks.py" for name in modules]
        if "vector" in modules:
            build_program("replay")
        if "icount" in modules:
            build_program("requested_speed")
        with boot(tmp_path, guest_type=guest_type) as guest:
            guest.assert_tests_pass(*OPTIONS, *paths, "-k", selection, environ=ENVIRONMENT)

    return run


@pytest.mark.slow
@pytest.mark.timeout(1_200)
def test_vectors_race_billing_and_node(run_checks):
    modules = ["vector", "auction", "billing", "node"]
    run_checks(SCHED_EXT_ICOUNT_HOST, modules, "vector_checks or smoke")


@pytest.mark.slow
@pytest.mark.tier("9")
@pytest.mark.timeout(3_600)
@pytest.mark.parametrize(
    ("module", "selection"),
    [
        ("auction", ""),
        ("billing", "two_cpus or exhausted"),
        ("market", ""),
        ("watchdog", ""),
        ("node", "two_cpus"),
    ],
    ids=["auction", "billing", "market", "watchdog", "node"],
)
def test_with_two_cpus(run_checks, module, selection):
    run_checks(SCHED_EXT_HOST, [module], selection)


@pytest.mark.slow
@pytest.mark.timeout(3_600)
@pytest.mark.parametrize("module", ["billing", "icount", "node"])
def test_with_instruction_clock(run_checks, module):
    run_checks(SCHED_EXT_ICOUNT_HOST, [module], "not two_cpus")
