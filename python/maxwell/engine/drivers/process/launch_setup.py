"""Prepares a command's environment, model gateway and sandbox, the same way in every mode.

`CommandDriver.prepare` checks a job when it is submitted. At each start, `launch_config` chooses
between its command and its judge, and `prepare_launch` turns that into a `LaunchSpec`. In these
functions, `config` has what starts now, and `entry.config` has the options of the whole job.
"""

from __future__ import annotations

import os
import shutil
from functools import cache
from hashlib import file_digest
from pathlib import Path
from typing import TYPE_CHECKING, ClassVar, NamedTuple

import msgspec
from msgspec.structs import replace

from maxwell.config.schema import COMMAND_MEMORY_MAX_BYTES
from maxwell.energy.gpu.variables import GPUS_VARIABLE, HELD_GPUS_VARIABLE
from maxwell.engine.core.driver import Driver
from maxwell.engine.core.prepared_workload import NO_MODULE, PreparedWorkload
from maxwell.engine.drivers.model_calls.aws_credentials import with_passed_keys
from maxwell.engine.drivers.model_calls.warnings import start_warnings
from maxwell.engine.drivers.process.state_machine import CommandMonitor
from maxwell.errors import ConfigError
from maxwell.gateway.shared.environment import is_set_up
from maxwell.gateway.shared.providers import SERVERS_VARIABLE
from maxwell.records.attempts import FENCE_VARIABLE
from maxwell.records.states import exit_code
from maxwell.runtimes.command.guest_environment import (
    API_VARIABLE,
    REPORT_VARIABLE,
)
from maxwell.runtimes.command.handle import chosen_meter
from maxwell.util.measurement_cache import load_measurement, store_measurement

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from maxwell.config import JobRequest, ProcessConfig
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.drivers.model_calls.gateway_manager import GatewayManager
    from maxwell.runtimes.command.confine.bubblewrap_sandbox import Confinement, SandboxedCommand
    from maxwell.runtimes.command.confine.network import NetworkPolicy
    from maxwell.runtimes.command.job_listeners import ListenerSpec


class LaunchSpec(NamedTuple):
    """The program that a supervisor executes."""

    argv: Sequence[str]
    environ: Mapping[str, str]
    memory_max: int | None
    runner_spec: bytes | None = None
    """The settings of a VM's runner."""
    shared_pid: int = 0
    """The shared process that forks the program under `--preload`; 0 for an ordinary start."""
    fork_spec: bytes = b""
    sandboxed: SandboxedCommand | None = None
    """The command inside the sandbox that `argv` builds."""
    plan_again: Callable[[], LaunchSpec] | None = None
    """Plans that sandbox anew. Other tasks may create secrets or move directories during a wait."""
    is_delayed: bool = False  # Whether the start has waited, so that `plan_again` is needed.
    fork_sockets: tuple[Path, Path] | None = None
    """Where that sandbox asks for its fork, and where the fork reports its imports."""

    def command(self) -> tuple[Sequence[str], Mapping[str, str]]:
        """Returns the arguments and variables to start now.

        Raises:
            MaxwellError: the command can no longer be sandboxed.
        """
        current = self.plan_again() if self.is_delayed and self.plan_again else self
        if self.fork_sockets is None:
            return current.argv, current.environ
        from maxwell.runtimes.command.confine.shared_sandbox import with_fork

        return with_fork(current.argv, current.environ, *self.fork_sockets)


class HostServices(NamedTuple):
    """The services that a command can reach, and the environment that points to them."""

    environ: Mapping[str, str]
    network: NetworkPolicy | None
    sockets: dict[str, str]
    """The paths of the guest API's sockets, by environment variable."""


def launch_config(entry: ProcessEntry) -> ProcessConfig:
    """Returns the command, variables and mounts to start: the job's, or those of its judge."""
    extend = entry.launch.extend_config
    config = extend(entry, entry.config) if extend else entry.config
    if (status := entry.job.judged_exit) is None:
        if not config.judge_only:
            return config
        from maxwell.runtimes.command.judge_only import without_judge_columns

        return without_judge_columns(config)
    from maxwell.runtimes.command.judge import judge_config

    return judge_config(config, exit_code(status.outcome, status.exit_code))


def command_environment(spec: JobRequest) -> dict[str, str]:
    """Returns a command's environment before the model gateway changes it."""
    environ = dict(spec.env) if spec.env_only else {**os.environ, **dict(spec.env)}
    inherited = "" if spec.env_only else os.environ.get(SERVERS_VARIABLE)
    if inherited and inherited != environ[SERVERS_VARIABLE]:
        environ[SERVERS_VARIABLE] += f",{inherited}"  # Their keys must still be withheld.
    # Python buffers a piped stdout, so results would arrive late, or never if it is killed.
    return {"PYTHONUNBUFFERED": "1", **environ} if spec.rewards else environ


def needs_gateway(spec: ProcessConfig, environ: Mapping[str, str]) -> bool:
    """Returns whether a command has an option for model calls, or a provider's settings."""
    return spec.expects_model_calls or is_set_up(environ)


def open_services(
    entry: ProcessEntry,
    config: ProcessConfig,
    calls: GatewayManager | None,
    environ: Mapping[str, str],
    *,
    cwd: str | None,
    confinement: Confinement | None,
) -> HostServices:
    """Opens the command's model gateway if it needs one. `config` is its `launch_config`.

    Raises:
        MaxwellError: an allowed host is invalid, or a limit cannot be enforced.
    """
    network = _network_policy(config, environ, entry.endpoints.proxy_link, entry.pid)
    if calls is not None:
        passed = confinement.env if confinement is not None and entry.config.allow_hosts else ()
        environ = with_passed_keys(calls.start(entry, environ), environ, passed)
    if entry.config.publish and entry.calls is not None and (address := entry.calls.address):
        _check_published(entry.config, network, address.port)
    if "PWD" in environ and not _is_path_of(environ["PWD"], cwd or "."):
        environ = {**environ, "PWD": os.path.realpath(cwd or "/proc/self/cwd")}
    # Only variables that the engine has set may select a socket to mount.
    names = (API_VARIABLE, REPORT_VARIABLE) if entry.config.rewards else (API_VARIABLE,)
    return HostServices(environ, network, {n: environ[n] for n in names if environ.get(n)})


def prepare_launch(
    entry: ProcessEntry,
    config: ProcessConfig,
    calls: GatewayManager | None,
    environ: Mapping[str, str],
    *,
    cwd: str | None,
    confinement: Confinement | None,
) -> LaunchSpec:
    """Calls `open_services`, and wraps the command in its sandbox.

    Raises:
        MaxwellError: the command cannot be sandboxed, or its limit cannot be enforced.
    """
    argv, limit = config.command, config.memory_max_bytes
    if entry.config.judge and (config.confine or config.folder != config.judge_folder):
        argv, environ, confinement = _with_own_files(entry, argv, environ, confinement)
    host_environ, network, sockets = open_services(
        entry, config, calls, environ, cwd=cwd, confinement=confinement
    )
    if entry.launch.withheld_keys and entry.calls is not None:
        from maxwell.gateway.engine.bypass.real_keys import RealKeys

        keys = RealKeys(environ.items(), environ)
        argv = [keys.replaced_in(word, entry.calls.gateway.key) for word in argv]
    uuids = ",".join(entry.cards.uuids)
    cards = {GPUS_VARIABLE: uuids, HELD_GPUS_VARIABLE: uuids} if uuids else {}
    memory_max = limit if limit < COMMAND_MEMORY_MAX_BYTES else None
    if confinement is None:
        return LaunchSpec(argv, {**host_environ, **cards}, memory_max)
    _warn_of_missing_devices(entry)
    confinement = _without_secrets(confinement, entry.admitted.hidden)

    def plan() -> LaunchSpec:
        command, variables, inner = confinement.wrap(
            argv,
            environ=host_environ,
            cwd=cwd,
            gateway_address=None if entry.calls is None else entry.calls.address,
            dirs=config.dirs,
            network=network,
            sockets=sockets,
            listeners=listeners_of(entry),
            gpu_minors=entry.cards.minors,
        )
        inner = inner._replace(environ={**inner.environ, **cards})
        launch = LaunchSpec(command, variables | cards, memory_max)
        return launch._replace(sandboxed=inner, plan_again=plan)

    return plan()


def _without_secrets(confinement: Confinement, secrets: Sequence[str]) -> Confinement:
    """Hides the files, and keeps the command from editing the rules that hide them."""
    if not secrets:
        return confinement
    from maxwell.util.file_trees.archive.ignore_rules import IGNORE_FILE

    kept, hidden = (*confinement.kept, IGNORE_FILE), (*confinement.hidden, *secrets)
    return replace(confinement, kept=kept, hidden=hidden)


def _with_own_files(
    entry: ProcessEntry,
    argv: Sequence[str],
    environ: Mapping[str, str],
    confinement: Confinement | None,
) -> tuple[Sequence[str], Mapping[str, str], Confinement | None]:
    """Gives a judged job's command, or its judge, only its own part of the project's files."""
    from maxwell.runtimes.command.own_files.commands import project_command
    from maxwell.runtimes.command.own_files.links import link_project_files
    from maxwell.runtimes.command.own_files.ownership import Ownership
    from maxwell.runtimes.command.own_files.views import command_view, judge_view

    files, is_judge = Ownership(entry.config), entry.job.is_judge
    argv, variables = project_command(files, argv, is_judge=is_judge)
    if entry.config.attempts_folder:
        link_project_files(files, argv, is_judge=is_judge)
    if confinement is not None:
        view = judge_view(files) if is_judge else command_view(files)
        kept = (*confinement.kept, *map(str, protected_tests(entry)))
        confinement = replace(confinement, env=(*confinement.env, *variables), kept=kept, view=view)
    return argv, {**environ, **variables}, confinement


def protected_tests(entry: ProcessEntry) -> tuple[Path, ...]:
    """Returns the tests of a confined job's judge that the process must not change.

    Restarts keep the first list, so that they can correct the tests that the job has added.
    """
    if entry.job.is_judge or not entry.config.judge:
        return ()
    from maxwell.runtimes.command.own_files.judge_tests import existing_tests

    if (tests := entry.admitted.tests) is None:
        tests = existing_tests(entry.config)
        entry.admitted = replace(entry.admitted, tests=tests)
    return tests


def _warn_of_missing_devices(entry: ProcessEntry) -> None:
    """CUDA creates missing device files with a setuid helper, which cannot work in a sandbox."""
    from maxwell.runtimes.command.confine.gpu_access import device_paths

    paths = device_paths(entry.cards.minors) if entry.cards.uuids else ()
    if missing := [str(path) for path in paths if not path.exists()]:
        entry.warnings.append(
            f"CUDA may fail in the sandbox, because the host lacks {', '.join(missing)}; "
            "run `nvidia-smi` and `nvidia-modprobe -u -c 0` on the host to create them"
        )


def listeners_of(entry: ProcessEntry) -> ListenerSpec:
    from maxwell.runtimes.command.job_listeners import ListenerSpec

    return ListenerSpec(entry.endpoints.exec_socket, entry.endpoints.port_source)


def _check_published(spec: JobRequest, network: NetworkPolicy | None, gateway_port: int) -> None:
    """Rejects publishing a port on which Maxwell itself listens in the sandbox."""
    proxy_ports = network.proxy_settings(gateway_port)[0] if network else []
    users = dict.fromkeys(proxy_ports, "its allowed hosts") | {gateway_port: "the model gateway"}
    for mapping in spec.publish:
        if user := users.get(mapping.port):
            raise ConfigError(
                f"publish: the sandbox uses port {mapping.port} to reach {user}",
                code="MX1060",
                hint="make the server listen on another port",
            )


def _network_policy(
    spec: ProcessConfig, environ: Mapping[str, str], link: str = "", pid: int = 0
) -> NetworkPolicy | None:
    if not spec.allow_hosts:
        return None
    from maxwell.runtimes.command.confine.network import NetworkPolicy

    advice = "the node needs `maxwell up --tenant-host {0}`"
    if spec.sandbox is None:
        advice = f"{advice}, and the job --allow-host" if spec.is_tenant else ""
    elif spec.sandbox.owner:
        advice += ", and the sandbox's job --allow-host if it is confined"
        advice += "; `maxwell run --sandboxes` needs only --allow-host {0}"
    return NetworkPolicy(spec.allow_hosts, environ, advice, (link, pid, spec.sandbox is not None))


def check_sandbox(spec: ProcessConfig, environ: Mapping[str, str]) -> None:
    """Validates a command's directories, allowed hosts and published ports before it is funded.

    Raises:
        ConfigError: MX1060.
    """
    _check_published(spec, _network_policy(spec, environ), 0)
    if spec.dirs:
        from maxwell.runtimes.command.confine.mounts import check_directories

        check_directories(spec.dirs, Path(os.path.realpath(spec.folder or ".")), environ)


def _check_secrets(specs: Sequence[ProcessConfig]) -> dict[str, tuple[str, ...]]:
    """Returns the files to hide from each job. Skips cluster jobs, whose sender has checked."""
    from maxwell.runtimes.ignored_secrets import secrets_to_hide

    check = cache(secrets_to_hide)  # The copies of a process share their directory.
    hidden: dict[str, tuple[str, ...]] = {}
    for spec in (spec for spec in specs if FENCE_VARIABLE not in dict(spec.env)):
        names = (*(entry.host for entry in spec.dirs), *spec.env_files, *spec.judge_only_files)
        settled = frozenset(Path(os.path.realpath(name)) for name in names)
        roots = _unrequested_directories(spec)
        hidden[spec.name] = tuple(str(path) for root in roots for path in check(root, settled))
    return hidden


def _unrequested_directories(spec: ProcessConfig) -> list[Path]:
    """Returns a command's working directory, and the packages that a judged command sees."""
    from maxwell.runtimes.command.confine.env_secret_masking import SKIPPED_DIRECTORIES
    from maxwell.runtimes.command.confine.mounts import unsafe_directory_reason

    roots = [] if spec.attempts_folder else [Path(os.path.realpath(spec.folder or "."))]
    if spec.judge_folder and spec.folder:
        from maxwell.runtimes.command.own_files.ownership import Ownership
        from maxwell.runtimes.command.own_files.views import shown_code

        packages = (
            one for one in shown_code(Ownership(spec)) if one.name not in SKIPPED_DIRECTORIES
        )
        roots += [one for one in packages if not any(map(one.is_relative_to, roots))]
    return [root for root in roots if not unsafe_directory_reason(root, os.environ)]


def _is_path_of(path: str, directory: str) -> bool:
    try:
        return os.path.isabs(path) and (path == directory or os.path.samefile(path, directory))
    except OSError:
        return False


class CommandDriver(Driver):
    """Base class for drivers that run Linux commands, with or without an auction."""

    name = "process"
    monitor_type: ClassVar[type[CommandMonitor]] = CommandMonitor

    def probe(self) -> None:
        """Checks the configured CPU accounting backend."""
        chosen_meter()

    def prepare(self, specs: Sequence[ProcessConfig], base: Path) -> dict[str, PreparedWorkload]:
        """Hashes each command's executable. A missing executable is reported at launch."""
        del base
        confined = [spec for spec in specs if spec.confine]
        for spec in confined:
            check_sandbox(spec, self._environment(spec))
        hidden = _check_secrets(confined) if confined else {}
        return {
            spec.name: replace(
                admitted_program(spec.command[0], self._environment(spec)),
                hidden=hidden.get(spec.name, ()),
            )
            for spec in specs
        }

    def start_warnings(self, spec: ProcessConfig) -> list[str]:
        return start_warnings(spec, self._environment(spec))

    def _environment(self, spec: ProcessConfig) -> Mapping[str, str]:
        return command_environment(spec)


class _Digest(msgspec.Struct, frozen=True):
    digest: str


def admitted_program(name: str, environ: Mapping[str, str]) -> PreparedWorkload:
    """Identifies an executable by its SHA-256. It has no module, and so no compilation fee."""
    path = Path(shutil.which(name, path=environ.get("PATH", os.defpath)) or name)
    try:
        status = path.stat()
        key = f"{path.resolve()} {status.st_size} {status.st_mtime_ns} {status.st_ino}"
        known = load_measurement("program", key, _Digest)
        if known is None:
            with path.open("rb") as file:
                known = _Digest(f"sha256:{file_digest(file, 'sha256').hexdigest()}")
            store_measurement("program", key, known)
        digest = known.digest
    except OSError:
        digest = f"sha256:{'0' * 64}"  # The file may be executable but not readable.
    return PreparedWorkload(path=path, digest=digest, artifact=path, info=NO_MODULE)
