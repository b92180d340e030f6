"""Downloads packages with the system's apt configuration, without root."""

from __future__ import annotations

import os
import re
import shutil
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final
from urllib.parse import unquote

from maxwell.errors import VmError
from maxwell.vm.images.tools import format_output, run_tool

if TYPE_CHECKING:
    from collections.abc import Sequence

SOURCES_VARIABLE: Final = "MAXWELL_VM_APT_SOURCES"
"""Names a `.list` or `.sources` file to use instead of the system's package sources."""

_SYSTEM_LISTS: Final = Path("/var/lib/apt/lists")
_HOOKS: Final = (
    "APT::Update::Pre-Invoke",
    "APT::Update::Post-Invoke",
    "APT::Update::Post-Invoke-Success",
    "APT::Update::Post-Invoke-Stats",
    "APT::Install::Pre-Invoke",
    "APT::Install::Post-Invoke-Success",
    "AptCli::Hooks",
    "Binary::apt-get::AptCli::Hooks",
    "DPkg::Pre-Invoke",
    "DPkg::Post-Invoke",
    "DPkg::Pre-Install-Pkgs",
)
"""These run commands that modify the host, such as cleaning its package cache."""
_UNUSED_INDEXES: Final = ("DEP-11", "DEP-11-icons", "DEP-11-icons-small", "CNF", "Contents-deb")


class Apt:
    """Runs apt with private state, as if no package were installed.

    Sources, keys, pins, credentials and proxy settings are the system's.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._config = directory / "apt.conf"
        self._update_errors: list[str] = []
        for name in ("lists/partial", "archives/partial", "sources"):
            (directory / name).mkdir(parents=True)
        (directory / "status").touch()
        settings = {
            "Dir::State": directory,
            "Dir::State::Lists": directory / "lists",
            "Dir::State::status": directory / "status",
            "Dir::Cache": directory,
            "Dir::Cache::Archives": directory / "archives",
            "Dir::Cache::pkgcache": "pkgcache.bin",
            "Dir::Cache::srcpkgcache": "",
            "Dir::Log": directory,
            "APT::Architecture": "amd64",
            "APT::Architectures": "amd64",
            "APT::Install-Recommends": "false",
            "APT::Install-Suggests": "false",
            "APT::Sandbox::User": "root",  # the user _apt cannot enter a private directory
            "Acquire::Languages": "none",
            "Acquire::Retries": "1",
            "Acquire::http::Timeout": "20",
            "Acquire::https::Timeout": "20",
            **{f"Acquire::IndexTargets::deb::{x}::DefaultEnabled": "no" for x in _UNUSED_INDEXES},
        }
        if sources := os.environ.get(SOURCES_VARIABLE):
            _copy_sources(Path(sources), directory / "sources")
            settings["Dir::Etc::SourceList"] = "/dev/null"
            settings["Dir::Etc::SourceParts"] = directory / "sources"
        else:
            _copy_system_lists(directory / "lists")
        lines = [f"#clear {key};" for key in (*_HOOKS, "APT::Architectures")]
        lines += [f'{key} "{value}";' for key, value in settings.items()]
        self._config.write_text("\n".join(lines) + "\n")

    def update(self) -> None:
        """Refreshes the package lists. A failed source matters only if a download then fails."""
        argv = ["apt-get", "-c", self._config, "--quiet", "update"]
        output = run_tool(argv, "read the package lists", check=False)
        self._update_errors = [line for line in output if line.startswith(("E:", "W: Failed"))]

    def dependencies(self, package: str) -> list[str] | None:
        """Returns a package's direct dependencies, or None if no source has the package."""
        argv = [
            "apt-cache",
            "-c",
            self._config,
            "depends",
            "--important",
            f"?exact-name({package})",
        ]
        output = run_tool(argv, f"look up {package}", check=False)
        if package not in output:
            return None
        return [x[1] for line in output if (x := re.fullmatch(r" +Depends: (\S+)", line))]

    def download(self, packages: Sequence[str], destination: Path) -> list[Path]:
        """Downloads packages without their dependencies into a new directory."""
        destination.mkdir()
        self._get(["download", *packages], cwd=destination)
        return sorted(destination.glob("*.deb"))

    def download_with_dependencies(self, packages: Sequence[str]) -> list[Path]:
        """Downloads packages and their dependencies. Returns all files downloaded so far."""
        self._get(["install", "--download-only", "--yes", *packages], cwd=self._directory)
        archives = self._directory / "archives"
        # apt does not copy the packages of `file:` sources.
        for line in self._get(["install", "--print-uris", "--yes", *packages], cwd=archives):
            if local := re.match(r"'file:(\S+)' (\S+) ", line):
                shutil.copyfile(unquote(local[1]), archives / local[2])
        return sorted(archives.glob("*.deb"))

    def describe_update_errors(self) -> str:
        """Returns the errors of `update` as the continuation of an error message."""
        return format_output(self._update_errors)

    def _get(self, arguments: Sequence[str], cwd: Path) -> list[str]:
        try:
            return run_tool(
                ["apt-get", "-c", self._config, "-qq", *arguments],
                "download packages",
                hint="check the package names, and that `apt-get update` works on this machine",
                cwd=cwd,
            )
        except VmError as error:
            message = error.message + self.describe_update_errors()
            raise VmError(message, code=error.code, hint=error.hint) from None


def _copy_sources(path: Path, destination: Path) -> None:
    if path.suffix not in (".list", ".sources") or not path.is_file():
        raise VmError(
            f"{SOURCES_VARIABLE} is not a .list or .sources file: {path}",
            code="MX2104",
            hint="see `man sources.list` for the formats",
        )
    shutil.copyfile(path, destination / f"custom{path.suffix}")


def _copy_system_lists(destination: Path) -> None:
    """Starts from the system's package lists, so that `update` downloads only the changes."""
    for pattern in ("*Release", "*Release.gpg", "*_Packages*"):
        for path in _SYSTEM_LISTS.glob(pattern):
            with suppress(PermissionError, FileNotFoundError):
                shutil.copy2(path, destination)
