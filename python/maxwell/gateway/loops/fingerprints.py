"""Reduces an action or a result to a small value that ignores noise, such as the time of day."""

from __future__ import annotations

import re
import string
from typing import Final, NamedTuple

SAMPLE_BYTES: Final = 2_048
_EDGE_LENGTH: Final = 4_096
"""Noise is masked only this far from either end of a text, which bounds the CPU time."""
_NOISY_IDS_MAX: Final = 3
"""A result with more IDs lists records."""
_TIME: Final = re.compile(
    r"\d(?:\d{3}-\d\d-\d\d[T ]\d\d:\d\d(?::\d\d)?(?:[.,]\d+)?"  # Date and time.
    r"|\d?:\d\d:\d\d(?:[.,]\d+)?"  # Time of day.
    r"|(?<=1)(?<![\w.]1)[6-9]\d{8}(?:\d{3}){0,3}(?:\.\d+)?\b"  # Unix time.
    r"|\d{0,9}(?:\.\d{1,9})? ?(?:ms|s|secs?|seconds)\b)"  # Duration.
)
_ID: Final = re.compile(
    r"(?<![0-9a-f])(?:[0-9a-f]{8}(?:-?[0-9a-f]{4}){3}-?[0-9a-f]{12}|0x[0-9a-f]{12})(?![0-9a-f])",
    re.IGNORECASE | re.ASCII,
)
_HEX_TO_ZERO: Final = bytes.maketrans(string.hexdigits.encode(), b"0" * len(string.hexdigits))
"""Every ID has twelve hexadecimal digits in a row, which is much faster to search for."""
_NOISE_LABEL: Final = re.compile(
    r"(?:req(?:uest)?|trace|span|correlation|nonce)[ _-]?(?:id)?\W{1,6}\Z", re.IGNORECASE
)
"""Precedes the ID of an exchange. Any other ID may name the next record of a batch."""
_LABEL_LENGTH_MAX: Final = 24
_ATTEMPT: Final = re.compile(r"([Aa]ttempts?|[Rr]etry|[Rr]etries|\b[Tt]ry|nonce)(\W{1,5}|_)\d+")
_DIGITS: Final = re.compile(r"\d+")
_ERROR: Final = re.compile(r"\W{0,3}(?:Error\b|ERROR\b|error: |Traceback )")


class Fingerprint(NamedTuple):
    """An action or a result. Hashes are valid within the gateway process and its children.

    Attributes:
        exact: a hash that ignores only noise.
        similar: a hash that also ignores what may be either noise or the name of a record.
        sample: the start and end of the text, without noise.
        size_bytes: the length of the text that `sample` stands for.
        is_error: whether a result reports a failure.
    """

    exact: int
    similar: int
    sample: bytes
    size_bytes: int
    is_error: bool = False


def of_action(text: str) -> Fingerprint:
    """Keeps IDs, times and numbers, which select what to act on, but not a count of attempts."""
    edges, middle = _split(text)
    edges = _mask_attempts(edges)
    return _fingerprint(edges, _DIGITS.sub("0", edges), middle)


def of_result(text: str) -> Fingerprint:
    """Masks times, counts of attempts and the IDs of requests."""
    edges, middle = _split(text)
    may_have_id = b"0" * 12 in edges.encode(errors="replace").translate(_HEX_TO_ZERO)
    edges, id_count = _ID.subn(_mask_if_noise, edges) if may_have_id else (edges, 0)
    edges = _mask_attempts(_TIME.sub("#", edges))
    similar = _ID.sub("#", edges) if 0 < id_count <= _NOISY_IDS_MAX else edges
    return _fingerprint(edges, similar, middle)._replace(is_error=bool(_ERROR.match(text)))


def _mask_attempts(text: str) -> str:
    is_possible = any(part in text for part in ("ttempt", "try", "Try", "etries", "nonce"))
    return _ATTEMPT.sub(r"\1", text) if is_possible else text


def _mask_if_noise(found: re.Match[str]) -> str:
    start = found.start()
    label = _NOISE_LABEL.search(found.string, max(0, start - _LABEL_LENGTH_MAX), start)
    return "#" if label else found[0]


def _split(text: str) -> tuple[str, str]:
    if len(text) <= 2 * _EDGE_LENGTH:
        return text, ""
    return text[:_EDGE_LENGTH] + text[-_EDGE_LENGTH:], text[_EDGE_LENGTH:-_EDGE_LENGTH]


def _fingerprint(exact: str, similar: str, middle: str) -> Fingerprint:
    sample = exact.encode(errors="replace")
    size_bytes = len(sample) + len(middle)
    if len(sample) > SAMPLE_BYTES:
        sample = sample[: SAMPLE_BYTES // 2] + sample[-SAMPLE_BYTES // 2 :]
    return Fingerprint(hash((exact, middle)), hash((similar, middle)), sample, size_bytes)
