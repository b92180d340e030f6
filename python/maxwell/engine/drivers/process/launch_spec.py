"""Builds a command's arguments, environment and sandbox, the same way in every mode."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, NamedTuple

from maxwell.config.schema import COMMAND_MEMORY_MAX_BYTES

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from maxwell.config import ProcessConfig
    from maxwell.engine.core.process import ProcessEntry
    from maxwell.engine.drivers.process.model_calls import CommandCalls
    from maxwell.executor.confine.policy import Confinement


class LaunchSpec(NamedTuple):
    """The program that a supervisor executes."""

    argv: Sequence[str]
    environ: Mapping[str, str]
    host_environ: Mapping[str, str]
    """The environment before the sandbox filters it."""
    memory_max: int | None


def command_environment(spec: ProcessConfig) -> dict[str, str]:
    """Returns a command's environment before the model gateway changes it."""
    return dict(spec.env) if spec.env_only else {**os.environ, **dict(spec.env)}


def prepare_launch(
    entry: ProcessEntry,
    calls: CommandCalls,
    environ: Mapping[str, str],
    *,
    cwd: str | None,
    confinement: Confinement | None,
) -> LaunchSpec:
    """Opens the command's model gateway if it needs one, and wraps it in its sandbox.

    Raises:
        MaxwellError: the command cannot be sandboxed, or its limit cannot be enforced.
    """
    argv, limit = entry.config.command, entry.config.memory_max_bytes
    environ = host_environ = calls.start(entry, environ)
    if confinement is not None:
        address = None if entry.calls is None else entry.calls.address
        argv, environ = confinement.wrap(argv, environ=environ, cwd=cwd, door=address)
    return LaunchSpec(
        argv, environ, host_environ, limit if limit < COMMAND_MEMORY_MAX_BYTES else None
    )
