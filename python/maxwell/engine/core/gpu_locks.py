"""Locks that keep the runs, nodes and users of one machine off each other's cards.

A lock is an abstract Unix socket named after the card. It needs no directory or permissions, no
cleaner can delete it, and Linux releases it when the last process that has it open exits.

A *turn* is a second, listening socket, bound by the engine that is next in line for the card. Its
rivals connect to it at each attempt. That tells them to wait, and tells the holder that it has
rivals. A stopped holder accepts nothing, so its backlog fills up and the rivals go ahead.
"""

from __future__ import annotations

import errno
import hashlib
import socket
from contextlib import suppress
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Sequence

UNANSWERED_MAX: Final = 50
"""A turn is ignored once this many attempts, ten a second, have not been noticed by its holder."""
YIELD_NS: Final = 500_000_000
"""How long an engine that has had its turn leaves the next one to the others that wait."""
_TURN_TYPE: Final = socket.SOCK_STREAM | socket.SOCK_NONBLOCK


def _address(kind: str, uuid: str) -> str:
    return f"\0maxwell-gpu-{kind}-{hashlib.sha256(uuid.encode()).hexdigest()[:32]}"


def _bind(address: str, socket_type: int) -> socket.socket | None:
    bound = socket.socket(socket.AF_UNIX, socket_type)
    try:
        bound.bind(address)
    except OSError as error:
        bound.close()
        if error.errno != errno.EADDRINUSE:
            raise
        return None
    return bound


def is_locked(uuid: str) -> bool:
    """Returns whether any job holds a card. If descriptors have run out, assumes that one does."""
    with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as probe:
        return probe.connect_ex(_address("lock", uuid)) != errno.ECONNREFUSED
    return True


class CardLocks:
    """The locks of one engine.

    A job locks all of its cards or none, so engines cannot deadlock. While it waits, it holds the
    next turn on the cards, so that other engines' smaller jobs cannot starve it.
    """

    def __init__(self) -> None:
        self._locks: dict[str, socket.socket] = {}
        self._turns: dict[str, socket.socket] = {}
        self._has_rivals = False
        self._yields_until_ns = 0

    def __contains__(self, uuid: str) -> bool:
        return uuid in self._locks

    def descriptors(self, uuids: Sequence[str]) -> tuple[int, ...]:
        """Returns the descriptors that keep these cards locked."""
        return tuple(self._locks[uuid].fileno() for uuid in uuids)

    def acquire(
        self, uuids: Sequence[str], ready: Sequence[str], count: int, now_ns: int
    ) -> tuple[str, ...]:
        """Locks `count` of the `ready` cards, or else takes turns on `uuids`, all that would do."""
        taken: list[str] = []
        with suppress(OSError):  # Descriptors have run out, so the job has to wait anyway.
            self._notice_rivals()
            uuids = [uuid for uuid in uuids if uuid in self._turns or not _is_promised(uuid)]
            free = [uuid for uuid in ready if uuid in uuids]
            for uuid in free[:count] if len(free) >= count else ():
                if lock := _bind(_address("lock", uuid), socket.SOCK_DGRAM):
                    self._locks[uuid] = lock
                    taken.append(uuid)
            if len(taken) == count:
                self.end_turn(now_ns)
                return tuple(taken)
            if len(uuids) < count:
                self.end_turn(now_ns)  # Two engines must not each hold part of what both need.
            elif now_ns >= self._yields_until_ns:
                self._take_turns(uuids)
        self.release(taken)
        return ()

    def release(self, uuids: Sequence[str]) -> None:
        """Closes this engine's copy of the cards' locks."""
        for uuid in uuids:
            self._locks.pop(uuid).close()

    def end_turn(self, now_ns: int) -> None:
        """Stops waiting in line."""
        if self._has_rivals:
            self._has_rivals, self._yields_until_ns = False, now_ns + YIELD_NS
        while self._turns:
            self._turns.popitem()[1].close()

    def close(self) -> None:
        """Releases everything."""
        self.end_turn(0)
        self.release(list(self._locks))

    def _take_turns(self, uuids: Sequence[str]) -> None:
        for uuid in uuids:
            if uuid not in self._turns and (turn := _bind(_address("turn", uuid), _TURN_TYPE)):
                self._turns[uuid] = turn
                turn.listen(UNANSWERED_MAX)

    def _notice_rivals(self) -> None:
        for turn in self._turns.values():
            with suppress(BlockingIOError):
                for _ in range(UNANSWERED_MAX + 1):
                    turn.accept()[0].close()
                    self._has_rivals = True


def _is_promised(uuid: str) -> bool:
    """Returns whether another engine has the next turn, unless it is stopped, as by Ctrl-Z."""
    with socket.socket(socket.AF_UNIX, _TURN_TYPE) as probe:
        return probe.connect_ex(_address("turn", uuid)) == 0
