"""Runs batches on an emulated host whose memory they exhaust."""

import pytest

from maxwell.runtimes.vm.images.kernel import KERNEL_VARIABLE, ensure_kernel
from support.runtimes.vm.nested.outer_guest import GuestType, boot
from support.runtimes.vm.nested.prepare import CGROUP_V1_KERNEL, KVM_KERNEL, cgroup_v1_package_path

pytestmark = [pytest.mark.slow, pytest.mark.timeout(7_200)]

SMALL_HOST = GuestType(KVM_KERNEL, "EPYC,+svm,+npt", memory_mib=768)
SMALL_V1_HOST = GuestType(
    CGROUP_V1_KERNEL, "Nehalem,+rdrand,+arat", memory_mib=768, cgroup_version=1
)


@pytest.mark.parametrize("setting", ["machine", "cgroup_v2", "cgroup_v1", "unprivileged"])
def test_batches_that_exhaust_the_memory_get_the_right_scores(setting, tmp_path, monkeypatch):
    guest_type = SMALL_HOST
    if setting == "cgroup_v1":
        guest_type = SMALL_V1_HOST
        monkeypatch.setenv(KERNEL_VARIABLE, str(cgroup_v1_package_path()))
        ensure_kernel(print, modules=CGROUP_V1_KERNEL.modules)
    with boot(tmp_path, guest_type=guest_type) as guest:
        guest.assert_tests_pass("tests/runtimes/vm/nested/memory_checks.py", "-k", setting)
