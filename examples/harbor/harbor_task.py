"""Checks a Harbor task, and adapts a copy of it to sandboxes."""

import math
import shutil
import stat
from argparse import Namespace
from collections.abc import Iterator
from pathlib import Path

from base_image import base_of, with_workdir, workdir_of
from capacity import OVERHEAD_MIB, Size, machine_size
from harbor.models.task.config import EnvironmentConfig, TaskOS, VerifierConfig
from harbor.models.task.task import Task
from harbor.models.task.verifier_mode import (
    VerifierEnvironmentDefinition,
    resolve_verifier_environment_definition,
)

# Docker does not limit a task that names no size, but its sandbox would get only 512 MiB.
DEFAULT_MEMORY_MIB = 2048
DOCKERFILE = "environment/Dockerfile"


def check_task(directory: Path, options: Namespace) -> Size:
    """Returns the resources that a task needs, or raises an error that says why it cannot run."""
    task = Task(directory)
    agent = _check(task.config.environment, task.paths.environment_dir, options)
    verifiers = [_check(one.config, one.directory, options) for _, one in _separate_verifiers(task)]
    verifier_mib = max((size.memory_mib for size in verifiers), default=0)
    if task.has_steps:  # The agent's sandbox keeps running while a step is verified.
        memory_mib = agent.memory_mib + verifier_mib
    else:
        memory_mib = max(agent.memory_mib, verifier_mib)
    if memory_mib + OVERHEAD_MIB > machine_size("MemTotal").memory_mib:
        raise ValueError(f"its {memory_mib} MiB do not fit in memory; see --override-memory-mb")
    return Size(agent.cores, memory_mib)


def copy_task(directory: Path, copy: Path) -> None:
    """Copies a task, and makes the size and working directory of its sandboxes explicit."""
    _copy_files(directory, copy)
    task = Task(copy)
    for verifier, definition in _separate_verifiers(task):
        verifier.environment = definition.config
        _adapt(verifier.environment, definition.directory)
        if not definition.bundled_tests:  # An image of its own would have to contain the tests.
            verifier.environment.docker_image = None
    _adapt(task.config.environment, task.paths.environment_dir)
    _replace(task.paths.config_path, task.config.model_dump_toml())


def _separate_verifiers(
    task: Task,
) -> Iterator[tuple[VerifierConfig, VerifierEnvironmentDefinition]]:
    for step in task.config.steps or [None]:
        if definition := resolve_verifier_environment_definition(task.config, task.paths, step):
            yield (step or task.config).verifier, definition


def _size(config: EnvironmentConfig) -> Size:
    return Size(math.ceil(config.cpus or 1), config.memory_mb or DEFAULT_MEMORY_MIB)


def _check(config: EnvironmentConfig, directory: Path, options: Namespace) -> Size:
    if (directory / "docker-compose.yaml").exists():
        raise ValueError("it needs Docker Compose")
    if config.tpu or (config.gpus and options.override_gpus != 0):
        raise ValueError("it needs a GPU or TPU")
    if config.os != TaskOS.LINUX:
        raise ValueError("it needs Windows")
    if not config.docker_image:
        base_of(directory / "Dockerfile")
    cores, memory_mib = _size(config)
    return Size(options.override_cpus or cores, options.override_memory_mb or memory_mib)


def _adapt(config: EnvironmentConfig, directory: Path) -> None:
    config.cpus, config.memory_mb = _size(config)
    if config.docker_image:
        config.workdir = config.workdir or workdir_of(config.docker_image)
    else:
        # `config.workdir` would not apply to the build's COPY and RUN steps.
        dockerfile = directory / "Dockerfile"
        text = dockerfile.read_text(encoding="utf-8")
        _replace(dockerfile, with_workdir(text, workdir_of(base_of(dockerfile))))


def _copy_files(directory: Path, copy: Path) -> None:
    """Follows the top-level links and the Dockerfile's, so that no edit reaches the original."""
    copy.mkdir()
    for entry in directory.iterdir():
        if entry.is_dir():
            shutil.copytree(entry, copy / entry.name, symlinks=True)
        elif entry.is_file():
            shutil.copyfile(entry, copy / entry.name)
    if (directory / DOCKERFILE).is_file():
        _replace(copy / DOCKERFILE, (directory / DOCKERFILE).read_text(encoding="utf-8"))


def _replace(file: Path, text: str) -> None:
    """Replaces a file that may be a link, or read-only."""
    file.parent.chmod(file.parent.stat().st_mode | stat.S_IWUSR)
    file.unlink()
    file.write_text(text, encoding="utf-8")
