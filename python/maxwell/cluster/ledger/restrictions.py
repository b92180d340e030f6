"""Finds the batches in a ledger that a node of an earlier release would misread.

A node of 0.4.0 could run a finished attempt again, go past a pilot, show a job a hidden column,
forget its variants or take a soft limit for a hard one. So a ledger with such a batch is
*restricted* to the nodes that support `JUDGING_SCHEMA`.

A node of 0.5.0 cannot read the jobs of a batch with `preload`, `grade` or `transcripts`, whose
ledger needs `PRELOAD_SCHEMA`. So does a batch with `repeat`, `shuffle` or `solved_min`, which it
would misread. A node of 0.6.0 would drop `judge_timeout` and `grade_max`, whose ledger needs
`SCORES_SCHEMA`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.batch.core.cursor import BatchCursor
from maxwell.batch.core.template import BatchTemplate
from maxwell.config.variants import REPETITION
from maxwell.node.storage.task_store import BatchRecord
from maxwell.records.stored_paths import decode_path

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.node.rpc.ledger_messages import Rows

_decode_template: Final = msgspec.json.Decoder(BatchTemplate, dec_hook=decode_path).decode
_decode_cursor: Final = msgspec.json.Decoder(BatchCursor).decode
_decode_record: Final = msgspec.json.Decoder(BatchRecord, dec_hook=decode_path).decode


def restricted_keys(before: tuple[str, ...], changes: Rows) -> tuple[str, ...]:
    """Returns the keys of the rows that restrict a ledger, given those before some changes."""
    return _matching_keys(before, changes, _restricts)


def schema9_keys(before: tuple[str, ...], changes: Rows) -> tuple[str, ...]:
    """Returns the keys of the portable batches that need `PRELOAD_SCHEMA`, likewise."""
    return _matching_keys(before, changes, _needs_schema9)


def schema10_keys(before: tuple[str, ...], changes: Rows) -> tuple[str, ...]:
    """Returns the keys of the portable batches that need `SCORES_SCHEMA`, likewise."""
    return _matching_keys(before, changes, _needs_schema10)


def _matching_keys(
    before: tuple[str, ...], changes: Rows, matches: Callable[[str, bytes], bool]
) -> tuple[str, ...]:
    unchanged = (key for key in before if key not in changes)
    changed = (key for key, value in changes.items() if value and matches(key, value))
    return (*unchanged, *changed)


def _needs_schema9(key: str, value: bytes) -> bool:
    if key.startswith("batches/"):
        template = _decode_template(value)
        config = template.config
        has_new_option = bool(config.preload or config.grade or config.has_transcripts)
        is_repeated = template.tasks is not None and REPETITION in template.tasks.vary
        return template.is_portable and (has_new_option or is_repeated)
    if key.startswith("cursors/"):
        cursor = _decode_cursor(value)
        return cursor.is_portable and _has_order_or_threshold(cursor)
    if key.startswith("records/"):
        cursor = _cursor_with_work_left(_decode_record(value))
        return cursor is not None and _has_order_or_threshold(cursor)
    return False


def _needs_schema10(key: str, value: bytes) -> bool:
    if not key.startswith("batches/"):
        return False
    template = _decode_template(value)
    config = template.config
    return template.is_portable and bool(config.judge_timeout_ns or config.grade_max)


def _has_order_or_threshold(cursor: BatchCursor) -> bool:
    return bool(cursor.shuffle or cursor.solved_min)


def _restricts(key: str, value: bytes) -> bool:
    if key.startswith("batches/"):
        template = _decode_template(value)
        config = template.config
        has_new_option = bool(config.judge_only or config.has_soft_limit or config.discounts)
        has_variants = bool(template.tasks and template.tasks.vary)
        return template.is_portable and (has_new_option or has_variants)
    if key.startswith("cursors/"):
        cursor = _decode_cursor(value)
        return cursor.is_portable and _is_misread(cursor)
    if key.startswith("records/"):
        cursor = _cursor_with_work_left(_decode_record(value))
        return cursor is not None and _is_misread(cursor)
    return False


def _is_misread(cursor: BatchCursor) -> bool:
    if cursor.has_follow_ups or cursor.index_max or cursor.paused_by is not None:
        return True
    return cursor.requeued > 0 and not cursor.steps


def _cursor_with_work_left(record: BatchRecord) -> BatchCursor | None:
    """Returns the cursor of a batch that has finished with unscored tasks, or else None."""
    cursor = record.cursor
    if cursor is None or cursor.scores is None:
        return None
    is_scored = cursor.succeeded + cursor.scores.unsolved.count == record.count
    return None if is_scored else cursor
