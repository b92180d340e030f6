"""Gives each attempt of a confined, judged batch without a `--workdir` an empty directory."""

from __future__ import annotations

import os
import re
import secrets
from typing import TYPE_CHECKING

from msgspec.structs import replace

from maxwell.config.job_rules import is_enabled, requests_vm
from maxwell.config.tasks import make_directory
from maxwell.errors import ConfigError
from maxwell.records.directory_use import ATTEMPTS_DIR
from maxwell.records.function_command import function_of
from maxwell.records.run_marks import hide_from_git

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.records.api.models import Submission


def with_default_directories(body: Submission) -> Submission:
    """Sets `project_folder` and `attempts_folder` in a new batch, whose later runs keep them."""
    process = dict(body.process or {})
    judge = process.get("judge")
    if not isinstance(judge, str) or "parallel" not in process:
        return body
    if body.is_retry or body.carry or requests_vm(process):
        return body
    home = "" if function_of(judge) else str(process.get("judge_folder", ""))
    project = os.path.normpath(os.path.join(body.folder, home))
    process.setdefault("project_folder", project)
    if "folder" not in process and is_enabled(process, "confine"):
        name = re.sub(r"[^\w-]", "_", str(process.get("name", "batch")))[:40]
        folder = os.path.join(project, ATTEMPTS_DIR, f"{name}-{secrets.token_hex(4)}")
        process = {"folder": project, "attempts_folder": folder} | process
    return replace(body, process=process)


def attempt_directory(attempts: Path, index: int, attempt: int) -> Path:
    """Returns the directory of an attempt of the task at `index`."""
    return attempts / f"{index}-{attempt}"


def make_attempt_directory(attempts: Path, index: int, attempt: int) -> Path:
    """Creates an attempt's directory, out of git's sight, or raises `ConfigError` (MX1015)."""
    path = make_directory(attempts, attempt_directory(attempts, index, attempt).name)
    try:
        hide_from_git(attempts)
    except OSError as error:
        raise ConfigError(f"cannot write to {attempts}: {error.strerror}", code="MX1015") from error
    return path
