"""Names a placeholder without a value as the likely reason why a batch has solved nothing."""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING

from maxwell.config.escalation import ATTEMPT
from maxwell.config.variants import added_columns
from maxwell.observe.batch_scores import progress_of, scores_of
from maxwell.observe.call_table import escaped

if TYPE_CHECKING:
    from maxwell.api.models import Process


def unfilled_text(batch: Process) -> str:
    """Repeats the submission's warning, if tasks are unsolved and none is solved; otherwise empty.

    Only the client that submitted the batch gave that warning, so this derives it from the status.
    That lacks the job's `--env`, so this repeats only the warnings that do not depend on it.
    """
    progress = progress_of(batch)
    if progress.succeeded or not scores_of(progress).unsolved.count:
        return ""
    added = added_columns(progress.vary, progress.columns)
    columns = [column for column in progress.columns if column not in added]
    if not columns:
        return ""
    try:
        words = shlex.split(batch.quoted)
    except ValueError:  # A long command was cut inside its quotes.
        return ""
    from maxwell.batch.task_lists.placeholders import name_warnings

    provided = [ATTEMPT, *filter(None, [progress.escalate]), *added]
    text = "\0".join([*words, progress.task_folder])
    for warning in name_warnings(text, columns, provided, is_partial=True):
        if warning.startswith("{"):  # The others are about variables and the header.
            return f"no task is solved, probably because {escaped(warning)}"
    return ""
