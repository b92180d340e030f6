"""Finds the turns in a transcript, so that each message of a conversation is shown once.

Each request repeats its conversation so far. The turns' hashes, or *prints*, show which are new.
After the request [A] with the reply B, the request [A, B, C] adds only C: A is shared with the last
request, and B has the words of the last reply. If A has changed, a note reports the edit.
"""

from __future__ import annotations

from collections import Counter, deque
from functools import lru_cache
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.records.call_list import CallGap
from maxwell.records.transcript import Turn
from maxwell.views.message_formats import message_turns, reply_turns, request_parts

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from maxwell.records.transcript import Exchange

_CONVERSATIONS_MAX: Final = 1_024
_READERS_MAX: Final = 32
_EDITED: Final = "the program has changed or removed earlier messages"


def turns(items: Iterable[Exchange | CallGap]) -> Iterator[Turn]:
    """Yields what each request adds to its conversation, its reply, and notes about failures.

    Conversations are numbered from 1 in each attempt, and the judge's have their own numbers.
    """
    conversations, attempt = _Conversations(), None
    for item in items:
        if isinstance(item, CallGap):
            yield Turn("note", item.reason)
            continue
        if attempt != (item.job, item.pid, item.is_judge):
            conversations, attempt = _Conversations(), (item.job, item.pid, item.is_judge)
        number, added = conversations.add(item)
        for turn in added:
            yield replace(
                turn,
                conversation=number,
                model=item.model,
                is_judge=item.is_judge,
                job=item.job or "",
            )


class _RequestReader:
    """Finds the turns of successive requests, and skips the messages that it has just read."""

    def __init__(self) -> None:
        self._messages: list[object] = []
        self._turn_counts = [0]
        """Item n is the number of turns in the first n of `_messages`."""
        self._turns: list[Turn] = []
        self._prints: list[int] = []

    def read(self, request: object) -> tuple[list[Turn], list[int]]:
        """Returns the turns, and their fingerprints."""
        leading, messages = request_parts(request)
        count = _shared_length(self._messages, messages)
        del self._turn_counts[count + 1 :]
        del self._turns[self._turn_counts[-1] :], self._prints[self._turn_counts[-1] :]
        for message in messages[count:]:
            added = message_turns(message, "user")
            self._turns += added
            self._prints += map(_fingerprint, added)
            self._turn_counts.append(len(self._turns))
        self._messages = messages
        return leading + self._turns, list(map(_fingerprint, leading)) + self._prints


class _Conversation:
    """The fingerprints of a conversation's messages."""

    def __init__(self, number: int) -> None:
        self.number: Final = number
        self.request: list[int] = []
        """Those of its latest request."""
        self.reply_words: set[str] = set()
        """The words and tool names of the reply to it, which the next request repeats."""


class _Conversations:
    """The recent conversations of one attempt."""

    def __init__(self) -> None:
        self._recent: deque[_Conversation] = deque(maxlen=_CONVERSATIONS_MAX)
        self._by_gateway: dict[tuple[str, int], _Conversation] = {}
        self._count = 0
        self._reader_of = lru_cache(_READERS_MAX)(_new_reader)

    def add(self, exchange: Exchange) -> tuple[int, list[Turn]]:
        """Returns the number of an exchange's conversation, and its new turns."""
        reader = self._reader_of(exchange.sandbox, exchange.conversation)
        (asked, prints), answered = reader.read(exchange.request), reply_turns(exchange.reply)
        conversation = self._find(exchange, prints)
        shared = _shared_length(conversation.request, prints)
        if shared == len(conversation.request):
            added = asked[shared:]
        else:
            added = _unseen(asked, prints, conversation.request)
            if all(turn.role != "system" for turn in asked[shared : shared + 1]):
                added.insert(0, Turn("note", _EDITED))
        added = _without_reply(added, conversation.reply_words)
        if prints != conversation.request or answered:  # A failed repeat keeps the last reply.
            conversation.reply_words = {word for turn in answered for word in _words(turn)}
        conversation.request = prints
        return conversation.number, [*added, *answered, *_notes(exchange)]

    def _find(self, exchange: Exchange, prints: list[int]) -> _Conversation:
        """Returns the conversation that the gateway has found, or else one that is continued."""
        key = exchange.sandbox, exchange.conversation
        found = self._by_gateway.get(key) if exchange.conversation else None
        if not exchange.conversation:
            found = next(
                (one for one in reversed(self._recent) if _continues(one.request, prints)), None
            )
        if found is None:
            self._count += 1
            self._recent.append(found := _Conversation(self._count))
        if exchange.conversation:
            self._by_gateway[key] = self._by_gateway.pop(key, found)
            if len(self._by_gateway) > _CONVERSATIONS_MAX:
                del self._by_gateway[next(iter(self._by_gateway))]
        return found


def _continues(earlier: list[int], prints: list[int]) -> bool:
    return bool(earlier) and prints[: len(earlier)] == earlier


def _new_reader(_sandbox: str, _conversation: int) -> _RequestReader:
    return _RequestReader()


def _fingerprint(turn: Turn) -> int:
    return hash((turn.role, turn.text, turn.tool_calls))


def _shared_length(earlier: Sequence[object], later: Sequence[object]) -> int:
    """Returns the length of the common beginning. Usually, at most the last few items differ."""
    if later[: len(earlier)] == earlier:
        return len(earlier)
    length, step = min(len(earlier), len(later)), 1
    while earlier[:length] != later[:length]:
        length, step = max(0, length - step), 2 * step
    pairs = enumerate(zip(earlier[length:], later[length:], strict=False), length)
    return next((index for index, (a, b) in pairs if a != b), min(len(earlier), len(later)))


def _unseen(asked: list[Turn], prints: list[int], earlier: list[int]) -> list[Turn]:
    """Returns the messages that an earlier request did not have, or not as often."""
    counts, unseen = Counter(earlier), list[Turn]()
    for turn, fingerprint in zip(asked, prints, strict=True):
        counts[fingerprint] -= 1
        if counts[fingerprint] < 0:
            unseen.append(turn)
    return unseen


def _words(turn: Turn) -> set[str]:
    return {*turn.text.split(), *(call.name for call in turn.tool_calls)}


def _without_reply(added: list[Turn], reply_words: set[str]) -> list[Turn]:
    """Leaves out the last reply, which a program may reformat, split or trim to send it back."""
    if not reply_words:
        return added
    return [turn for turn in added if turn.role != "assistant" or _words(turn) - reply_words]


def _notes(exchange: Exchange) -> Iterator[Turn]:
    error = exchange.error
    if exchange.refused:
        yield Turn("note", f"Maxwell refused the call: {error}")
    elif error:
        yield Turn("note", error)
    elif exchange.status >= 300:
        yield Turn("note", f"the call failed with HTTP status {exchange.status}")
    if exchange.is_withheld:
        yield Turn("note", "the program did not get this reply, because Maxwell tried again")
    elif exchange.is_cut_off:
        yield Turn("note", "the call was cut off before the end of its reply")
