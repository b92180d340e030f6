"""Handles absolute, normalised paths as text.

The engine handles hundreds of paths to start one task, for which `pathlib` is ten times too slow.
"""

from __future__ import annotations

import errno
import os
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import lru_cache, wraps
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterator

_SYMLINKS_MAX: Final = 40
"""The kernel's limit on symlinks in one path lookup."""
_NO_LINK: Final = frozenset({errno.EINVAL, errno.ENOENT, errno.ENOTDIR, errno.ELOOP})
_answers: Final = ContextVar[dict[object, Any] | None]("answers", default=None)


@contextmanager
def single_pass() -> Generator[None]:
    """Makes each `once_per_pass` function keep its answers until the block ends.

    The block must not wait, or change what those functions read, such as symlinks.
    """
    with _answers.set({}):
        yield


def once_per_pass[T](read: Callable[[str], T]) -> Callable[[str], T]:
    """Decorates a function that examines a path. Outside a `single_pass`, it always runs."""

    @wraps(read)
    def answer(path: str) -> T:
        if (answers := _answers.get()) is None:
            return read(path)
        if (key := (read, path)) not in answers:
            answers[key] = read(path)
        return answers[key]

    return answer


@lru_cache(maxsize=1_024)
def as_path(text: str) -> Path:
    """Returns the same object for the same text, so that it is parsed and hashed only once."""
    return Path(text)


def is_within(path: str | Path, directory: str | Path) -> bool:
    """Returns whether a path is a directory or lies below it.

    >>> [is_within("/a/bc", one) for one in ("/", "/a", "/a/b", "/a/bc", "/a/bc/d")]
    [True, True, False, True, False]
    """
    return f"{path}/".startswith(f"{directory}".rstrip("/") + "/")


def parents_of(path: str) -> Iterator[str]:
    """Yields the directories above a path, nearest first.

    >>> [*parents_of("/a/b/c")], [*parents_of("/")]
    (['/a/b', '/a', '/'], [])
    """
    while path != "/":
        path = path.rpartition("/")[0] or "/"
        yield path


def real_path(path: str | Path) -> str:
    """Does the same as `os.path.realpath` in a third of the time."""
    text = os.fspath(path)
    if text.startswith("/") and "\0" not in text:
        with suppress(OSError):
            return resolve_links(text)[0]
    return os.path.realpath(text)


def resolve_links(path: str) -> tuple[str, dict[str, str]]:
    """Resolves a path; also returns each traversed symlink and its target.

    Raises:
        OSError: a directory on the way cannot be searched.
    """
    links: dict[str, str] = {}
    current = ""
    remaining = path.split("/")[::-1]
    followed = 0
    while remaining:
        part = remaining.pop()
        if part == "..":
            current = current.rpartition("/")[0]
        elif part not in {"", "."}:
            child = f"{current}/{part}"
            if followed < _SYMLINKS_MAX and (target := _link_target(child)):
                followed += 1
                links[child] = target
                remaining += target.split("/")[::-1]
                current = "" if target[0] == "/" else current
            else:
                current = child
    return current or "/", links


@once_per_pass
def _link_target(path: str) -> str:
    try:
        return os.readlink(path)
    except OSError as error:
        if error.errno not in _NO_LINK:
            raise
    except ValueError:  # No file can have this name.
        pass
    return ""
