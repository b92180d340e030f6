"""Finds and runs the programs that build images."""

from __future__ import annotations

import os
import platform
import select
import shutil
import signal
import subprocess
from collections import deque
from contextlib import suppress
from itertools import takewhile
from typing import IO, TYPE_CHECKING, Final

from maxwell.errors import VmError
from maxwell.runtimes.vm.images.staging import disk_full_error
from maxwell.runtimes.vm.storage import vm_directory

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence
    from pathlib import Path

PACKAGES: Final = {
    "apt-cache": "apt",
    "apt-get": "apt",
    "bwrap": "bubblewrap",
    "dpkg-deb": "dpkg",
    "mcopy": "mtools",
    "micromamba": "micromamba",
    "mke2fs": "e2fsprogs",
    "mkfs.erofs": "erofs-utils",
    "mkfs.vfat": "dosfstools",
    "mmdebstrap": "mmdebstrap",
    "skopeo": "skopeo",
    "umoci": "umoci",
    "zstd": "zstd",
}
"""The package of each program, by its name in Debian if it has one."""
BUILD_TOOLS: Final = ("apt-get", "dpkg-deb", "bwrap", "mkfs.erofs")
IMPORT_TOOLS: Final = ("skopeo", "umoci", "mkfs.erofs")
DISK_TOOLS: Final = ("mke2fs",)
KERNEL_TOOLS: Final = ("apt-get", "dpkg-deb", "zstd")

_DEBIAN_MARKER: Final = "/etc/debian_version"
_NOT_IN_DEBIAN: Final = {"micromamba": "https://github.com/mamba-org/micromamba-releases"}
_NOT_IN_FEDORA: Final = {"umoci": "https://github.com/opencontainers/umoci/releases"}
_WATCHDOG: Final = """
{ (read -r _ <&3; kill -KILL 0) >/dev/null 2>&1 & } 3<&0
"$@" </dev/null
status=$?
kill -KILL $!
wait 2>/dev/null
exit $status
"""
"""Runs a tool, and kills its process group if standard input closes because Maxwell was killed."""
_OUTPUT_LINES_MAX: Final = 20_000
"""apt prints two lines per package, and a large image has a few thousand packages."""
_LINE_BYTES_MAX: Final = 4096
_SILENCE_MS: Final = 1_000
_ERROR_LINES: Final = 12
_FULL_DISK_BYTES: Final = 1 << 20
"""With less free space, a failure is attributed to the disk. Not every tool reports ENOSPC."""


def require_x86_64(
    feature: str = "a VM", hint: str = "use --confine to isolate a command without a VM"
) -> None:
    if (machine := platform.machine()) != "x86_64":
        message = f"{feature} needs an x86-64 host, and this one is {machine}"
        raise VmError(message, code="MX2101", hint=hint)


def find_tool(name: str) -> str | None:
    # Debian installs some of the tools in a directory that is only on root's PATH.
    return shutil.which(name) or shutil.which(name, path="/usr/sbin:/sbin")


def missing_packages(tools: Iterable[str]) -> list[str]:
    return sorted({PACKAGES[name] for name in tools if find_tool(name) is None})


def install_hint(packages: Sequence[str]) -> str:
    """Says how to install packages, given by their Debian names, on this system."""
    if find_tool("dnf") is None or os.path.exists(_DEBIAN_MARKER):
        if find_tool("apt-get") is None:
            return f"install {', '.join(packages)}; see `maxwell docs vm-images`"
        installer, downloads = "apt-get", _NOT_IN_DEBIAN
    else:
        installer, downloads = "dnf", _NOT_IN_FEDORA
    names = " ".join(name for name in packages if name not in downloads)
    steps = [f"run `sudo {installer} install {names}`"] if names else []
    steps += [
        f"put {name} from {url} on PATH" for name, url in downloads.items() if name in packages
    ]
    return ", and ".join(steps)


def require_tools(tools: Iterable[str], action: str) -> None:
    """Raises MX2101, naming all missing packages at once."""
    if missing := sorted(name for name in tools if find_tool(name) is None):
        raise VmError(
            f"cannot {action}: {', '.join(missing)} {'is' if len(missing) == 1 else 'are'} "
            "not installed",
            code="MX2101",
            hint=install_hint(missing_packages(missing)),
        )


def run_tool(
    argv: Sequence[str | Path],
    action: str,
    *,
    hint: str | None = None,
    check: bool = True,
    cwd: Path | None = None,
    environ: Mapping[str, str] | None = None,
    inherit_environ: bool = True,
    pass_fds: Sequence[int] = (),
    on_line: Callable[[str], None] | None = None,
    on_silence: Callable[[], None] | None = None,
) -> list[str]:
    """Runs a program and returns the last lines of its output and error streams.

    Args:
        action: completes the error message "cannot ...".
        environ: variables to set for the program.
        on_silence: called for each second without output, and may raise to kill the program.

    Raises:
        VmError: MX2101 if the program is missing, MX2104 if it fails and `check` is set.
    """
    name = str(argv[0])
    require_tools([name], action)
    lines: deque[str] = deque(maxlen=_OUTPUT_LINES_MAX)
    env = {**(os.environ if inherit_environ else {}), "LC_ALL": "C.UTF-8", **(environ or {})}
    with (
        subprocess.Popen(  # noqa: S603
            ["/bin/sh", "-c", _WATCHDOG, "sh", find_tool(name) or name, *argv[1:]],
            bufsize=0 if on_silence else -1,  # `poll` does not see buffered lines.
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            cwd=cwd,
            env=env,
            pass_fds=pass_fds,
            umask=0o022,
            start_new_session=True,
        ) as process
    ):
        assert process.stdout is not None
        try:
            while data := _read_line(process.stdout, on_silence):
                if line := data.decode(errors="replace").rstrip():
                    lines.append(line)
                    if on_line is not None:
                        on_line(line)
            process.wait()
        except BaseException:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            raise
    if process.returncode != 0:
        if any("no space left on device" in line.lower() for line in lines) or _is_disk_full():
            raise disk_full_error(action)
        if check:
            raise VmError(
                f"cannot {action}: {name} exited with status {process.returncode}"
                + format_output(list(lines)),
                code="MX2104",
                hint=hint,
            )
    return list(lines)


def _read_line(output: IO[bytes], on_silence: Callable[[], None] | None) -> bytes:
    if on_silence is not None:
        poller = select.poll()
        poller.register(output, select.POLLIN)
        while not poller.poll(_SILENCE_MS):
            on_silence()
    return output.readline(_LINE_BYTES_MAX)


def format_output(lines: Sequence[str]) -> str:
    """Formats the end of a tool's output as the continuation of an error message."""
    lines = list(takewhile(lambda line: not line.startswith("goroutine "), lines))  # Go's stack
    printable = ("".join(c if c.isprintable() else " " for c in x) for x in lines[-_ERROR_LINES:])
    return "".join(f"\n  {line}" for line in printable)


def _is_disk_full() -> bool:
    with suppress(OSError):
        return shutil.disk_usage(vm_directory()).free < _FULL_DISK_BYTES
    return False
