"""Names the likely cause when the trials of a race fail."""

from __future__ import annotations

import re
from collections import Counter
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from maxwell.race.result import TrialResult
    from maxwell.race.trial import Trial

_CONTENTION: Final = re.compile(
    r"in use|EADDRINUSE|out of memory|\bbusy\b|\block(ed)?\b|temporarily unavailable", re.IGNORECASE
)


def failure_summary(results: Sequence[TrialResult], trials: Mapping[str, Trial]) -> str | None:
    """Returns a message if most started trials failed, or any seems to have lacked a resource."""
    started = [result for result in results if result.state != "queued"]
    failed = [result for result in started if result.state == "failed"]
    errors = {result.name: trials[result.name].error_line or result.reason for result in failed}
    crowded = {r.name for r in failed if r.value is None and trials[r.name].started_beside_others}
    contended = {name for name in crowded if _CONTENTION.search(errors[name])}
    if 2 * len(failed) <= len(started):
        errors = {name: error for name, error in errors.items() if name in contended}
    if not errors:
        return None
    ((error, count),) = Counter(errors.values()).most_common(1)
    names = [name for name in errors if errors[name] == error]
    who = names[0] if count == 1 else f"{names[0]} and {count - 1:,} more"
    text = f"{len(failed):,} of {len(started):,} started trials failed"
    has_value = any(result.value is not None for result in started)
    if has_value:
        text += ", so the winner may not be the best"
    text += f"; {who}: {error}"
    named = set(names)
    is_bad_value = not _CONTENTION.search(error) and all(
        _quotes_a_value(error, result.parameters) for result in failed if result.name in named
    )
    if has_value and crowded.issuperset(names) and not is_bad_value:
        text += (
            "; other trials were paused or running, and a paused trial keeps its devices, ports "
            "and locks: if trials cannot share them, use --exclusive with --parallel 1, or --gpus"
        )
    return text


def _quotes_a_value(error: str, parameters: Mapping[str, str]) -> bool:
    """Requires quotation marks, because a value such as 1 appears in unrelated errors."""
    return any(
        re.search(f"['\"`‘]{re.escape(value)}['\"`’]", error) for value in parameters.values()
    )
