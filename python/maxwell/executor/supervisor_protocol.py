"""The pipe protocol between Maxwell and a supervisor: length-prefixed tuples.

`marshal` costs no import time and is safe here, because both ends run the same interpreter and the
pipes are private.
"""

from __future__ import annotations

import marshal
import os
from typing import Final

from maxwell.util.framing import FrameSplitter, frame

Message = tuple[object, ...]

CONFINED: Final = "maxwell:confined"
"""A marker in `argv[0]` that runs the command through the sandbox's signal proxy."""
_READ_BYTES: Final = 1 << 16


def send(descriptor: int, *message: object) -> None:
    """Writes one message.

    Raises:
        OSError: the reader has closed the pipe.
    """
    send_all(descriptor, message)


def send_all(descriptor: int, *messages: Message) -> None:
    """Writes several messages at once, so that the reader wakes up only once.

    Raises:
        OSError: the reader has closed the pipe.
    """
    frames = [frame(marshal.dumps(message)) for message in messages]  # type: ignore[arg-type]
    rest = memoryview(b"".join(frames))
    while rest:
        rest = rest[os.write(descriptor, rest) :]


class MessageReader:
    """Reads messages from a pipe.

    Attributes:
        closed: whether the writer has closed the pipe.
    """

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._frames = FrameSplitter()
        self.closed = False

    def fileno(self) -> int:
        """Returns the pipe's descriptor, for `select`."""
        return self._descriptor

    def read(self) -> list[Message]:
        """Blocks until data arrives and returns all complete messages."""
        data = os.read(self._descriptor, _READ_BYTES)
        self.closed = not data
        return [*map(marshal.loads, self._frames.feed(data))]

    def read_one(self) -> Message | None:
        """Reads one message, or None at EOF. Use only when no second message can be pending."""
        while not self.closed:
            for message in self.read():
                return message
        return None
