"""Builds the outer guest's kernel and initramfs from Debian's cloud kernel."""

from __future__ import annotations

import stat
import sys
from pathlib import Path
from typing import Final

from maxwell.runtimes.vm.images.boot_files import CpioEntry, cpio_archive
from maxwell.runtimes.vm.images.kernel import cached_kernel
from support.runtimes.vm.nested.prepare import KernelChoice
from support.runtimes.vm.nested.root_disk import find_program

_INIT: Final = f"""#!/busybox sh
set -e
/busybox mount -t proc proc /proc
/busybox mount -t devtmpfs dev /dev
exec </dev/console >/dev/console 2>&1
for module in /modules/*; do /busybox insmod "$module"; done
/busybox mount -t ext4 -o noatime,noinit_itable /dev/vda /new
/busybox mount --move /dev /new/dev
/busybox mount --move /proc /new/proc
/busybox mkdir /new/dev/pts /new/dev/shm
/busybox ln -s /proc/self/fd /new/dev/fd
/busybox mount -t devpts devpts /new/dev/pts
/busybox mount -t tmpfs shm /new/dev/shm
/busybox mount -t sysfs sys /new/sys
if [ "$cgroup_version" = 1 ]; then
    /busybox mount -t tmpfs cgroups /new/sys/fs/cgroup
    for name in memory cpuacct freezer pids; do
        /busybox mkdir /new/sys/fs/cgroup/$name
        /busybox mount -t cgroup -o $name $name /new/sys/fs/cgroup/$name
    done
else
    /busybox mount -t cgroup2 -o nsdelegate cgroup /new/sys/fs/cgroup
fi
/busybox ip link set lo up
# The shell remains as PID 1 to reap orphans.
exec /busybox switch_root /new /bin/sh -c \
    'PATH=/usr/bin {sys.executable} -IS {Path(__file__).with_name("command_server.py")}; exit'
"""


def build_boot_files(directory: Path, choice: KernelChoice) -> tuple[Path, Path]:
    """Writes the initramfs; returns the paths of the kernel and the initramfs."""
    kernel = cached_kernel(choice.modules, choice.suite)
    assert kernel, (
        "the outer guest's kernel is missing: "
        "run `python tests/support/runtimes/vm/nested/prepare.py`"
    )
    files = {"init": _INIT.encode(), "busybox": find_program("busybox").read_bytes()}
    files |= {x: (kernel.directory / x).read_bytes() for x in kernel.files if x != "vmlinux"}
    entries = [CpioEntry(name, stat.S_IFDIR | 0o755) for name in ("dev", "proc", "modules", "new")]
    entries += [CpioEntry(name, stat.S_IFREG | 0o755, data) for name, data in files.items()]
    (directory / "initramfs").write_bytes(cpio_archive(entries))
    return kernel.path, directory / "initramfs"
