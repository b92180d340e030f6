"""Describes the versions of a batch's agent and judge."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.units import format_count
from maxwell.util.printable_text import escaped

if TYPE_CHECKING:
    from collections.abc import Iterator

    from maxwell.records.code_versions import BatchCode, CodeVersion

_DIGITS: Final = 12
_NAMES_MAX: Final = 3


def code_rows(code: BatchCode | None) -> Iterator[tuple[str, str]]:
    """Yields a labelled line for each version that has a digest or a commit."""
    if code is None:
        return
    for version in code.agents:
        if text := _version_text(version):
            yield "agent code", ", ".join(filter(None, [text, _arrival(version)]))
    for number, version in enumerate(code.judges, 1):
        if version.sha256 or version.prompts_sha256:
            prefix = "replaced: " if number < len(code.judges) else ""
            yield "judge code", prefix + _version_text(version)


def version_lines(code: BatchCode | None) -> list[str]:
    """Returns the lines of a summary, which mentions the code only if it has changed."""
    if code is None:
        return []
    lines: list[str] = []
    if len(code.agents) > 1:
        versions = (" ".join(filter(None, [_digest(one), _arrival(one)])) for one in code.agents)
        lines.append(f"the agent has {len(code.agents):,} versions: {'; '.join(versions)}")
    if len(code.judges) > 1 and (last := code.judges[-1]).files not in ({}, code.judges[-2].files):
        lines.append(f"judged again with {_version_text(last)}")
    return lines


def _digest(version: CodeVersion) -> str:
    """Shortens a lone file's own SHA-256, or else the one that combines those of all files."""
    sha256 = next(iter(version.files.values()), "") if version.file_count == 1 else version.sha256
    return escaped(sha256[:_DIGITS]) or "one without files"


def _arrival(version: CodeVersion) -> str:
    verdicts = format_count(version.scored_before, "verdict")
    if version.is_unplanned:
        return f"from an edit after {verdicts}, which running attempts may have seen"
    names = escaped(", ".join(version.changed_env))
    parts = [f"with another {names}"] if names else []
    if version.scored_before:
        parts.append(f"after {verdicts}")
    return " ".join(parts)


def _version_text(version: CodeVersion) -> str:
    parts: list[str] = []
    if version.sha256:
        names = ", ".join(list(version.files)[:_NAMES_MAX]) or "a function"
        if (more := version.file_count - _NAMES_MAX) > 0:
            names += f" and {more:,} more"
        label = "combined sha256" if version.file_count > 1 else "sha256"
        parts.append(f"{names} ({label} {_digest(version)})")
    if version.prompts_sha256:
        parts.append(f"prompts (combined sha256 {version.prompts_sha256[:_DIGITS]})")
    commit = version.git_commit and f"git commit {version.git_commit[:_DIGITS]}"
    return escaped(" at ".join(filter(None, [" with ".join(parts), commit])))
