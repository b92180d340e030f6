"""The versions of the agent and of the judge behind a batch's score."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

if TYPE_CHECKING:
    from collections.abc import Iterable

WITHHELD_DIGEST: Final = "withheld"
"""Replaces the digest of prompts in a copy without the judge."""


class CodeVersion(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The user's code that a command or a judge named at one time."""

    sha256: str = ""
    """That of a function, or else of the output of `sha256sum` for all files, sorted by name.
    Empty if it named no code."""
    files: dict[str, str] = {}
    """The SHA-256 of the first 20 files, by their paths from the directory that has them all."""
    file_count: int = 0
    input_count: int = 0
    """The number of prompts and other data files that were tracked."""
    prompts_sha256: str = ""
    """That of the sorted digests of its prompts and rubrics. Empty if none were tracked."""
    git_commit: str = ""
    """The commit that was checked out. The files may have differed from it."""
    scored_before: int = 0
    """The number of rows that had a verdict on an earlier agent's answer when it took over."""
    changed_env: tuple[str, ...] = ()
    """The variables, `.env` file or prompts in which it differs from the agent before it."""
    is_unplanned: bool = False
    """Whether it appeared while attempts were running, which may have used either version."""


def have_same_prompts(before: Iterable[CodeVersion], now: Iterable[CodeVersion]) -> bool | None:
    """Returns None if prompts are withheld, or tracked on only one side. A cluster tracks none."""
    old, new = ({version.prompts_sha256 for version in versions} for versions in (before, now))
    if WITHHELD_DIGEST in old | new:
        return None
    old, new = old - {""}, new - {""}
    return old == new if bool(old) == bool(new) else None


class BatchCode(msgspec.Struct, frozen=True, kw_only=True):
    """The versions, oldest first."""

    agents: tuple[CodeVersion, ...] = ()
    """Those whose answers the score may include."""
    judges: tuple[CodeVersion, ...] = ()
    """Each has replaced the verdicts of the one before."""
