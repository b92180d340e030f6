"""Builds the bubblewrap sandbox for an untrusted command.

The command runs in its own namespaces and sees only system files, its working directory and its
interpreter. Its network reaches only the model gateway.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from maxwell.errors import ConfigError, ModuleError
from maxwell.executor.confine.env_secret_masking import mask_env_files
from maxwell.executor.confine.interpreter import find_program
from maxwell.executor.confine.mounts import MountPlan
from maxwell.executor.confine.probe import SandboxProbe
from maxwell.executor.confine.seccomp import seccomp_filter
from maxwell.executor.confine.signal_proxy import FILES_VARIABLE, SECCOMP_FD
from maxwell.executor.supervisor_protocol import CONFINED
from maxwell.gateway.bypass_detection import gateway_variables, is_provider_key, retained_keys

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

VARIABLES: Final = ("PATH", "LANG", "TERM")
"""Environment variables passed by default, in addition to the gateway's."""
_INIT_SCRIPT: Final = Path("/run/maxwell/inside.py")
_SOCKET: Final = Path("/run/maxwell/gateway")


class GatewayAddress(NamedTuple):
    """The model gateway's address."""

    port: int
    """The port on 127.0.0.1, both inside and outside the sandbox."""
    socket: Path
    """The gateway's Unix socket."""


class Confinement(msgspec.Struct, frozen=True, kw_only=True):
    """Per-command sandbox options.

    Attributes:
        env: names of additional environment variables to pass.
        kept: paths in the working directory to make read-only, such as the run's output.
        env_files: absolute paths of further files in which provider keys are masked, as in `.env`.
    """

    env: tuple[str, ...] = ()
    kept: tuple[str, ...] = ()
    env_files: tuple[str, ...] = ()

    def wrap(
        self,
        argv: Sequence[str],
        *,
        environ: Mapping[str, str],
        cwd: str | os.PathLike[str] | None,
        gateway_address: GatewayAddress | None,
    ) -> tuple[tuple[str, ...], dict[str, str]]:
        """Returns the arguments and environment that run a command in the sandbox.

        Args:
            argv: the command.
            environ: the environment, including the gateway's variables.
            cwd: the working directory; defaults to the current one.
            gateway_address: the gateway's address, or None for no network access.

        Raises:
            ConfigError: MX1060 if the directory or program cannot be sandboxed, MX1061 if the
                system lacks sandbox support.
            ModuleError: MX1105 if the program is not found.
        """
        directory = Path(os.path.realpath(cwd or Path.cwd()))
        gateway = (
            {} if gateway_address is None else gateway_variables(environ) | retained_keys(environ)
        )
        with SandboxProbe() as probe:
            mounts = MountPlan(directory, environ)
            program = find_program(argv[0], environ, directory)
            if program is None:
                raise ModuleError(f"command not found: {argv[0]}", code="MX1105")
            python = find_program("python3", environ, directory)
            init_python = find_program(_base_python(), environ, directory)
            assert init_python is not None, "BUG: Python interpreter not found; please report"
            for found in filter(None, (init_python, python, program)):
                for path in found.needs:
                    mounts.expose(path)
                mounts.follow(found.path)
            for path in (sys.prefix, *self.kept):
                mounts.protect(directory / path)
            if not mounts.is_visible(mounts.follow(program.path)):
                raise ConfigError(
                    f"a confined command does not see its program: {program.path}",
                    code="MX1060",
                    hint="move the program into the working directory, or install it in a "
                    "virtual environment",
                )
            mounts.mount(Path(__file__).with_name("init.py"), _INIT_SCRIPT)
            if gateway_address is not None:
                mounts.mount(gateway_address.socket, _SOCKET)
            mask_env_files(mounts, self.env_files, gateway)
            probe.check()
        seccomp_args = ("--seccomp", str(SECCOMP_FD)) if seccomp_filter() else ()
        command = (
            CONFINED, *probe.bubblewrap, *seccomp_args, *mounts.arguments(), "--",
            str(init_python.path), "-I", "-S", str(_INIT_SCRIPT),
            str(gateway_address.port if gateway_address else 0), str(_SOCKET),
            str(program.path), *argv[1:],
        )  # fmt: skip
        variables = self._variables(environ, gateway, program.path, python and python.path)
        if mounts.files:
            variables[FILES_VARIABLE] = ",".join(content.hex() for content in mounts.files)
        return command, variables

    def _variables(
        self, environ: Mapping[str, str], gateway: Mapping[str, str], *programs: Path | None
    ) -> dict[str, str]:
        names = {*VARIABLES, *self.env} - {FILES_VARIABLE}
        found = {name: value for name, value in environ.items() if name in names}
        if self.env_files:
            # A key that is masked in the file must not arrive through the environment instead.
            found |= dict.fromkeys(filter(is_provider_key, found), "")
        found |= gateway
        directories = found.get("PATH", os.defpath).split(":")
        for program in programs:
            # Shims are unavailable in the sandbox, so put the real interpreter on PATH.
            if program is None or not program.name.startswith("python"):
                continue
            if str(program.parent) not in directories:
                directories.insert(0, str(program.parent))
        return found | {"PATH": ":".join(directories)}


def _base_python() -> str:
    """Returns the base Python interpreter, outside any virtual environment.

    The sandbox's init process needs no packages, so it should not expose any.
    """
    version = f"python{sys.version_info.major}.{sys.version_info.minor}"
    base = Path(sys.base_exec_prefix, "bin", version)
    return str(base) if base.exists() else sys.executable
