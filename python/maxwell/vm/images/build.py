"""Builds an image from the system's package sources, without root."""

from __future__ import annotations

import re
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from maxwell.errors import VmError
from maxwell.vm.images.apt import Apt
from maxwell.vm.images.chroot import PATH, run_in_tree
from maxwell.vm.images.erofs import pack_image
from maxwell.vm.images.image_file import Metadata
from maxwell.vm.images.names import require_name
from maxwell.vm.images.staging import Progress, no_progress, staging_directory, translate_os_errors
from maxwell.vm.images.store import Image, add_image
from maxwell.vm.images.tools import BUILD_TOOLS, find_tool, require_tools, require_x86_64, run_tool

_ESSENTIAL: Final = (
    "?narrow(?essential,?architecture(amd64))",
    "?narrow(?essential,?architecture(all))",
    "mawk",
)
"""Packages may use these without declaring a dependency."""
DEFAULT_PACKAGES: Final = (
    "python3",
    "python-is-python3",
    "ca-certificates",
    "curl",
    "netbase",
    "procps",
)
_PACKAGE: Final = re.compile(r"[a-z0-9][a-z0-9+.-]*[a-z0-9+]([=/][\w.+:~-]+)?", re.ASCII)
_PACKAGE_MOUNT: Final = "/run/packages"
_MERGED_DIRECTORIES: Final = ("bin", "sbin", "lib", "lib64")
_CONFIGURATION: Final = {
    "etc/dpkg/dpkg.cfg.d/maxwell": (
        "path-exclude=/usr/share/doc/*\n"
        "path-include=/usr/share/doc/*/copyright\n"
        "path-exclude=/usr/share/info/*\n"
        "path-exclude=/usr/share/locale/*/*\n"
        "path-exclude=/usr/share/man/man*/*\n"
        "path-exclude=/usr/share/man/*/man*/*\n"
    ),
    "etc/hostname": "maxwell\n",
    "etc/hosts": "127.0.0.1\tlocalhost maxwell\n::1\tlocalhost\n",
    "usr/sbin/policy-rc.d": "#!/bin/sh\n# Keeps packages from starting services.\nexit 101\n",
    "var/lib/dpkg/status": "",
}
_INSTALL_SCRIPT: Final = """
set -e
cd /run/packages
dpkg --install --force-depends base-passwd_*.deb
dpkg --install --force-depends mawk_*.deb base-files_*.deb
dpkg --install --force-depends dpkg_*.deb libc6_*.deb
dpkg --unpack --force-depends --skip-same-version ./*.deb
dpkg --configure --pending
rm -rf /var/log/*.log /var/cache/debconf/*-old /var/lib/dpkg/*-old /tmp/*
"""


def build_image(
    names: Sequence[str],
    *,
    packages: Sequence[str] = (),
    progress: Progress = no_progress,
) -> Image:
    """Builds and stores an image of the host's distribution with Python.

    Args:
        packages: packages to install in addition to `DEFAULT_PACKAGES`.

    Raises:
        VmError: MX2101 if a tool is missing, MX2104 if the build fails.
    """
    names = [require_name(name) for name in names]
    _check_packages(packages)
    _check_host()
    with translate_os_errors("build the image"), staging_directory() as staging:
        root = staging / "root"
        _install_packages(staging, root, [*DEFAULT_PACKAGES, *packages], progress)
        metadata = Metadata(env={"PATH": PATH, "LANG": "C.UTF-8"}, description=_distribution(root))
        pack_image(root, staging / "image", metadata, progress)
        return add_image(staging / "image", names=names)


def _check_packages(packages: Sequence[str]) -> None:
    for package in packages:
        if _PACKAGE.fullmatch(package) is None:
            raise VmError(
                f"invalid package name: {package!r}",
                code="MX2104",
                hint="give a name such as `git`, `git=VERSION` or `git/RELEASE`",
            )


def _check_host() -> None:
    require_x86_64()
    if find_tool("apt-get") is None:
        raise VmError(
            "cannot build an image: this system has no apt",
            code="MX2101",
            hint="import one instead: `maxwell image import python:3-slim --tag default`",
        )
    require_tools(BUILD_TOOLS, "build an image")


def _install_packages(
    staging: Path, root: Path, packages: Sequence[str], progress: Progress
) -> None:
    progress("Reading the package lists")
    apt = Apt(staging / "apt")
    apt.update()
    progress("Downloading packages")
    essential = apt.download_with_dependencies(_ESSENTIAL)
    archives = apt.download_with_dependencies([*_ESSENTIAL, *packages])
    _bootstrap(root, essential, progress)
    configured: set[str] = set()
    unpacked: set[str] = set()

    def report(line: str) -> None:
        if match := re.match(r"(Unpacking|Setting up) (\S+)", line):
            (unpacked if match[1] == "Unpacking" else configured).add(match[2])
            percent = 50 * (len(unpacked) + len(configured)) // len(archives)
            progress(f"Installing {len(archives)} packages: {percent}%")

    run_in_tree(
        root,
        ["sh", "-c", _INSTALL_SCRIPT],
        "install the packages",
        options=["--ro-bind", archives[0].parent, _PACKAGE_MOUNT],
        on_line=report,
    )
    shutil.rmtree(staging / "apt")


def _bootstrap(root: Path, archives: Sequence[Path], progress: Progress) -> None:
    """Extracts enough packages for dpkg to run in the tree."""
    progress("Extracting the base system")
    for archive in archives:
        run_tool(["dpkg-deb", "--extract", archive, root], f"extract {archive.name}")
    for name in _MERGED_DIRECTORIES:
        if not (root / name).is_symlink():
            shutil.copytree(root / name, root / "usr" / name, symlinks=True, dirs_exist_ok=True)
            shutil.rmtree(root / name)
            (root / name).symlink_to(f"usr/{name}")
    for name, text in _CONFIGURATION.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
        (root / name).chmod(0o755 if text.startswith("#!") else 0o644)


def _distribution(root: Path) -> str:
    text = (root / "usr/lib/os-release").read_text(errors="replace")
    match = re.search(r'^PRETTY_NAME="(.*)"', text, re.MULTILINE)
    return match[1] if match else ""
