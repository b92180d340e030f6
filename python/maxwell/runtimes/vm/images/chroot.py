"""Runs commands as an emulated root user in a directory tree."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING, Final

from maxwell.runtimes.command.confine.seccomp import X86_64, assemble
from maxwell.runtimes.vm.images.process import PATH
from maxwell.runtimes.vm.images.tools import run_tool
from maxwell.util.syscalls import memfd_create

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

_IGNORED_SYSCALLS: Final = {
    "chown": 92,
    "fchown": 93,
    "lchown": 94,
    "fchownat": 260,
    "setgroups": 116,
    "fsync": 74,
    "fdatasync": 75,
    "sync_file_range": 277,
}
"""These succeed without effect. The user namespace has only one user, so changing an owner would
fail, and root owns all files in a built image. The tree is temporary and needs no syncing."""


def run_in_tree(
    root: Path,
    argv: Sequence[str],
    action: str,
    *,
    read_only: bool = False,
    options: Sequence[str | Path] = (),
    environ: Mapping[str, str] | None = None,
    hint: str | None = None,
    on_line: Callable[[str], None] | None = None,
) -> None:
    """Runs a command that can write only to `root`, by default without a network.

    Args:
        read_only: whether to mount `root` read-only.
        options: additional options for bubblewrap.
    """
    variables = {
        "PATH": PATH,
        "HOME": "/root",
        "LC_ALL": "C.UTF-8",
        "DEBIAN_FRONTEND": "noninteractive",
        **(environ or {}),
    }
    with os.fdopen(memfd_create("seccomp"), "w+b") as seccomp:
        seccomp.write(assemble(X86_64, _IGNORED_SYSCALLS.values(), 0, skips_other_abis=False))
        seccomp.seek(0)
        command: list[str | Path] = ["bwrap", "--unshare-all", "--unshare-user"]
        command += ["--uid", "0", "--gid", "0", "--cap-drop", "ALL"]
        command += ["--cap-add", "CAP_DAC_OVERRIDE", "--cap-add", "CAP_FOWNER"]
        command += ["--die-with-parent", "--hostname", "maxwell"]
        command += ["--ro-bind" if read_only else "--bind", root, "/"]
        command += ["--dev", "/dev", "--proc", "/proc", "--tmpfs", "/run"]
        command += ["--seccomp", str(seccomp.fileno()), *options]
        # Values may be credentials, so they must not appear in the command line.
        run_tool(
            [*command, "--", *argv],
            action,
            hint=hint,
            cwd=Path("/"),
            environ=variables,
            inherit_environ=False,
            pass_fds=[seccomp.fileno()],
            on_line=on_line,
        )
