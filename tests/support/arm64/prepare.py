"""Downloads an Arm64 system, so that the tests themselves need no network.

usage: PYTHONPATH=tests python -m support.arm64.prepare

The system has Debian 12's programs, conda-forge's Python, the pinned Python packages, and two
kernels of Debian 13, which differ in their page size. Delete its directory to download it again.
"""

import hashlib
import os
import shutil
import stat
import subprocess
import sys
import tempfile
from pathlib import Path

from maxwell.node_image.build.interpreter import (
    PYTHON,
    PYTHON_PREFIX,
    PYTHON_VERSION,
    download_python,
)
from maxwell.runtimes.vm.images.apt import Apt
from maxwell.runtimes.vm.images.boot_files import CpioEntry, cpio_archive
from maxwell.runtimes.vm.images.kernel_package import kernel_packages, read_modules, unpack_packages
from maxwell.runtimes.vm.images.staging import no_progress
from support.guests import REPOSITORY

KERNELS = {"4k": "linux-image-arm64", "16k": "linux-image-arm64-16k"}
PACKAGES = (
    *("bash", "bubblewrap", "busybox-static", "coreutils", "dash", "grep", "libstdc++6"),
    *("sed", "tar", "util-linux"),
)
REQUIREMENTS = [REPOSITORY / f"requirements/{name}.txt" for name in ("run", "extras", "dev")]
_CONTENTS = " ".join([*PACKAGES, *map(Path.read_text, REQUIREMENTS)])
_PINS = hashlib.sha256(_CONTENTS.encode()).hexdigest()[:12]
SYSTEM = REPOSITORY / f".cache/arm64/{PYTHON_VERSION}-{_PINS}"
ENVIRONMENT = "/opt/env"
"""The guest's virtual environment, which has every package except Maxwell."""
SITE_PACKAGES = f"{ENVIRONMENT}/lib/python{PYTHON_VERSION}/site-packages"
_MODULES = ("virtio_mmio", "virtio_blk", "virtio_console", "crc32c_generic", "ext4")
_INIT = f"""#!/busybox sh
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
/busybox mount -t cgroup2 -o nsdelegate cgroup /new/sys/fs/cgroup
/busybox ip link set lo up
exec /busybox switch_root /new /bin/sh -c '{PYTHON} -IS /opt/command_server.py; exit'
"""


def unpack_root(apt, root):
    """Unpacks the programs. No package is configured, because that would run its scripts."""
    unpack_packages(apt.download_with_dependencies(PACKAGES), root)
    for name in ("bin", "lib", "sbin"):
        shutil.copytree(root / name, root / "usr" / name, symlinks=True, dirs_exist_ok=True)
        shutil.rmtree(root / name)
        (root / name).symlink_to(f"usr/{name}")
    for name in ("dev", "proc", "sys", "run", "root", "home/ada", "opt", "tmp", "var/tmp"):
        (root / name).mkdir(parents=True, exist_ok=True)
    (root / "etc/passwd").write_text("root:x:0:0::/root:/bin/sh\nada:x:1000:1000::/home/ada:\n")
    (root / "etc/group").write_text("root:x:0:\nada:x:1000:\n")
    (root / "etc/hosts").write_text("127.0.0.1 localhost\n")


def install_python(root):
    """Installs the interpreter and the pinned packages."""
    prefix = root / PYTHON_PREFIX.lstrip("/")
    with tempfile.TemporaryDirectory(dir=root) as name:
        download_python(Path(name), no_progress, platform="linux-aarch64").rename(prefix)
    uv, target = Path(sys.executable).with_name("uv"), root / SITE_PACKAGES.lstrip("/")
    install = [uv, "pip", "install", "--quiet", "--target", target, "--only-binary", ":all:"]
    install += ["--python-version", PYTHON_VERSION, "--python-platform", "aarch64-manylinux_2_28"]
    subprocess.run([*install, *(f"--requirement={file}" for file in REQUIREMENTS)], check=True)
    compile_bytecode(target, prefix / f"lib/python{PYTHON_VERSION}")


def compile_bytecode(*directories):
    """Saves the guest minutes of emulation. Bytecode does not depend on the processor."""
    argv = [sys.executable, "-W", "ignore", "-m", "compileall", "-qq", "-j", "0", *directories]
    subprocess.run(argv, check=False)


def write_boot_files(apt, metapackage, busybox, directory):
    with tempfile.TemporaryDirectory() as name:
        tree = Path(name)
        packages = apt.download(kernel_packages(apt, metapackage))
        unpack_packages(packages, tree)
        for package in packages:
            package.unlink()
        directory.mkdir()
        shutil.copy(next(tree.rglob("vmlinuz*")), directory / "kernel")
        modules = read_modules(tree, _MODULES, tree).values()
    files = {"init": _INIT.encode(), "busybox": busybox.read_bytes()}
    files |= {f"modules/{index:02}.ko": code for index, code in enumerate(modules)}
    entries = [CpioEntry(name, stat.S_IFDIR | 0o755) for name in ("dev", "proc", "modules", "new")]
    entries += [CpioEntry(name, stat.S_IFREG | 0o755, data) for name, data in files.items()]
    (directory / "initramfs").write_bytes(cpio_archive(entries))


def download(system):
    with tempfile.TemporaryDirectory() as name:
        apt = Apt(Path(name, "apt"), architecture="arm64")
        apt.update()
        unpack_root(apt.for_suite("bookworm"), system / "root")
        kernels = apt.for_suite("trixie")
        for page_size, metapackage in KERNELS.items():
            write_boot_files(kernels, metapackage, system / "root/bin/busybox", system / page_size)
    install_python(system / "root")


if __name__ == "__main__" and not SYSTEM.exists():
    os.umask(0o022)
    shutil.rmtree(SYSTEM.parent, ignore_errors=True)
    (partial := SYSTEM.with_name("partial")).mkdir(parents=True)
    download(partial)
    partial.rename(SYSTEM)
