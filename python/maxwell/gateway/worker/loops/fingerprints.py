"""Reduces an action or a result to a small value that ignores noise, such as the time of day.

Two steps of a loop must hash alike, and two steps of real work must not. So this masks what changes
by itself, such as times, request IDs and "attempt 3", and keeps what may name a record or show
progress. A step counter may be either, so it is set aside for `branches.RecentSteps` to judge.
"""

from __future__ import annotations

import re
import string
from typing import Final

import msgspec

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
_TIME_SHAPES: Final = (b"0:00", b"0" * 10, b"0s", b"0 s", b"0ms", b"0 ms")
"""Every time has one of these, if its digits are zeros."""
_DIGITS_TO_ZERO: Final = bytes.maketrans(string.digits.encode(), b"0" * len(string.digits))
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
_CALL_ID: Final = re.compile(
    r"""(['"](?:tool_)?(?:call_)?id['"]: ?['"]|Call id: )(?:call|toolu)_[\w-]+"""
)
"""A harness's note of a tool call, if `_CALL_NOTE` is in the same text."""
_CALL_NOTE: Final = re.compile(r"""['"]arguments['"]:|Call id: """)
_CODEX_CHUNK: Final = re.compile(
    r'hunk(?: ID: \w+(?=\nWall time)|_id": ?"\w+", ?"wall_time_seconds": ?[\d.e-]+)'
)
"""Codex gives the output of each command a random ID."""
_DIGITS: Final = re.compile(r"\d\d*")  # Unlike `\d+`, this lets the search skip ahead.
_ERROR: Final = re.compile(r"\W{0,3}(?:Error\b|ERROR\b|error: |Traceback )")
_HEAD_LENGTH: Final = 256
"""A failure is announced this close to the start, and a step counter this close to either end."""
_FAILURE: Final = re.compile(
    r"""(?:error|exception|fatal|failure)s?"""
    r"""(?!["']?\s?[:=]\s?(?:null|none|false|0\b|""|''|\[\]|\{\}))"""
    r"""(?:["']?\s?[:=(\]]|["'])"""
    r"""|error [a-z]*\d|^[\s\[\]:]*(?:error|traceback)\b(?!:)|error occurred|server error"""
    r"""|failed\b(?<!\b0 failed)(?!["']?\s?[:=]\s?(?:\d+\s?(?:[,})\n]|$)|false|null|\[\]))"""
    r"""|(?:ok|success)["']?\s?[:=]\s?false"""
    r"""|(?:return|exit|exited with)[ _]?(?:code|status)\W{1,4}[1-9]"""
    r"""|(?:http(?:/[\d.]+)?|status|code)\W{1,4}[45]\d\d\b"""
    r"""|unauthori[sz]ed|forbidden|denied|refused|rejected|invalid|unavailable|not found|no such"""
    r"""|timed out|gateway time|bad (?:gateway|request)|too many requests|rate.limit|exceeded"""
    r"""|could not|unable to|cannot"""
)
"""Matches lowercase text such as `error: …` or `exit code 1`, but not `"error": null`."""
_FAILURE_EDGE_LENGTH: Final = 384
_FAILURE_NOISE_MAX: Final = 6
"""A failure with more IDs, or more numbers, lists records."""
_TOKEN: Final = re.compile(r"[\w-]{6,}", re.ASCII)
_PLAIN_WORD: Final = re.compile(r"(?![a-f]+\Z)(?:[A-Z]?[a-z_-]+|[A-Z_-]+|\d{1,7})")
# Matches a labelled ID ("request 17"), progress ("page 3", "40%", "3 of 9"), or any other number.
_NUMBER: Final = re.compile(
    r"(?P<label>\b(?i:request|call|job|ref|id|error|code) )\d+\b(?![/%]| of )"
    r"|(?P<progress>(?i:progress|done|processed|completed?|remaining|left|offset|position|page)"
    r"\W{1,4}[\d.]+|[\d.]+ ?(?:%|(?:/|of )\d+)|\b\d+ (?=[a-z]|[KMG]i?B))"
    r"|\d+"
)
_COUNTER_HINTS: Final = ("step", "turn", "iter", "round", "call", "action", "observation")
_COUNTER_NAME: Final = r"(?:step|turn|iter(?:ation)?|round|call|action|observation)s?"
# Matches "Step 3/50", "remaining turns: 7" and "you have 7 tool calls left".
_COUNTER: Final = re.compile(
    rf"\b(?:(?:remaining[ _])?{_COUNTER_NAME}(?:[ _](?:left|remaining|used|count|number))?"
    r"""[ _:=#>"']{1,4}(\d{1,6})\b(?: ?(?:/|of) ?\d+)?"""
    rf"|(?:you have )?(\d{{1,6}})(?: ?(?:/|of) ?\d+)? (?:tool )?{_COUNTER_NAME} "
    r"(?:left|remain(?:ing)?|used))",
    re.IGNORECASE | re.ASCII,
)
_ASIDE: Final = re.compile(r"(?:^|[\n\[(<|>]|\. )[ #*=-]*\Z")
"""Precedes a counter that is set apart from the tool's own output."""
_PROGRESS: Final = re.compile(r"done|complet|finish|progress|running|processing|train|building|%")
_LETTER: Final = re.compile(r"[^\W\d]")


class Fingerprint(msgspec.Struct, frozen=True, gc=False):
    """An action or a result. Hashes are valid within the gateway process and its children.

    Attributes:
        exact: a hash that ignores only noise.
        similar: a hash that also ignores what may be either noise or the name of a record.
        sample: the start and end of the text, without noise.
        size_bytes: the length of the text that `sample` stands for.
        unsampled: a hash of the part of that text which is not in `sample`.
        is_error: whether a result starts with an error.
        counters: the values of a result's step counters, which the other fields leave out.
        has_aside: whether they look like a harness's note, and not like the progress of a task.
    """

    exact: int
    similar: int
    sample: bytes
    size_bytes: int
    unsampled: int
    is_error: bool = False
    counters: tuple[int, ...] = ()
    has_aside: bool = False


def of_action(text: str) -> Fingerprint:
    """Keeps IDs, times and numbers, which select what to act on, but not a count of attempts."""
    edges, middle = _split(text)
    edges = _mask_call_ids(_mask_attempts(edges))
    return _fingerprint(edges, _DIGITS.sub("0", edges), middle)


def of_result(text: str) -> Fingerprint:
    """Masks times, counts of attempts and the IDs of requests."""
    if _CODEX_CHUNK.search(text, 0, _HEAD_LENGTH):
        text = _CODEX_CHUNK.sub("#", text)
    text, counters, has_aside = _take_counters(text)
    edges, middle = _split(text)
    may_have_id = b"0" * 12 in edges.encode(errors="replace").translate(_HEX_TO_ZERO)
    edges, id_count = _ID.subn(_mask_if_noise, edges) if may_have_id else (edges, 0)
    edges = _mask_call_ids(_mask_attempts(_mask_times(edges)))
    similar = _ID.sub("#", edges) if 0 < id_count <= _NOISY_IDS_MAX else edges
    return msgspec.structs.replace(
        _fingerprint(edges, similar, middle),
        is_error=bool(_ERROR.match(text)),
        counters=counters,
        has_aside=has_aside,
    )


def _take_counters(text: str) -> tuple[str, tuple[int, ...], bool]:
    """Returns a text without the step counters at its ends, their values, and `has_aside`."""
    end = max(_HEAD_LENGTH, len(text) - _HEAD_LENGTH)
    spans = [(0, len(text))] if end == _HEAD_LENGTH else [(0, _HEAD_LENGTH), (end, len(text))]
    found = [
        match
        for start, stop in spans
        if _may_have_counter(text[start:stop])
        for match in _COUNTER.finditer(text, start, stop)
    ]
    if not found:
        return text, (), False
    starts, stops = [0, *(m.end() for m in found)], [*(m.start() for m in found), len(text)]
    rest = "".join(text[start:stop] for start, stop in zip(starts, stops, strict=True))
    has_aside = bool(_LETTER.search(rest)) and any(map(_is_aside, found))
    return rest, tuple(int(match[1] or match[2]) for match in found), has_aside


def _is_aside(counter: re.Match[str]) -> bool:
    text, start, end = counter.string, counter.start(), counter.end()
    if not _ASIDE.search(text[max(0, start - 8) : start]):
        return False
    line = text[max(0, start - 80) : start].rpartition("\n")[2]
    line += text[end : end + 80].partition("\n")[0]
    return not _PROGRESS.search(line.lower())


def _may_have_counter(text: str) -> bool:
    """Rules most texts out, much faster than a search for `_COUNTER`."""
    return any(map(text.lower().replace("return", "").__contains__, _COUNTER_HINTS))


def failure_hash(result: Fingerprint) -> int | None:
    """Returns a hash that ignores a failure's IDs and numbers, except for measures of progress.

    Returns None for any other result. This is slow, so call it only for a repeated action.
    """
    text = result.sample.decode(errors="replace")
    if not _FAILURE.search(text[:_HEAD_LENGTH].lower()):
        return None
    ends, middle = _split(text, _FAILURE_EDGE_LENGTH)
    masks = ends.count("\0")  # Each mask is a NUL. A pattern that would add too many is not used.
    for pattern, mask in ((_TOKEN, _mask_token), (_NUMBER, _mask_number)):
        masked = pattern.sub(mask, ends)
        if masked.count("\0") - masks <= _FAILURE_NOISE_MAX:
            ends, masks = masked, masked.count("\0")
    return hash((ends, middle, result.unsampled))


def _mask_times(text: str) -> str:
    """Rules times out first, because a search for `_TIME` is slow at every digit."""
    if text.isascii():  # Other scripts have digits too.
        shape = text.encode().translate(_DIGITS_TO_ZERO)
        if not any(map(shape.__contains__, _TIME_SHAPES)):
            return text
    return _TIME.sub("#", text)


def _mask_call_ids(text: str) -> str:
    has_note = ("call_" in text or "toolu_" in text) and _CALL_NOTE.search(text)
    return _CALL_ID.sub(r"\1#", text) if has_note else text


def _mask_token(found: re.Match[str]) -> str:
    return found[0] if _PLAIN_WORD.fullmatch(found[0]) else "\0"


def _mask_number(found: re.Match[str]) -> str:
    return found["progress"] or f"{found['label'] or ''}\0"


def _mask_attempts(text: str) -> str:
    is_possible = any(map(text.__contains__, ("ttempt", "try", "Try", "etries", "nonce")))
    return _ATTEMPT.sub(r"\1", text) if is_possible else text


def _mask_if_noise(found: re.Match[str]) -> str:
    start = found.start()
    label = _NOISE_LABEL.search(found.string, max(0, start - _LABEL_LENGTH_MAX), start)
    return "#" if label else found[0]


def _split(text: str, edge_length: int = _EDGE_LENGTH) -> tuple[str, str]:
    if len(text) <= 2 * edge_length:
        return text, ""
    return text[:edge_length] + text[-edge_length:], text[edge_length:-edge_length]


def _fingerprint(exact: str, similar: str, middle: str) -> Fingerprint:
    sample = exact.encode(errors="replace")
    size_bytes = len(sample) + len(middle)
    unsampled = hash((sample[SAMPLE_BYTES // 2 : -SAMPLE_BYTES // 2], middle))
    if len(sample) > SAMPLE_BYTES:
        sample = sample[: SAMPLE_BYTES // 2] + sample[-SAMPLE_BYTES // 2 :]
    hashes = hash((exact, middle)), hash((similar, middle))
    return Fingerprint(*hashes, sample, size_bytes, unsampled)
