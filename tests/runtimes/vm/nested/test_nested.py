"""Runs tests on an emulated host that has KVM and only cgroup v2.

MAXWELL_TEST_FIRECRACKER names a Firecracker binary; without it, the Firecracker tests are skipped.
Pass `-s` to follow the progress inside the guest.
"""

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.timeout(7_200)]

PLUGIN = ("-p", "support.runtimes.vm.nested.monitor_plugin")
KVM_CHECKS = "tests/runtimes/vm/nested/kvm_checks.py"


def test_commands_are_supervised_with_only_cgroup_v2(outer_guest):
    outer_guest.assert_tests_pass(
        "tests/runtimes/vm/nested/cgroup_v2_checks.py",
        "tests/runtimes/command/test_metering.py",
        "tests/runtimes/command/test_kernel_limits.py",
        "tests/runtimes/command/test_erasure.py",
        "tests/runtimes/command/test_orphans.py",
        "tests/engine/test_driver_contract.py",
        "-k",
        "not (process-group or cgroup-v1 or [wasm or [vm or suspended)",
    )


@pytest.mark.parametrize(
    "selection",
    [
        [
            "tests/runtimes/vm/test_firecracker.py",
            "-k",
            "not virtualisation_bits",
        ],  # That needs the fake.
        ["tests/engine/test_driver_contract.py", "-k", "[vm"],
        [KVM_CHECKS],
        ["tests/runtimes/vm/nested/interrupt_checks.py"],
    ],
    ids=["monitor", "driver-contract", "command-line", "frequent-timers"],
)
def test_firecracker(selection, firecracker, vm_environment, request):
    if firecracker is None:
        pytest.skip("MAXWELL_TEST_FIRECRACKER is not set")
    environ = {
        "MAXWELL_VM_DIR": str(vm_environment),
        "MAXWELL_TEST_MONITOR": "firecracker",
        "MAXWELL_FIRECRACKER": str(firecracker),
    }
    request.getfixturevalue("outer_guest").assert_tests_pass(*PLUGIN, *selection, environ=environ)


def test_qemu_with_kvm(outer_guest, vm_environment):
    environ = {"MAXWELL_VM_DIR": str(vm_environment), "MAXWELL_TEST_MONITOR": "kvm"}
    contract = "tests/engine/test_driver_contract.py::test_suspended_workload_resumes_where_it_was"
    probe = f"{KVM_CHECKS}::test_probe_selects_kvm_and_streams_and_files_make_a_round_trip"
    outer_guest.assert_tests_pass(*PLUGIN, probe, f"{contract}[vm]", environ=environ)
