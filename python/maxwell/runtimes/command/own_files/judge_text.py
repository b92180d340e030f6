"""Collects every text from which a confined judge can learn the name of a task's variable."""

from __future__ import annotations

import os
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING

from maxwell.config.tasks import VARIABLE_PREFIX
from maxwell.runtimes.command.column_variables import code_with_variables
from maxwell.runtimes.command.named_code import FILES_MAX
from maxwell.runtimes.command.own_files.ownership import Ownership

if TYPE_CHECKING:
    from collections.abc import Iterator

    from maxwell.config.schema import ProcessConfig


def judge_text(job: ProcessConfig) -> str | None:
    """Returns the judge's command, its files and its values, or None if it has too many files.

    What the job can write is left out, or an answer would get a key by naming it.
    """
    files = Ownership(job)
    data = list(islice((one for path in files.judge_data for one in _files(path)), FILES_MAX))
    if len(data) == FILES_MAX:
        return None
    code = [path for path in files.judge_code if not files.is_writable(path)]
    values = (value for _, value in job.env if VARIABLE_PREFIX in value)  # It may run a column.
    return "\0".join([job.judge, code_with_variables([*code, *data]), *values])


def _files(path: Path) -> Iterator[Path]:
    yield path
    for directory, _, names in os.walk(path):
        yield from (Path(directory, name) for name in names)
