"""The secrets, paths and columns that a batch must not publish. Secrets are stored as digests.

A search for one hashes each *window* of four bytes, and digests only where that hits its *anchor*.
"""

from __future__ import annotations

import hmac
from typing import Annotated, Final

import msgspec

PRIVATE_TERMS_FILE: Final = "private.json"
"""In the state directory of a run's node."""
IGNORED_BYTES: Final = b" \t\n\r+"
"""Programs wrap lines and collapse spaces, and a form encodes a space as a plus sign."""
WINDOW_BYTES: Final = 4
ANCHOR_BITS: Final = 12
"""Few enough that an anchor fits 2^20 beginnings, and so does not reveal that of its secret."""


class Fingerprint(msgspec.Struct, frozen=True):
    """Recognizes a text without its `IGNORED_BYTES`."""

    name: str
    """Says to the user what the text is."""
    length: Annotated[int, msgspec.Meta(ge=WINDOW_BYTES, le=1 << 24)]
    anchor: Annotated[int, msgspec.Meta(ge=0, lt=1 << ANCHOR_BITS)]
    """A short hash of its first bytes, which spares a search most digests."""
    digest: bytes
    """Its HMAC-SHA256, with the salt as the key."""


class PrivateTerms(msgspec.Struct, frozen=True, kw_only=True):
    """The private parts of all submissions of a batch."""

    salt: bytes = b""
    """Empty if nothing was recorded, as by releases up to 0.6.0."""
    secrets: tuple[Fingerprint, ...] = ()
    paths: dict[str, str] = {}
    """The author's directories, each with the text that stands for it."""
    judge_only: tuple[str, ...] = ()

    @property
    def multiplier(self) -> int:
        """An anchor is the top of the low 64 bits of a window's product with this."""
        return int.from_bytes(self.digest(b"")[:8]) | 1

    def digest(self, text: bytes) -> bytes:
        return hmac.digest(self.salt, text, "sha256")

    def fingerprint(self, name: str, text: str) -> Fingerprint | None:
        """Returns None for a text that is too short to recognize."""
        data = text_bytes(text).translate(None, IGNORED_BYTES)
        if len(data) < WINDOW_BYTES:
            return None
        product = int.from_bytes(data[:WINDOW_BYTES], "little") * self.multiplier % (1 << 64)
        return Fingerprint(name, len(data), product >> (64 - ANCHOR_BITS), self.digest(data))


def text_bytes(text: str) -> bytes:
    """Encodes a text as a program would get it, whatever surrogates it has."""
    try:
        return text.encode(errors="surrogateescape")
    except UnicodeEncodeError:
        return text.encode(errors="backslashreplace")
