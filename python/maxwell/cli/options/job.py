"""Options that `run` and `submit` share: the target, its limits and its environment."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING, Final, TypeVar

import click

from maxwell.cli.options.env_vars import parse_variables
from maxwell.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

_Function = TypeVar("_Function", bound="Callable[..., object]")


def _parse_cores(
    _context: click.Context, _option: click.Parameter, text: str | None
) -> int | str | None:
    if text is None or text == "all":
        return text
    if not text.isdecimal() or int(text) < 1:
        raise click.BadParameter(f"expected a positive number or 'all', got {text!r}")
    return int(text)


def _parse_image(_context: click.Context, _option: click.Parameter, text: str | None) -> str | None:
    if text == "":  # An unset shell variable must not run the command on the host.
        raise click.BadParameter("expected an image name or digest")
    return text


_JOB_OPTIONS: Final = (
    click.argument("target", metavar="FLEET.toml|MODULE.wasm|SCRIPT.py|-- COMMAND"),
    click.argument("args", nargs=-1, metavar="[-- ARGS]..."),
    click.option(
        "--name",
        metavar="NAME",
        help="Name of the process.  [default: derived from the program name]",
    ),
    click.option(
        "--spend-max",
        metavar="COST",
        help="Lifetime limit on the cost of a command's model calls, such as 0.50USD.",
    ),
    click.option(
        "--energy-max",
        metavar="ENERGY",
        help="Lifetime limit on everything the job pays for, model calls included, such as 100kJ.",
    ),
)
_COMMAND_OPTIONS: Final = (
    click.option("--memory-max", metavar="SIZE", help="Memory limit, such as 64MiB."),
    click.option(
        "--confine",
        is_flag=True,
        help="Run a command in a sandbox that exposes only the working and system directories, "
        "and blocks network access except model calls. SCRIPT.py is always sandboxed.",
    ),
    click.option(
        "--env",
        multiple=True,
        metavar="NAME=VALUE",
        help="Set an environment variable. NAME alone passes its current value to a module or a "
        "sandboxed command.",
    ),
    click.option(
        "--env-file",
        "env_files",
        multiple=True,
        metavar="FILE",
        help="Read variables from a file such as .env; --env overrides them.",
    ),
    click.option(
        "--dir",
        "dirs",
        multiple=True,
        metavar="HOST[:GUEST][:ro]",
        help="Mount a host directory for a module or a confined command; :ro makes it read-only. "
        "For a command, GUEST defaults to the host path.",
    ),
    click.option(
        "--allow-host",
        "allow_hosts",
        multiple=True,
        metavar="NAME[:PORT]",
        help="Allow a confined command to connect to this host through an HTTP proxy. The "
        "default ports are 80 and 443.",
    ),
    click.option(
        "--model-server",
        "model_servers",
        multiple=True,
        metavar="ADDRESS",
        help="Charge a command for the CPU time that this local model server, such as "
        "localhost:8080, uses during its calls. The server's models then need no tariff.",
    ),
    click.option(
        "--cores",
        callback=_parse_cores,
        metavar="N|all",
        help="Number of CPU cores that a command may use.  [default: all for `run`, otherwise 1]",
    ),
)
_VM_OPTIONS: Final = (
    click.option(
        "--vm",
        is_flag=True,
        help="Run a command or script in a microVM with its own kernel, and the restrictions of "
        "--confine. The program must exist in the image. The default limits are 1 core and 512MiB.",
    ),
    click.option(
        "--image",
        metavar="IMAGE",
        callback=_parse_image,
        help="Name or digest of the VM's image, from `maxwell image ls`. Implies --vm.  [default: "
        "Debian with Python, built on first use]",
    ),
    click.option(
        "--emulate",
        is_flag=True,
        help="Use emulation even if KVM works, which is slow and isolates less. Implies --vm.",
    ),
)


def vm_flag(options: Mapping[str, object]) -> str:
    """Returns the first option that selects a VM, such as `--image`, or an empty string."""
    return next((f"--{name}" for name in ("vm", "image", "emulate") if options[name]), "")


def job_options(function: _Function) -> _Function:
    """Adds the arguments and options that have the same meaning in `run` and `submit`."""
    return _add_options(function, _JOB_OPTIONS + _COMMAND_OPTIONS + _VM_OPTIONS)


def command_options(function: _Function) -> _Function:
    """Adds the options for a job's resources and environment, which `race` also accepts."""
    return _add_options(function, _COMMAND_OPTIONS)


def _add_options(
    function: _Function, options: Sequence[Callable[[_Function], _Function]]
) -> _Function:
    for option in reversed(options):
        function = option(function)
    return function


def read_variables(texts: Sequence[str], files: Sequence[str]) -> dict[str, str]:
    """Returns the variables of `--env-file` and `--env`; later ones win.

    `--env NAME` without a value copies the variable from this process's environment.

    Raises:
        ConfigError: MX1004 when there is no such variable; any error of `read_env_file`.
    """
    variables: dict[str, str] = {}
    for file in files:
        from maxwell.config.env_file import read_env_file

        variables |= read_env_file(Path(file))
    for name in (text for text in texts if "=" not in text):
        if name not in os.environ:
            raise ConfigError(
                f"--env: environment variable {name!r} is not set",
                code="MX1004",
                hint="set a value with --env NAME=VALUE",
            )
        variables[name] = os.environ[name]
    return variables | parse_variables(text for text in texts if "=" in text)


def files_to_mask(files: Sequence[str]) -> tuple[str, ...]:
    """Returns the real paths of the `--env-file` arguments that are regular files."""
    return tuple(path for path in map(os.path.realpath, files) if os.path.isfile(path))
