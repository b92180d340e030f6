"""Chooses the directory that `--carry` copies, from the caller's directory and environment."""

from __future__ import annotations

import os
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING

from maxwell.config.job_rules import requests_vm
from maxwell.config.tasks import split_workdir
from maxwell.records.api.models import CarriedPaths

if TYPE_CHECKING:
    from collections.abc import Mapping

    from maxwell.records.task_results import TaskList


def carried_paths(process: Mapping[str, object], tasks: TaskList | None) -> CarriedPaths | None:
    """Returns the directory to copy, or None if a plain copy of the working directory serves.

    The caller's directory is copied instead of a working directory inside it if that one has
    placeholders, or if the judge may name a file above it. It keeps its spelling in `$PWD`.
    """
    root, below = split_workdir(process, tasks and tasks.columns)  # `below` has the placeholders.
    base, here, judge = Path(os.path.realpath(root)), Path.cwd(), str(process.get("judge", ""))
    shown = os.environ.get("PWD", "")
    shown = shown if os.path.isabs(shown) and os.path.realpath(shown) == str(here) else str(here)
    needs_here = below or any(name in judge for name in (shown, str(here), "../"))
    if base == here or (needs_here and base.is_relative_to(here) and here != here.parent):
        root = shown
    root, real = os.path.normpath(root), os.path.realpath(root)
    active, venv = os.environ.get("VIRTUAL_ENV"), ""
    if active and not requests_vm(process) and Path(active).resolve().is_relative_to(real):
        venv = os.path.relpath(Path(active).resolve(), real)
    values = chain.from_iterable(tasks.rows if tasks else ())
    texts = chain([str(process["command"]), str(process.get("env"))], values)
    # A batch that names the directory's absolute path needs that path to refer to the copy.
    is_named = "count" in process and any(root in text or real in text for text in texts)
    paths = CarriedPaths(root=root, workdir=os.path.relpath(base, real), venv=venv)
    return paths if below or judge or venv or is_named else None
