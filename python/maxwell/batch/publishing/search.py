"""Finds secrets and paths by their fingerprints, also below layers of encoding.

A run keeps a secret's *fingerprint*, and not its value: its length, its digest, and an *anchor*,
which is a short hash of its first bytes. The digest is computed only where the anchor matches.

`_escaped` searches the data as it is, as Base64 and as hex, and then again with each kind of escape
decoded. Every search ends in `_exact`, and each decoding maps its hits back to the original bytes.
"""

from __future__ import annotations

import binascii
import html
import re
import string
from bisect import bisect_right
from collections import defaultdict
from typing import TYPE_CHECKING, Final, NamedTuple

import numpy as np

from maxwell.config.redaction import SECRET_LENGTH_MIN
from maxwell.records.private_terms import ANCHOR_BITS, IGNORED_BYTES, WINDOW_BYTES, text_bytes

if TYPE_CHECKING:
    from collections.abc import Iterator

    from numpy.typing import NDArray

    from maxwell.records.private_terms import Fingerprint, PrivateTerms

_CHUNK_BYTES: Final = 1 << 20
_LAYERS_MAX: Final = 3
"""Enough for a URL in JSON that is itself a string in JSON."""
_GROWTH_MAX: Final = 32
"""The most bytes that those layers plausibly make of one."""
_ESCAPES: Final = (
    re.compile(
        rb"\\(?:u[dD][89abAB][0-9a-fA-F]{2}\\u[dD][c-fC-F][0-9a-fA-F]{2}"
        rb"""|u[0-9a-fA-F]{4}|x[0-9a-fA-F]{2}|[nrt]|[^\w\s])"""
    ),
    re.compile(rb"%[0-9a-fA-F]{2}"),
    re.compile(rb"&(?:amp|lt|gt|quot|apos|#\d{1,6}|#x[0-9a-fA-F]{1,5});|\x1b\[[\d;]*[mK]"),
)
"""The escapes of JSON or code, of URLs, and of HTML or terminal colours. Each is a layer by itself,
because a secret may contain what looks like another's escape."""
_CONTROLS: Final = {b"\\n": b"\n", b"\\r": b"\r", b"\\t": b"\t"}
_LINE_BREAKS: Final = b"\n\r"
_ALPHABET: Final = f"{string.ascii_letters}{string.digits}+/".encode()
_AS_BASE64: Final = bytes(
    byte if byte in _ALPHABET else ord({"-": "+", "_": "/"}.get(chr(byte), "A"))
    for byte in range(256)
)
_BASE64_RUN: Final = re.compile(rb"[\w+/\r\n-]{6}")
_HEX_RUN: Final = re.compile(rb"[0-9a-fA-F][0-9a-fA-F\r\n]{7,}")
_IS_HEX: Final = bytes(chr(byte) in string.hexdigits for byte in range(256))
_LONGER_NAME: Final = re.compile(rb"[\w-]|\.\w")
_WINDOW: Final = np.dtype(f"<u{WINDOW_BYTES}")
_ANCHOR_SHIFT: Final = np.uint64(64 - ANCHOR_BITS)


class Hit(NamedTuple):
    """A range of bytes that holds a secret or a path, in any encoding."""

    start: int
    end: int
    found: Fingerprint
    is_path: bool

    def at(self, start: int, end: int) -> Hit:
        return self._replace(start=start, end=end)


class Search:
    """Looks for the secrets and paths of some terms. A path's fingerprint has its label as name."""

    def __init__(self, terms: PrivateTerms) -> None:
        self._terms = terms
        self._multiplier = np.uint64(terms.multiplier)
        self._by_anchor = defaultdict[int, list[Hit]](list)
        paths = (terms.fingerprint(label, path) for path, label in terms.paths.items())
        wanted = [Hit(0, 0, one, is_path=True) for one in paths if one is not None]
        wanted += [Hit(0, 0, one, is_path=False) for one in terms.secrets]
        for hit in wanted:
            self._by_anchor[hit.found.anchor].append(hit)
        self._is_anchor = np.zeros(1 << ANCHOR_BITS, dtype=np.bool_)
        self._is_anchor[list(self._by_anchor)] = True
        self.length_max: Final = max((hit.found.length for hit in wanted), default=0)
        self._length_min = min((hit.found.length for hit in wanted), default=0)

    def hits(self, data: bytes) -> Iterator[Hit]:
        """Yields every occurrence, in no order, and possibly more than once."""
        if not self._by_anchor or len(data) < self._length_min:  # No encoding shortens a text.
            return
        for start in range(0, len(data), _CHUNK_BYTES):
            chunk = data[start : start + _CHUNK_BYTES + _GROWTH_MAX * self.length_max]
            for hit in self._escaped(chunk, _LAYERS_MAX, set()):
                yield hit.at(start + hit.start, start + hit.end)

    def may_begin_in(self, data: bytes) -> bool:
        """Returns whether the data has the first bytes of a secret or a path, or a collision."""
        return bool(self._is_anchor[self._anchors(data.translate(None, IGNORED_BYTES))].any())

    def _escaped(self, data: bytes, layers: int, seen: set[bytes]) -> Iterator[Hit]:
        seen.add(data)
        yield from (hit for hit in self._plain(data) if not _is_inside_word(hit, data))
        yield from self._in_base64(data)
        yield from self._in_hex(data)
        for pattern in _ESCAPES if layers else ():
            decoded = pattern.sub(_unescaped, data)
            if decoded not in seen and (hits := list(self._escaped(decoded, layers - 1, seen))):
                yield from _before_unescaping(hits, pattern, data)

    def _plain(self, data: bytes) -> Iterator[Hit]:
        if hits := list(self._exact(data.translate(None, IGNORED_BYTES))):
            for hit in _before_deleting(hits, IGNORED_BYTES, data):
                if not (hit.is_path and _LONGER_NAME.match(data, hit.end)):
                    yield hit

    def _in_base64(self, data: bytes) -> Iterator[Hit]:
        """Decodes the data from four offsets, since Base64 may start anywhere, into one buffer."""
        if not _BASE64_RUN.search(data):
            return
        digits = data.translate(_AS_BASE64, _LINE_BREAKS)
        size = len(digits) // 4 * 4 + 4
        decoded = binascii.a2b_base64(b"".join(digits[n:].ljust(size, b"A") for n in range(4)))
        hits: list[Hit] = []  # In `digits`. Each offset gave `size` digits, and 4 make 3 bytes.
        for hit in self._plain(decoded):
            offset, start = divmod(hit.start * 4 // 3, size)
            end = -(-hit.end * 4 // 3) - offset * size
            if offset + start < len(digits):
                hits.append(hit.at(offset + start, min(offset + end, len(digits))))
        if hits:
            yield from _before_deleting(hits, _LINE_BREAKS, data)

    def _in_hex(self, data: bytes) -> Iterator[Hit]:
        if b"\1" * 2 * self._length_min not in data.translate(_IS_HEX, _LINE_BREAKS):
            return  # No run is long enough, which this finds out much sooner than `_HEX_RUN`.
        for run in _HEX_RUN.finditer(data):
            digits = run[0].translate(None, _LINE_BREAKS)
            for offset in (0, 1):
                end = offset + (len(digits) - offset) // 2 * 2
                found = self._plain(binascii.a2b_hex(digits[offset:end]))
                if hits := [one.at(offset + 2 * one.start, offset + 2 * one.end) for one in found]:
                    for hit in _before_deleting(hits, _LINE_BREAKS, run[0]):
                        yield hit.at(run.start() + hit.start, run.start() + hit.end)

    def _anchors(self, data: bytes) -> NDArray[np.int64]:
        """Returns the anchor at each offset, by the formula of `PrivateTerms.fingerprint`."""
        count = max(0, len(data) - WINDOW_BYTES + 1)
        anchors = np.ndarray((count,), _WINDOW, data, strides=(1,)).astype(np.uint64)
        anchors *= self._multiplier
        anchors >>= _ANCHOR_SHIFT
        return anchors.view(np.int64)  # NumPy would copy unsigned indices.

    def _exact(self, data: bytes) -> Iterator[Hit]:
        anchors = self._anchors(data)
        for start in self._is_anchor.take(anchors).nonzero()[0].tolist():
            for wanted in self._by_anchor[int(anchors[start])]:
                end = start + wanted.found.length
                if self._terms.digest(data[start:end]) == wanted.found.digest:
                    yield wanted.at(start, end)


def _is_inside_word(hit: Hit, data: bytes) -> bool:
    """A short secret such as `admin` or `4821` also occurs by chance, as part of other text."""
    if hit.found.length >= SECRET_LENGTH_MIN or hit.is_path:
        return False
    text = data[hit.start : hit.end].translate(None, IGNORED_BYTES)
    neighbours = data[max(0, hit.start - 1) : hit.start], data[hit.end : hit.end + 1]
    return (text.isalpha() or text.isdigit()) and any(map(bytes.isalnum, neighbours))


def _unescaped(match: re.Match[bytes]) -> bytes:
    escape = match[0]
    if escape.startswith(b"\\u"):
        units = binascii.a2b_hex(escape.replace(b"\\u", b""))
        return text_bytes(units.decode("utf-16-be", errors="surrogatepass"))
    if escape.startswith((b"%", b"\\x")):
        return binascii.a2b_hex(escape[-2:])
    if escape.startswith(b"\\"):
        return _CONTROLS.get(escape, escape[1:])
    return html.unescape(escape.decode()).encode() if escape.startswith(b"&") else b""


def _before_unescaping(hits: list[Hit], pattern: re.Pattern[bytes], data: bytes) -> Iterator[Hit]:
    """Maps hits in the decoded data to the ranges of `data` that they come from."""
    escapes = [(0, 0, 0)]  # The end of each when decoded, and its range in `data`.
    starts = [0]  # Its start when decoded.
    for match in pattern.finditer(data):
        starts.append(escapes[-1][0] + match.start() - escapes[-1][2])
        escapes.append((starts[-1] + len(_unescaped(match)), *match.span()))

    def source(position: int) -> tuple[int, int]:
        decoded_end, start, end = escapes[bisect_right(starts, position) - 1]
        if position < decoded_end:
            return start, end
        return end + position - decoded_end, end + position - decoded_end + 1

    return (hit.at(source(hit.start)[0], source(hit.end - 1)[1]) for hit in hits)


def _before_deleting(hits: list[Hit], deleted: bytes, data: bytes) -> Iterator[Hit]:
    """Maps hits in the data without some bytes to the ranges of `data` that they come from."""
    kept = np.flatnonzero(~np.isin(np.frombuffer(data, np.uint8), list(deleted)))
    return (hit.at(int(kept[hit.start]), int(kept[hit.end - 1]) + 1) for hit in hits)
