"""Downloads packages with the system's apt configuration, without root."""

from __future__ import annotations

import os
import re
import shutil
from contextlib import suppress
from itertools import groupby
from pathlib import Path
from typing import TYPE_CHECKING, Final
from urllib.parse import unquote

from maxwell.errors import VmError
from maxwell.runtimes.vm.images.tools import format_output, run_tool

if TYPE_CHECKING:
    from collections.abc import Sequence

SOURCES_VARIABLE: Final = "MAXWELL_VM_APT_SOURCES"
"""Names a `.list` or `.sources` file to use instead of the system's package sources."""

_SYSTEM_LISTS: Final = Path("/var/lib/apt/lists")
_DEBIAN_KEYRING: Final = Path("/usr/share/keyrings/debian-archive-keyring.gpg")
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
_DEFAULTS: Final = 'Acquire::Retries "1";\nAcquire::http::Timeout "15";\n'
"""These limit the wait for an unreachable source, unless the system configures them."""
_PLAN_LINE: Final = re.compile(r"(Inst|Conf) (\S+) (?:\[\S+\] )?\((\S+) [^()]*\[(\w+)\]\)")


class Apt:
    """Runs apt with private state, as if no package were installed.

    Sources, keys, pins, credentials and proxy settings are the system's.
    """

    def __init__(
        self, directory: Path, sources: Path | str | None = None, *, architecture: str = "amd64"
    ) -> None:
        self._directory, self._architecture = directory, architecture
        self.archives = directory / "archives"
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
            "APT::Architecture": architecture,
            "APT::Architectures": architecture,
            "APT::Get::Remove": "false",
            "APT::Install-Recommends": "false",
            "APT::Install-Suggests": "false",
            "APT::Sandbox::User": "root",  # the user _apt cannot enter a private directory
            "Acquire::Languages": "none",
            **{f"Acquire::IndexTargets::deb::{x}::DefaultEnabled": "no" for x in _UNUSED_INDEXES},
        }
        if sources := sources or os.environ.get(SOURCES_VARIABLE):
            _copy_sources(Path(sources), directory / "sources")
            settings["Dir::Etc::SourceList"] = "/dev/null"
            settings["Dir::Etc::SourceParts"] = directory / "sources"
        else:
            _copy_system_lists(directory / "lists")
        lines = [f"#clear {key};" for key in (*_HOOKS, "APT::Architectures")]
        lines += [f'{key} "{value}";' for key, value in settings.items()]
        (directory / "overrides.conf").write_text("\n".join(lines) + "\n")
        user_config = os.environ.get("APT_CONFIG", "")
        include = f'#include "{os.path.abspath(user_config)}";\n' * os.path.isfile(user_config)
        (directory / "defaults.conf").write_text(_DEFAULTS + include)

    def update(self) -> None:
        """Refreshes the package lists. A failed source matters only if a download then fails."""
        output = self._run(["apt-get", "--quiet", "update"], "read the package lists", check=False)
        self._update_errors = [line for line in output if line.startswith(("E:", "W: Failed"))]

    def mirrors(self, label: str) -> list[str]:
        """Returns the URLs of the sources that mirror a Debian archive. Call `update` first."""
        filters = ["Origin: Debian", f"Label: {label}", "Identifier: Packages"]
        argv = ["apt-get", "indextargets", "--format", "URI=$(REPO_URI)", *filters]
        lines = self._run(argv, "list the package sources")  # includes apt's warnings
        urls = [line.removeprefix("URI=") for line in lines if line.startswith("URI=")]
        return [url for url in urls if not url.startswith("cdrom:")]

    def debian_mirror(self) -> str:
        """Returns the URL of Debian's main archive among the sources. Call `update` first."""
        if mirrors := self.mirrors("Debian"):
            return mirrors[0]
        raise VmError(
            f"no package source is a Debian mirror{self.describe_update_errors()}",
            code="MX2104",
            hint=f"set {SOURCES_VARIABLE} to a file that lists a Debian mirror",
        )

    def for_suite(self, suite: str) -> Apt:
        """Returns an updated `Apt` whose only source is one suite of the same Debian mirror."""
        return self.for_sources(suite, [f"{self.debian_mirror()} {suite} main"])

    def for_sources(self, name: str, entries: Sequence[str]) -> Apt:
        """Returns an updated `Apt` with other Debian sources, each `URL SUITE COMPONENT...`."""
        sources = self._directory / f"{name}.list"
        options = f"[signed-by={_DEBIAN_KEYRING}] " if _DEBIAN_KEYRING.is_file() else ""
        sources.write_text("".join(f"deb {options}{entry}\n" for entry in entries))
        apt = Apt(self._directory / name, sources, architecture=self._architecture)
        apt.update()
        return apt

    def has_package(self, package: str) -> bool:
        """Returns whether a source has a package, given as `NAME` or `NAME/SUITE`."""
        output = self._run(["apt-cache", "show", package], f"look up {package}", check=False)
        return any(line.startswith("Filename: ") for line in output)

    def dependencies(self, package: str) -> list[str]:
        """Returns a package's direct dependencies, or nothing if no source has the package."""
        argv = ["apt-cache", "depends", "--important", f"?exact-name({package})"]
        output = self._run(argv, f"look up {package}", check=False)
        return [x[1] for line in output if (x := re.fullmatch(r" +Depends: (\S+)", line))]

    def provides(self, package: str, other: str) -> bool:
        """Returns whether the preferred version of a package stands in for another package."""
        argv = ["apt-cache", "show", "--no-all-versions", package]
        found = stanzas("\n".join(self._run(argv, f"look up {package}", check=False)))
        return any(other in package_names(fields.get("provides", "")) for fields in found)

    def indexes_of(self, status: Path) -> list[dict[str, str]]:
        """Describes the package lists of each archive that has a package in dpkg's status file."""
        action = "list the package sources"
        versions = {x["package"]: x["version"] for x in stanzas(status.read_text(errors="replace"))}
        lines = "\n".join(self._run(["apt-cache", "madison", *versions], action))
        offers = re.findall(r"(\S+) \| +(\S+) \| (\S+)", lines)
        sites = {site for name, version, site in offers if versions.get(name) == version}
        lines = "\n".join(self._run(["apt-get", "indextargets", "Identifier: Packages"], action))
        indexes = stanzas(lines.replace("MetaKey:", "\nMetaKey:"))  # `_run` drops empty lines.
        return [index for index in indexes if index.get("site") in sites]

    def download(self, packages: Sequence[str]) -> list[Path]:
        """Downloads packages without their dependencies."""
        self._get(["download", *packages])
        return sorted(self.archives.glob("*.deb"))

    def download_with_dependencies(self, packages: Sequence[str]) -> list[Path]:
        """Downloads packages and their dependencies. Returns all files downloaded so far."""
        self._get(["install", "--download-only", *packages])
        # apt does not copy the packages of `file:` sources.
        for line in self._get(["install", "--print-uris", *packages]):
            if local := re.match(r"'file:(\S+)' (\S+) ", line):
                shutil.copyfile(unquote(local[1]), self.archives / local[2])
        return sorted(self.archives.glob("*.deb"))

    def plan_installation(self, packages: Sequence[str], status: Path) -> list[list[str]]:
        """Returns the dpkg arguments that install packages in dependency order.

        Args:
            status: dpkg's status file, which lists the packages that are already installed.
        """
        shutil.copyfile(status, self._directory / "status")
        self.download_with_dependencies(packages)
        steps: list[tuple[str, str]] = []
        for line in self._get(["install", "--simulate", *packages]):
            if match := _PLAN_LINE.match(line):
                action, name, version, architecture = match.groups()
                file = f"./{name}_{version.replace(':', '%3a')}_{architecture}.deb"
                steps.append(("--unpack", file) if action == "Inst" else ("--configure", name))
        batches = groupby(steps, key=lambda step: step[0])
        return [[option, *(target for _, target in batch)] for option, batch in batches]

    def describe_update_errors(self) -> str:
        """Returns the errors of `update` as the continuation of an error message."""
        return format_output(self._update_errors)

    def _get(self, arguments: Sequence[str]) -> list[str]:
        try:
            return self._run(["apt-get", "-qq", *arguments], "download packages")
        except VmError as error:
            message = error.message + self.describe_update_errors()
            raise VmError(message, code=error.code, hint=error.hint) from None

    def _run(self, argv: Sequence[str], action: str, *, check: bool = True) -> list[str]:
        return run_tool(
            [argv[0], "--config-file", self._directory / "overrides.conf", *argv[1:]],
            action,
            hint="check the package names, and that `apt-get update` works on this machine",
            check=check,
            cwd=self.archives,
            environ={"APT_CONFIG": str(self._directory / "defaults.conf")},
        )


def stanzas(text: str) -> list[dict[str, str]]:
    """Parses Debian's control format. Field names become lowercase."""
    blocks = re.sub(r"(?m)^#.*\n?", "", text).split("\n\n")
    found = (re.findall(r"(?m)^([\w-]+):(.*(?:\n[ \t].*)*)", block) for block in blocks)
    return [{name.lower(): value.strip() for name, value in fields} for fields in found if fields]


def package_names(relations: str) -> list[str]:
    """Returns the names in a field such as `Depends`, including all alternatives."""
    return re.findall(r"(?:^|[,|])\s*([\w+.-]+)", relations)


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
