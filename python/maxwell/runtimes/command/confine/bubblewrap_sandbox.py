"""Builds the bubblewrap sandbox for an untrusted command.

The command runs in its own namespaces and sees only system files, its working directory and its
interpreter, plus any requested directories. It can reach only the model gateway and allowed hosts.
"""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from maxwell.errors import ConfigError, ModuleError
from maxwell.gateway.engine.bypass.bypass_detection import (
    gateway_variables,
    is_provider_key,
    retained_keys,
)
from maxwell.runtimes.command.confine.batch_runs import batch_runs
from maxwell.runtimes.command.confine.env_secret_masking import mask_env_files
from maxwell.runtimes.command.confine.git_repository import expose_repository, mask_credentials
from maxwell.runtimes.command.confine.gpu_access import expose_gpus
from maxwell.runtimes.command.confine.guest_access import LAUNCHER, expose_guest_api
from maxwell.runtimes.command.confine.interpreter import find_program, passwd_home, resolve_symlinks
from maxwell.runtimes.command.confine.mounts import (
    HOME,
    SECCOMP_FD,
    MountPlan,
    unsafe_directory_reason,
)
from maxwell.runtimes.command.confine.probe import recent_bubblewrap
from maxwell.runtimes.command.confine.project_view import (
    ProjectView,
    show_project,
    show_uv_project,
    uses_uv,
    view_programs,
)
from maxwell.runtimes.command.confine.seccomp import seccomp_filter
from maxwell.runtimes.command.guest_environment import AGENT_PROGRAM
from maxwell.runtimes.command.handle import SUPERVISOR_PATH
from maxwell.runtimes.command.job_listeners import NO_LISTENERS, ListenerSpec
from maxwell.runtimes.command.supervisor_protocol import (
    CONFINED,
    FILES_VARIABLE,
    LISTENER_VARIABLES,
    NETWORK_VARIABLE,
    SANDBOX_VARIABLES,
)
from maxwell.util.cache_dir import cache_dir
from maxwell.util.path_text import as_path, real_path, single_pass
from maxwell.util.price_directory import price_directory
from maxwell.util.user_file_io import is_present

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from maxwell.config.schema import DirConfig
    from maxwell.runtimes.command.confine.interpreter import Program
    from maxwell.runtimes.command.confine.network import NetworkPolicy

VARIABLES: Final = ("PATH", "LANG", "TERM", "PYTHONUNBUFFERED")
"""Environment variables passed by default, in addition to the gateway's."""
_INIT: Final = Path("/run/maxwell/init")
_AGENT: Final = Path("/run/maxwell/maxwell-vm-agent")
_CONTROL_FD: Final = 3
_SOCKET: Final = Path("/run/maxwell/gateway")


class GatewayAddress(NamedTuple):
    """The model gateway's address."""

    port: int
    """The port on 127.0.0.1, both inside and outside the sandbox."""
    socket: Path
    """The gateway's Unix socket."""


class SandboxedCommand(NamedTuple):
    """A command as its sandbox's init starts it, and the files that it sees."""

    argv: Sequence[str]
    environ: Mapping[str, str]
    mounts: MountPlan


class Confinement(msgspec.Struct, frozen=True, kw_only=True):
    """Per-command sandbox options.

    Attributes:
        env: names of additional environment variables to pass.
        kept: paths in the working directory to make read-only, such as the run's output.
        env_files: absolute paths of further files in which provider keys are masked, as in `.env`.
        hidden: resolved files and directories to hide, such as those that only a judge may read.
        view: what a judged job, or its judge, may read of its project.
    """

    env: tuple[str, ...] = ()
    kept: tuple[str, ...] = ()
    env_files: tuple[str, ...] = ()
    hidden: tuple[str, ...] = ()
    view: ProjectView | None = None

    @single_pass()
    def wrap(
        self,
        argv: Sequence[str],
        *,
        environ: Mapping[str, str],
        cwd: str | os.PathLike[str] | None,
        gateway_address: GatewayAddress | None,
        dirs: Sequence[DirConfig] = (),
        network: NetworkPolicy | None = None,
        sockets: Mapping[str, str] | None = None,
        listeners: ListenerSpec = NO_LISTENERS,
        gpu_minors: Sequence[int] = (),
    ) -> tuple[tuple[str, ...], dict[str, str], SandboxedCommand]:
        """Returns the arguments and environment that run a command in the sandbox, and its view.

        Args:
            environ: the environment, including the gateway's variables.
            cwd: the working directory; defaults to the current one.
            gateway_address: None if there is no gateway.
            dirs: additional directories to mount.
            network: the allowed hosts, if any.
            sockets: the host paths of the guest API's sockets, by environment variable.
            listeners: the exec socket and the published ports.
            gpu_minors: the minor numbers of the NVIDIA cards to expose.

        Raises:
            ConfigError: MX1060 if the directory or program cannot be sandboxed, MX1061 if the
                system lacks sandbox support.
            ModuleError: MX1105 if the program is not found.
        """
        directory = as_path(real_path(os.fspath(cwd or Path.cwd())))
        gateway = (
            {} if gateway_address is None else gateway_variables(environ) | retained_keys(environ)
        )
        bubblewrap = recent_bubblewrap()
        view = self.view or ProjectView(directory)
        mounts = MountPlan(directory, environ, dirs, view.cwd)
        show_project(mounts, view, environ)
        guest_python = find_program(_base_python(), environ, directory) if sockets else None
        is_guest_cli = guest_python is not None and tuple(argv[:2]) == ("maxwell", "guest")
        program = guest_python if is_guest_cli else find_program(argv[0], environ, directory)
        if program is None:
            raise ModuleError(f"command not found: {argv[0]}", code="MX1105")
        python = find_program("python3", environ, view.home)
        tools = list(view_programs(view, environ))
        for found in filter(None, (guest_python, python, program, *tools)):
            expose_program(mounts, found)
        for tool in tools:
            _expose_tool(mounts, tool.path)
        defaults = {"HOME": str(HOME)}
        if view.has_repository:
            defaults |= expose_repository(mounts, environ)
        if "/" not in argv[0]:
            _expose_tool(mounts, program.path)
        if program.path.name in {"uv", "uvx"} or uses_uv(view):
            defaults |= _expose_uv(mounts, environ)
        if uses_uv(view):
            defaults |= show_uv_project(mounts, view.home, environ)
        hidden = {*map(as_path, self.hidden), *view.hidden, *batch_runs(mounts.directories)}
        _hide_files(mounts, sorted(hidden))
        for path in (sys.prefix, *self.kept):
            mounts.protect(os.path.join(directory, path))
        _protect_own_data(mounts)
        if not mounts.is_visible(mounts.follow(program.path)):
            raise ConfigError(
                f"program is outside the sandbox: {program.path}",
                code="MX1060",
                hint="move the program into the working directory, or mount its directory "
                "with --dir DIR:ro",
            )
        mounts.mount(as_path(SUPERVISOR_PATH), _INIT)
        if gateway_address is not None:
            mounts.mount(gateway_address.socket, _SOCKET)
        if os.path.isfile(AGENT_PROGRAM):
            mounts.mount(as_path(AGENT_PROGRAM), _AGENT)
        if listeners.exec_socket:  # Hide the exec sockets of all jobs.
            mounts.conceal(Path(listeners.exec_socket).parent)
        expose_gpus(mounts, gpu_minors)
        mask_credentials(mounts)
        mask_env_files(mounts, self.env_files, gateway)
        seccomp_args = ("--seccomp", str(SECCOMP_FD)) if seccomp_filter() else ()
        gateway_port = gateway_address.port if gateway_address else 0
        proxy_ports, proxy = network.proxy_settings(gateway_port) if network else ((), None)
        environ = self.blank_keys(environ, network)
        passed = self._variables(environ, gateway, program.path, python and python.path)
        variables = defaults | passed | (proxy or {})
        if sockets and guest_python:
            variables |= expose_guest_api(mounts, sockets, guest_python.path, variables)
        inner = (str(LAUNCHER if is_guest_cli else program.path), *argv[1:])
        command = (
            CONFINED, *bubblewrap.command, *seccomp_args,
            *mounts.arguments(supports_size=bubblewrap.supports_size), "--",
            str(_INIT), "init", str(_CONTROL_FD),
            str(gateway_port), str(_SOCKET), ",".join(map(str, proxy_ports)), *inner,
        )  # fmt: skip
        settings = {
            FILES_VARIABLE: ",".join(data.hex() for data in (seccomp_filter(), *mounts.files)),
            NETWORK_VARIABLE: variables.pop(NETWORK_VARIABLE, ""),
            **dict(zip(LISTENER_VARIABLES, listeners, strict=True)),
        }
        return command, variables | settings, SandboxedCommand(inner, variables, mounts)

    def blank_keys(
        self, environ: Mapping[str, str], network: NetworkPolicy | None
    ) -> Mapping[str, str]:
        """Empties the provider keys if they are masked in a file or could be sent to a host."""
        if not (self.env_files or network):
            return environ
        return {**environ, **dict.fromkeys(filter(is_provider_key, environ), "")}

    def _variables(
        self, environ: Mapping[str, str], gateway: Mapping[str, str], *programs: Path | None
    ) -> dict[str, str]:
        names = {*VARIABLES, *self.env}.difference(SANDBOX_VARIABLES)
        found = {name: value for name, value in environ.items() if name in names}
        found |= gateway
        directories = found.get("PATH", os.defpath).split(":")
        for program in programs:
            # Shims are unavailable in the sandbox, so put the real interpreter on PATH.
            if program is None or not program.name.startswith("python"):
                continue
            if str(program.parent) not in directories:
                directories.insert(0, str(program.parent))
        return found | {"PATH": ":".join(directories)}


def expose_program(mounts: MountPlan, program: Program) -> None:
    """Mounts a program's installation read-only."""
    for path in program.needs:
        mounts.expose_installation(path)
        if path.name == "site-packages" and path.is_relative_to(passwd_home()):
            mounts.link_into_home(path)  # Python finds the user's packages through HOME.
    mounts.follow(program.path)


def _hide_files(mounts: MountPlan, paths: Sequence[Path]) -> None:
    """A hidden file stays readable, so that copying or searching its directory does not fail."""
    for path in paths:
        if path.is_dir():
            mounts.conceal(path)
        elif mounts.is_visible(path) and is_present(path):
            mounts.replace(path, b"# Hidden by maxwell --confine.\n")


def _protect_own_data(mounts: MountPlan) -> None:
    """Makes Maxwell's price list read-only, and its cache of compiled code and calibrations."""
    for directory in (cache_dir(os.environ), price_directory()):
        real = as_path(real_path(directory))
        if mounts.is_writable(real):
            with suppress(OSError):  # Create it first, so that the command cannot.
                real.mkdir(mode=0o700, parents=True, exist_ok=True)
            mounts.protect(real)


def _expose_tool(mounts: MountPlan, path: Path) -> None:
    """Mounts an installed tool, unless its path has a symlink that sandboxed code could write."""
    real, links = resolve_symlinks(path)
    if not mounts.is_visible(real) and not any(map(mounts.is_untrusted, links)):
        mounts.expose(path)


def _expose_uv(mounts: MountPlan, environ: Mapping[str, str]) -> dict[str, str]:
    """Mounts uv and its managed interpreters, and returns the environment variables for uv.

    Without the interpreters, uv would recreate the project's virtual environment.
    """
    if uv := find_program("uv", environ, mounts.cwd):
        _expose_tool(mounts, uv.path)
    # The cache is on another mount, so hard links would fail with a warning.
    variables = {"UV_LINK_MODE": "copy"}
    data = environ.get("XDG_DATA_HOME") or f"{environ.get('HOME') or passwd_home()}/.local/share"
    pythons = mounts.cwd / (environ.get("UV_PYTHON_INSTALL_DIR") or f"{data}/uv/python")
    if os.path.isdir(pythons) and not unsafe_directory_reason(pythons.resolve(), environ):
        _expose_tool(mounts, pythons)
        variables["UV_PYTHON_INSTALL_DIR"] = str(pythons)
    return variables


def _base_python() -> str:
    """Returns the base Python interpreter, outside any virtual environment.

    The launcher of `maxwell guest` needs no packages, so Maxwell's own need not be mounted.
    """
    version = f"python{sys.version_info.major}.{sys.version_info.minor}"
    base = os.path.join(sys.base_exec_prefix, "bin", version)
    return base if os.path.exists(base) else sys.executable
