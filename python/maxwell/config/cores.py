"""Checks a command's request for CPU cores and GPUs against the available capacity."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from maxwell.errors import ConfigError

if TYPE_CHECKING:
    from maxwell.config.schema import JobRequest


def check_cores(process: JobRequest, available: int, where: str) -> None:
    """Raises MX1006 if a process requests more than `available` CPU cores.

    `where` names the node or run in the error message.
    """
    if process.cores > available:
        raise _too_many(f"process {process.name!r}", process.cores, available, where)


def check_gpus(process: JobRequest, usable: int, where: str, causes: str = "") -> None:
    """Raises MX1006 if a process requests more than `usable` GPUs. `causes` explains the rest."""
    if process.gpus > usable:
        raise ConfigError(
            f"gpus: process {process.name!r} requests {gpus_text(process.gpus)}, but {where} "
            f"can assign {f'only {usable}' if usable else 'none'}{causes and f': {causes}'}",
            code="MX1006",
            hint=f"request at most {usable} with --gpus"
            if usable
            else "correct or unset CUDA_VISIBLE_DEVICES"
            if "CUDA_VISIBLE_DEVICES" in causes
            else "--gpus needs an NVIDIA card, its driver and Maxwell's `gpu` extra; in a cluster, "
            "--carry lets a job use another node's cards",
        )


def gpus_text(count: int) -> str:
    """Returns a number of cards with its noun."""
    return "1 GPU" if count == 1 else f"{count} GPUs"


def standalone_cores(cores: object) -> int | None:
    """Returns the number of cores for a standalone command, or None for all of them.

    Raises:
        ConfigError: MX1006 if the value is invalid or this machine has too few cores.
    """
    if cores is None or cores == "all":
        return None
    if type(cores) is not int or cores < 1:
        raise ConfigError(
            f"invalid number of cores: {cores!r}",
            code="MX1006",
            hint='use a positive integer or "all"',
        )
    available = len(os.sched_getaffinity(0))
    if cores > available:
        raise _too_many("the command", cores, available, "this machine")
    return cores


def _too_many(subject: str, requested: int, available: int, where: str) -> ConfigError:
    return ConfigError(
        f"{subject} requests {requested} cores, but {where} has only {available} available",
        code="MX1006",
        hint=f'request at most {available}, or "all" to use every available core',
    )
