"""Downloads the outer guest's kernels and libbpf, so that the tests themselves need no network.

usage: prepare.py [kvm] [sched_ext]     (default: both)

Then `pytest -m slow tests/runtimes/vm/nested` tests cgroup v2 and Firecracker inside an emulated
host. The Firecracker tests need `MAXWELL_TEST_FIRECRACKER=PATH`.

For the kernel scheduler, run `make test-scheduler-setup` and `pytest -m slow -s
tests/kernel_scheduler`. The `*_checks.py` modules refuse to run outside that guest.
"""

import os
import platform
import sys
from pathlib import Path
from typing import Final, NamedTuple

from maxwell.runtimes.vm.images.apt import Apt
from maxwell.runtimes.vm.images.kernel import ensure_kernel
from maxwell.runtimes.vm.images.kernel_package import kernel_packages, unpack_packages
from maxwell.runtimes.vm.images.staging import locked, staging_directory
from maxwell.runtimes.vm.storage import vm_directory


class KernelChoice(NamedTuple):
    modules: tuple[str, ...]
    suite: str | None = None


KVM_KERNEL: Final = KernelChoice(("virtio_mmio", "virtio_blk", "crc32c_generic", "kvm_amd"))
SCHED_EXT_KERNEL: Final = KernelChoice(
    ("virtio_mmio", "virtio_blk", "virtio_console", "ext4"), "trixie-backports"
)
"""The kernels of Debian 12 and 13 are built without sched_ext."""
CGROUP_V1_KERNEL: Final = KernelChoice(("virtio_mmio", "virtio_blk", "virtio_console"))
"""`MAXWELL_VM_KERNEL` must name `cgroup_v1_package_path`."""


def libbpf_path() -> Path:
    """Returns where the guest's libbpf is cached."""
    return vm_directory() / "outer-guest/libbpf.so.1"


def ensure_libbpf() -> None:
    """Downloads libbpf 1.3 or later, built for the host's C library, which the guest also uses."""
    with locked("libbpf"), staging_directory() as staging:
        if libbpf_path().exists():
            return
        apt = Apt(staging / "apt")
        apt.update()
        if platform.freedesktop_os_release().get("VERSION_CODENAME") == "bookworm":
            apt = apt.for_suite("bookworm-backports")  # Debian 12 has libbpf 1.1.
        unpack_packages(apt.download(["libbpf1"]), staging / "tree")
        libbpf_path().parent.mkdir(exist_ok=True)
        next(staging.glob("tree/**/libbpf.so.1")).resolve().replace(libbpf_path())


def cgroup_v1_package_path() -> Path:
    return vm_directory() / "outer-guest/cgroup-v1-kernel.deb"


def ensure_cgroup_v1_package() -> None:
    """Downloads Linux 6.1, because Debian's later kernels lack cgroup v1's memory controller.

    Its cloud variant is compressed with LZ4, which Maxwell cannot unpack.
    """
    path = cgroup_v1_package_path()
    with locked("cgroup-v1-kernel"), staging_directory() as staging:
        if path.exists():
            return
        apt = Apt(staging / "apt")
        apt.update()
        apt = apt.for_suite("bookworm")
        (package,) = apt.download(kernel_packages(apt, "linux-image-amd64"))
        path.parent.mkdir(exist_ok=True)
        package.replace(path)


def use_checkout_cache() -> None:
    """Selects the same default directory as the Makefile and tests/conftest.py."""
    os.environ.setdefault("MAXWELL_VM_DIR", str(Path(__file__).parents[5] / ".cache/maxwell-vm"))


if __name__ == "__main__":
    use_checkout_cache()
    guests = sys.argv[1:] or ["kvm", "sched_ext"]
    if not {"kvm", "sched_ext"}.issuperset(guests):
        sys.exit(__doc__)
    if "kvm" in guests:
        ensure_kernel(print, modules=KVM_KERNEL.modules)
        ensure_cgroup_v1_package()
    if "sched_ext" in guests:
        ensure_kernel(print, modules=SCHED_EXT_KERNEL.modules, suite=SCHED_EXT_KERNEL.suite)
        ensure_libbpf()
