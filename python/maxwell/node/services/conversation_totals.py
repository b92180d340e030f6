"""Recovers what a job's named conversations have spent from its call logs."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from maxwell.gateway.shared.conversation_state import ConversationState, SavedConversations
from maxwell.records.api.call_log import CallLogDecoder
from maxwell.records.call_list import ModelCall

if TYPE_CHECKING:
    from collections.abc import Iterator

    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.records.log_files import LogWriter


def restore_totals(entry: ProcessEntry, logs: LogWriter) -> None:
    """Continues a new process's conversation limits. An unfinished call counts in full."""
    if entry.config.conversation_spend_max_microusd is None:
        return
    saved = SavedConversations()
    entry.job = replace(entry.job, conversations=saved)
    for call in _calls(entry, logs):
        # A sandbox's conversations have their own limits.
        if isinstance(call, ModelCall) and not call.sandbox and (name := call.conversation_name):
            state = saved.states.get(name) or ConversationState(call.conversation, name)
            state.requests += 1
            state.spent_microusd += call.cost_microusd
            saved.save(state)


def _calls(entry: ProcessEntry, logs: LogWriter) -> Iterator[object]:
    for pid in (*entry.job.attempts.pids, entry.number):
        decoder = CallLogDecoder()
        for frames in logs.read(pid):
            yield from decoder.feed(frames)
        yield from decoder.finish()
