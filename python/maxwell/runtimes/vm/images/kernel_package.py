"""Downloads a kernel package, and extracts the ELF kernel and its modules."""

from __future__ import annotations

import lzma
import re
import struct
import zlib
from typing import TYPE_CHECKING, Final

from maxwell.errors import VmError
from maxwell.runtimes.vm.images.apt import SOURCES_VARIABLE, Apt
from maxwell.runtimes.vm.images.tools import KERNEL_TOOLS, find_tool, require_tools, run_tool

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence
    from pathlib import Path

    from maxwell.runtimes.vm.spec import Progress

_METAPACKAGES: Final = ("linux-image-6.12-cloud-amd64", "linux-image-cloud-amd64")
"""In order of preference. Debian 12 has both, and its default kernel is older."""
_KERNEL_PARTS: Final = ("linux-image-", "linux-base-", "linux-binary-", "linux-modules-")
"""Newer releases split the kernel into several packages."""
_HINT: Final = (
    "set MAXWELL_VM_KERNEL to a Debian linux-image-*-cloud-amd64 package, or to a directory with "
    "a kernel and its modules; see `maxwell docs vm-images`"
)
_ELF_MAGIC: Final = b"\x7fELF"


def download_kernel(staging: Path, progress: Progress, suite: str | None = None) -> list[Path]:
    """Downloads the packages of Debian's cloud kernel, from `suite` if one is given."""
    if find_tool("apt-get") is None:
        raise VmError(
            "cannot download the guest kernel: this system has no apt", code="MX2101", hint=_HINT
        )
    require_tools(KERNEL_TOOLS, "download the guest kernel")
    progress("reading the package lists")
    apt = Apt(staging / "apt")
    apt.update()
    if suite is not None:
        apt = apt.for_suite(suite)
    packages = next(filter(None, (kernel_packages(apt, name) for name in _METAPACKAGES)), None)
    if packages is None:
        raise VmError(
            "cannot download the guest kernel: no package source has Debian's "
            f"{_METAPACKAGES[-1]}{apt.describe_update_errors()}",
            code="MX2104",
            hint=f"on Ubuntu, set {SOURCES_VARIABLE} to a file that lists a Debian mirror; "
            f"otherwise {_HINT}",
        )
    progress(f"downloading the guest kernel ({max(packages, key=len)})")
    return apt.download(packages)


def kernel_packages(apt: Apt, metapackage: str) -> list[str]:
    """Returns the packages with the kernel and the modules that a metapackage depends on."""
    found = [metapackage]
    for package in found:
        dependencies = apt.dependencies(package)
        found += [x for x in dependencies if x.startswith(_KERNEL_PARTS) and x not in found]
    return found[1:]


def unpack_packages(packages: Iterable[Path], tree: Path) -> None:
    for package in packages:
        run_tool(["dpkg-deb", "--extract", package, tree], f"unpack {package.name}", hint=_HINT)


def read_kernel(tree: Path, staging: Path) -> bytes:
    """Returns the ELF kernel in a directory. Monitors boot it faster than a compressed one."""
    patterns = ("", "boot/", "lib/modules/*/", "usr/lib/modules/*/")
    found = {x.resolve() for p in patterns for x in tree.glob(f"{p}vmlinu[xz]*") if x.is_file()}
    if len(found) != 1:
        raise _invalid(f"expected one vmlinuz or vmlinux file, found {len(found)}")
    return extract_elf(found.pop().read_bytes(), staging)


def extract_elf(image: bytes, staging: Path) -> bytes:
    """Returns the ELF kernel inside a bzImage. See Linux's Documentation/arch/x86/boot.rst."""
    if image.startswith(_ELF_MAGIC):
        return image
    if len(image) < 0x250 or image[0x202:0x206] != b"HdrS":
        raise _invalid("the kernel is neither an x86 bzImage nor an ELF file")
    offset, length = struct.unpack_from("<II", image, 0x248)
    start = ((image[0x1F1] or 4) + 1) * 512 + offset
    payload = image[start : start + length]
    # The payload ends with its uncompressed size, which is a part of the stream only for gzip.
    elf = _decompress(payload if payload.startswith(b"\x1f\x8b") else payload[:-4], staging)
    if not elf.startswith(_ELF_MAGIC):
        raise _invalid("the bzImage does not contain an ELF file")
    return elf


def read_modules(tree: Path, names: Sequence[str], staging: Path) -> dict[str, bytes]:
    """Returns uncompressed modules and their dependencies in load order, except built-in ones."""
    files = {_module_name(path.name): path for path in tree.rglob("*.ko*") if path.is_file()}
    lists = list(tree.rglob("modules.builtin"))
    built_in = {_module_name(x) for p in lists for x in p.read_text(errors="replace").split()}
    # A kernel without modules and without a list of built-in ones is assumed to be complete.
    missing = [name for name in names if name not in files and name not in built_in]
    if missing and (files or lists):
        raise _invalid(f"the kernel lacks these modules: {', '.join(missing)}")
    modules: dict[str, bytes] = {}

    def add(name: str) -> None:
        if (path := files.pop(name, None)) is not None:
            code = path.read_bytes()
            code = code if code.startswith(_ELF_MAGIC) else _decompress(code, staging)
            for dependency in _module_dependencies(name, code):
                add(dependency)
            modules[name] = code

    for name in names:
        add(name)
    return modules


def _module_name(path: str) -> str:
    return path.rpartition("/")[2].partition(".")[0].replace("-", "_")


def _module_dependencies(name: str, code: bytes) -> list[str]:
    match = re.search(rb"\0depends=([^\0]*)", code)
    names = match[1].decode(errors="replace").split(",") if match else []
    if name == "libcrc32c":
        names.append("crc32c_generic")  # a soft dependency, declared by an alias
    return [_module_name(x) for x in names if x]


def _decompress(data: bytes, staging: Path) -> bytes:
    try:
        if data.startswith(b"\xfd7zXZ"):
            return lzma.decompress(data)
        if data.startswith(b"\x1f\x8b"):
            return zlib.decompress(data, wbits=31)
    except (lzma.LZMAError, zlib.error) as error:
        raise _invalid(f"a compressed file is corrupt: {error}") from None
    if not data.startswith(b"\x28\xb5\x2f\xfd"):
        raise _invalid("a file is not compressed with gzip, xz or zstd")
    compressed = staging / "payload.zst"
    compressed.write_bytes(data)
    run_tool(["zstd", "-dqf", compressed], "decompress the guest kernel", hint=_HINT)
    return (staging / "payload").read_bytes()


def _invalid(reason: str) -> VmError:
    return VmError(f"cannot use the guest kernel: {reason}", code="MX2104", hint=_HINT)
