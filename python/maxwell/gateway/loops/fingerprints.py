"""Reduces an action or a result to a small value that ignores noise, such as the time of day."""

from __future__ import annotations

import re
from typing import Final, NamedTuple

SAMPLE_BYTES: Final = 2_048
_EDGE_LENGTH: Final = 4_096
"""Noise is masked only this far from either end of a text, which bounds the CPU time."""
_NOISY_IDS_MAX: Final = 3
"""A result with more distinct IDs lists records."""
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
_RECORD_ID: Final = re.compile(r"""(?<![\w -])\s?["']?(?:uu)?id\\?["']?\s?[:=]""", re.IGNORECASE)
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
    edges = _ATTEMPT.sub(r"\1", edges)
    return _fingerprint(edges, _DIGITS.sub("0", edges), middle)


def of_result(text: str) -> Fingerprint:
    """Masks times, counts of attempts, and IDs unless they seem to name records."""
    edges, middle = _split(text)
    identifiers = set(_ID.findall(edges))
    is_listing = len(identifiers) > _NOISY_IDS_MAX
    masked = _mask(_ID.sub("#", edges) if identifiers and not is_listing else edges)
    exact = _mask(edges) if identifiers and _RECORD_ID.search(edges) else masked
    return _fingerprint(exact, masked, middle)._replace(is_error=bool(_ERROR.match(text)))


def _mask(text: str) -> str:
    return _ATTEMPT.sub(r"\1", _TIME.sub("#", text))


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
