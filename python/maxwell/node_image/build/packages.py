"""Installs the image's Debian packages with mmdebstrap, and its Python, without root."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Final

from maxwell.errors import VmError
from maxwell.node_image.build.cache import cached_stage
from maxwell.node_image.build.interpreter import PYTHON_VERSION, download_python, install_python
from maxwell.runtimes.vm.images.apt import SOURCES_VARIABLE, Apt
from maxwell.runtimes.vm.images.build import (
    DEFAULT_PACKAGES,
    DPKG_OPTIONS,
    ESSENTIAL_PACKAGES,
    dpkg_progress,
)
from maxwell.runtimes.vm.images.chroot import run_in_tree
from maxwell.runtimes.vm.images.staging import grant_owner_access, staging_directory
from maxwell.runtimes.vm.images.tools import run_tool
from maxwell.runtimes.vm.storage import file_digest

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.runtimes.vm.spec import Progress

SUITE: Final = "trixie"
"""Debian 13, whatever the host runs: the kernels of Debian 12 and its backports lack sched_ext."""
BACKPORTS: Final = f"{SUITE}-backports"
KERNEL_PACKAGE: Final = f"linux-image-amd64/{BACKPORTS}"
PACKAGES: Final = (
    *DEFAULT_PACKAGES,
    KERNEL_PACKAGE,
    "bubblewrap",
    "dbus",
    "e2fsprogs",
    "ethtool",
    "initramfs-tools",
    "iproute2",
    "iputils-ping",
    "less",
    "libbpf1",
    "libstdc++6",
    "nano",
    "openssh-server",
    "pciutils",
    "qemu-system-x86",
    "systemd-boot-efi",
    "systemd-repart",
    "systemd-resolved",
    "systemd-sysv",
    "systemd-timesyncd",
    "udev",
    "zstd",
)
FIRMWARE_PACKAGES: Final = (
    "amd64-microcode",
    "firmware-bnx2",
    "firmware-bnx2x",
    "firmware-intel-misc",
    "firmware-misc-nonfree",
    "firmware-netronome",
    "firmware-qlogic",
    "firmware-realtek",
    "intel-microcode",
)
"""Installed if the mirror has the component non-free-firmware. `kernel_files` reports any gaps."""

_VERSION: Final = "1"
"""Increment this to invalidate cached trees after changing how they are built."""
_BUILD_MOUNT: Final = "/run/build"
_REPOSITORY_MOUNT: Final = "/run/packages"
_INDEX_FIELDS: Final = (
    "Package",
    "Version",
    "Architecture",
    "Multi-Arch",
    "Essential",
    "Priority",
    "Pre-Depends",
    "Depends",
    "Provides",
    "Conflicts",
    "Breaks",
    "Replaces",
)


def package_tree(extra_packages: Sequence[str], progress: Progress, *, refresh: bool) -> Path:
    """Returns a cached directory whose subdirectory `root` has all packages installed."""
    packages = sorted({*PACKAGES, *extra_packages})

    def build(result: Path) -> None:
        with staging_directory() as staging:
            archives = _download(staging, packages, progress)
            python = download_python(staging, progress)
            _install(archives, result, progress)
            install_python(python, result / "root")

    inputs = [_VERSION, SUITE, PYTHON_VERSION, *packages, *FIRMWARE_PACKAGES]
    return cached_stage("packages", inputs, build, progress, refresh=refresh)


def _download(staging: Path, packages: Sequence[str], progress: Progress) -> list[Path]:
    progress("reading the package lists")
    system = Apt(staging / "apt")
    system.update()
    mirror = system.debian_mirror()
    sources = [f"{mirror} {SUITE}", f"{mirror} {BACKPORTS}"]
    sources += [f"{url} {SUITE}-security" for url in system.mirrors("Debian-Security")[:1]]
    apt = system.for_sources(SUITE, [f"{source} main non-free-firmware" for source in sources])
    if not (apt.has_package("base-files") and apt.has_package(KERNEL_PACKAGE)):
        raise VmError(
            f"cannot build a node image: the Debian mirror does not provide {SUITE} and "
            f"{BACKPORTS}{apt.describe_update_errors()}",
            code="MX2212",
            hint="check the network and that debian-archive-keyring is up to date, or set "
            f"{SOURCES_VARIABLE} to a file that lists a complete mirror",
        )
    firmware = [name for name in FIRMWARE_PACKAGES if apt.has_package(name)]
    progress("downloading packages")
    return apt.download_with_dependencies([*ESSENTIAL_PACKAGES, *packages, *firmware])


def _install(archives: Sequence[Path], result: Path, progress: Progress) -> None:
    """Runs the host's mmdebstrap in a sandbox whose only package source is `archives`.

    Apt has already verified them, with the system's proxy settings and credentials.
    """
    names = _write_index(archives)
    root = f"{_BUILD_MOUNT}/root"
    options: list[str | Path] = ["--cap-add", "CAP_SYS_CHROOT", "--tmpfs", "/tmp"]  # noqa: S108
    options += ["--ro-bind", archives[0].parent, _REPOSITORY_MOUNT, "--bind", result, _BUILD_MOUNT]
    # mmdebstrap cannot mount anything in the sandbox. Extracting base-files changes the mode of
    # /proc, which fails on a mount point, so /proc becomes a link afterwards.
    options += ["--proc", f"{root}/.proc"]
    for device in ("/dev/null", "/dev/zero", "/dev/random", "/dev/urandom"):
        options += ["--dev-bind", device, root + device]
    argv = ["mmdebstrap", "--verbose", "--mode=root", "--format=directory", "--variant=essential"]
    argv += ["--skip=check/empty,chroot/mount,setup/mknod", "--aptopt=APT::Sandbox::User root"]
    argv += ['--extract-hook=rmdir "$1/proc" && ln -s .proc "$1/proc"']
    argv += [f"--dpkgopt={option}" for option in DPKG_OPTIONS]
    argv += [f"--include={','.join(names)}", SUITE, root]
    argv += [f"deb [trusted=yes] copy://{_REPOSITORY_MOUNT} ./"]
    run_in_tree(
        Path("/"),
        argv,
        "install the packages",
        read_only=True,
        options=options,
        environ={"INITRD": "No"},  # the initramfs is a separate stage
        hint="installation needs bubblewrap and user namespaces, which `maxwell doctor` checks",
        on_line=dpkg_progress(len(names), progress),
    )
    grant_owner_access(result)
    (result / "root/proc").unlink()
    (result / "root/.proc").rename(result / "root/proc")
    (result / "root/opt/maxwell").mkdir()
    # pip's sandbox mounts the host's file here, which fails on systemd-resolved's link.
    (result / "root/etc/resolv.conf").unlink(missing_ok=True)
    (result / "root/etc/resolv.conf").touch()


def _write_index(archives: Sequence[Path]) -> list[str]:
    """Makes the archives' directory a flat apt repository, and returns the package names."""
    names: list[str] = []
    stanzas: list[str] = []
    for archive in archives:
        names.append(archive.name.partition("_")[0])
        path = archive.rename(archive.with_name(f"{names[-1]}.deb"))
        lines = run_tool(["dpkg-deb", "--field", path, *_INDEX_FIELDS], f"read {archive.name}")
        lines += [f"Filename: ./{path.name}", f"Size: {path.stat().st_size}"]
        lines += [f"SHA256: {_sha256(path)}", ""]
        stanzas.append("\n".join(lines))
    index = archives[0].with_name("Packages")
    index.write_text("\n".join(stanzas))
    index.with_name("Release").write_text(
        f"Codename: {SUITE}\nDate: Thu, 01 Jan 2015 00:00:00 UTC\n"
        f"SHA256:\n {_sha256(index)} {index.stat().st_size} {index.name}\n"
    )
    return names


def _sha256(path: Path) -> str:
    return file_digest(path).removeprefix("sha256:")
