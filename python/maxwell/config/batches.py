"""Derives the numbered jobs of a batch from its template."""

from __future__ import annotations

from itertools import count
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.config.job_names import split_grant_suffix
from maxwell.config.node import PROCESS_NAME_LENGTH_MAX

if TYPE_CHECKING:
    from collections.abc import Iterator

    from maxwell.config.schema import JobRequest, ProcessConfig

INDEX_VARIABLE: Final = "MAXWELL_INDEX"
COUNT_MAX: Final = 1_024
"""Maximum number of copies of a process outside a batch, and a batch's default `parallel`."""
BATCH_COUNT_MAX: Final = 1_000_000
"""Maximum size of a daemon's batch. Name generation may have to skip this many reserved names."""
PARALLEL_MAX: Final = 100_000
_LONG_INDEX_MIN: Final = 1_000_000


def batch_names(stem: str) -> Iterator[str]:
    """Yields candidate batch names: `stem-batch1`, `stem-batch2` and so on.

    A long `stem` is truncated so that the name still fits the length limit when a job index is
    appended.
    """
    base, grant_suffix = split_grant_suffix(stem)
    for number in count(1):
        suffix = f"-batch{number}"
        length = PROCESS_NAME_LENGTH_MAX - len(f"{suffix}-{BATCH_COUNT_MAX}")
        yield f"{base[:length]}{suffix}{grant_suffix}"


def member_name(batch: str, index: int) -> str:
    """Returns the name of job `index` in a batch, keeping any `@GRANT` suffix at the end."""
    base, grant_suffix = split_grant_suffix(batch)
    return f"{base}-{index}{grant_suffix}"


def split_member_name(name: str) -> tuple[str, int]:
    """Reverses `member_name`, or returns `("", 0)` if `name` cannot belong to a batch.

    >>> split_member_name("a-b-12"), split_member_name("a-012")
    (('a-b', 12), ('', 0))
    """
    base, grant_suffix = split_grant_suffix(name)
    batch, _, digits = base.rpartition("-")
    is_index = digits.isascii() and digits.isdigit() and not digits.startswith("0")
    if batch and is_index and len(digits) <= len(str(BATCH_COUNT_MAX)):
        return batch + grant_suffix, int(digits)
    return "", 0


def task_key(batch: str, index: int) -> str:
    """Returns the key of a task in a node's tables. The keys of a batch sort by index.

    >>> task_key("a", 12), task_key("a", 1_000_000)
    ('a/000012', 'a/~1000000')
    """
    return f"{batch}/{index:06}" if index < _LONG_INDEX_MIN else f"{batch}/~{index}"


def task_index(key: str) -> int:
    """Returns the index in a `task_key`."""
    return int(key.partition("/")[2].removeprefix("~"))


def is_member_name(name: str, template: JobRequest) -> bool:
    """Returns whether one of a batch's jobs has this name."""
    batch, index = split_member_name(name)
    return batch == template.name and index <= template.count


def member_config(template: ProcessConfig, index: int) -> ProcessConfig:
    """Returns the configuration of copy number `index` of a process that sets `count`."""
    env = (pair for pair in template.env if pair[0] != INDEX_VARIABLE)
    return replace(
        template,
        name=member_name(template.name, index),
        env=(*env, (INDEX_VARIABLE, str(index))),
        count=1,
        index=index,
        batch=template.name if template.parallel else "",
    )
