"""Reads what a provider's headers and errors say about its limits. Any text is accepted.

A 429 may mean a busy limit, an overload, exhausted credit or a request that can never fit. The
patterns tell these apart by the error's lower-case text. If it leaves that open, the call counts as
`limited` with a `Doubt`, which the engine resolves by how long the refusals last.
"""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import datetime
from email.utils import parsedate_to_datetime
from typing import TYPE_CHECKING, Final, Literal

from multidict import istr

from maxwell.gateway.shared.rate_limit_ipc import (
    INPUT_TOKENS,
    OUTPUT_TOKENS,
    REQUESTS,
    TOKENS,
    Answer,
    Count,
)
from maxwell.gateway.worker.parsing.json_values import as_object, as_objects, as_text, decode
from maxwell.records.request_errors import with_subject

if TYPE_CHECKING:
    from collections.abc import Mapping

    from maxwell.gateway.shared.rate_limit_ipc import Doubt, Verdict
    from maxwell.records.model_bill import Blocker

ERROR_BYTES_MAX: Final = 8_192
_CODE: Final = re.compile(r"[A-Za-z][A-Za-z0-9_.-]{0,63}")
_DIGITS_MAX: Final = 15
_NEVER_MS: Final = 86_400_000
"""Azure asks for a wait of a day if a request can never fit."""
_SKEW_S_MAX: Final = 2
_MINUTE_MS: Final = 60_000
# By the header of each limit: its dimension, its period (0 if unnamed) and its four headers.
_HEADERS: Final = {
    istr(pattern.format(name, "limit")): (
        dimension,
        period_ms,
        *(pattern.format(name, part) for part in ("limit", "remaining", "reset", "renewalperiod")),
    )
    for pattern, period_ms, names in (
        ("x-ratelimit-{1}-{0}", 0, ("requests", "tokens", "project-tokens")),
        ("anthropic-ratelimit-{0}-{1}", 0, ("requests", "tokens", "input-tokens", "output-tokens")),
        ("x-ratelimit-{1}-{0}-minute", _MINUTE_MS, ("req", "requests", "tokens")),
        ("x-ratelimit-{1}-{0}-hour", 60 * _MINUTE_MS, ("requests", "tokens")),
        ("x-ratelimit-{1}-{0}-day", 1_440 * _MINUTE_MS, ("requests", "tokens")),
        # Together's. Where the period is in fact longer, refusals set the pace.
        ("x-ratelimit-{1}", 1_000, ("requests",)),
    )
    for name in names
    for dimension in [
        {"req": REQUESTS, "inp": INPUT_TOKENS, "out": OUTPUT_TOKENS}.get(name[:3], TOKENS)
    ]
}
_NUMBER: Final = r"[0-9]{1,12}(?:\.[0-9]{1,12})?"
_DURATION_PART: Final = re.compile(rf"({_NUMBER}) ?(ms|milli|[smhd]|$)")
_UNIT_MS: Final = {"ms": 1, "milli": 1, "": 1e3, "s": 1e3, "m": 6e4, "h": 3.6e6, "d": 8.64e7}
_WAIT: Final = re.compile(
    rf'(?:(?:try again|retry) (?:in|after) |"retrydelay": ?")'
    rf"((?:{_NUMBER} ?(?:ms|milli|[smhd])){{1,4}})"
)
_TOO_LARGE: Final = re.compile(r"request too large|context_length")
_NO_QUOTA: Final = re.compile(r'"quotavalue": ?"0"|"quotaid": ?"\w{0,100}perday')
_EXHAUSTED: Final = re.compile(
    r"insufficient[ _](?:balance|credit|funds)|spend(?:ing)?[ _](?:limit|cap)|credit[ _]balance"
    r"|available credits|usage_limit|prepayment credits|current_quota|billing_not_active"
    r"|budget(?:_| has been )exceeded|your current quota.{0,200}\.openai\.com/"
)
_MAYBE_EXHAUSTED: Final = re.compile(r"insufficient.quota|usage.limit|budget|billing_")
"""Alibaba has the first for a limit per minute, and any word can be part of a deployment's name."""
_TEMPORARY_CODE: Final = re.compile(
    r'"(?:type|code|status)": ?"\w{0,20}(?:rate_?limit|too_?many_?requests|throttl|overloaded)'
)
_FIGURES: Final = re.compile(
    r"\bused:? [0-9]|quotavalue|[0-9] [a-z ]{0,20}per (?:sec|min|hour|day)"
)
_BAD_KEY: Final = re.compile(
    r"api_key_invalid|api key (?:not valid|expired)|(?:incorrect|invalid) api key|security token"
)
_NO_CREDIT: Final = re.compile(
    r"credit balance is too low|usage limits?\b|spend(?:ing)? (?:limit|cap)|key limit exceeded"
    r"|budget has been exceeded|available credits"
)
_DAILY: Final = re.compile(r"per.?day|daily")
_OVERLOAD: Final = re.compile(r"overload|unavailable|capacity|\b(?:503|529)\b")
_LIMITED: Final = re.compile(r"rate.?limit|too.?many.?requests|slow_down|throttl|exhausted|\b429\b")
_QUOTA_VALUE: Final = re.compile(
    r'(?s)"quotaid": ?"\w{0,100}token(?:(?!"quotaid").){0,400}?"quotavalue": ?"?([0-9]{1,15})'
)
_DIMENSION: Final = re.compile(
    r"(output.?tokens? per)|(input.?tokens? per)|(tokens?.?per|token rate|many tokens|tpm)"
    r"|(requests?.?per|call rate|rpm)"
)
_NAMED: Final = (OUTPUT_TOKENS, INPUT_TOKENS, TOKENS, REQUESTS)  # By the group of `_DIMENSION`.


def read_counts(headers: Mapping[str, str], now_s: float) -> tuple[Count, ...]:
    """Returns the limits that a response's headers report. `now_s` is Unix time."""
    counts: list[Count] = []
    for name in filter(headers.__contains__, _HEADERS):
        dimension, named_ms, limit_name, remaining_name, reset_name, period_name = _HEADERS[name]
        limit, remaining = _integer(headers[name]), _integer(headers.get(remaining_name, ""))
        if limit and remaining is not None:
            remaining, reset = min(limit, remaining), headers.get(reset_name, "")
            if "T" not in reset:  # It is a duration, and not an ISO 8601 time.
                reset_ms = _duration_ms(reset)
            else:  # Rounded up to a second, it says little about a small deficit.
                is_telling = 4 * remaining <= 3 * limit
                reset_ms = max(1, _until_ms(reset, headers, now_s) - 500) if is_telling else 0
            period_ms = named_ms or _duration_ms(headers.get(period_name, ""))
            counts.append(Count(limit_name, dimension, limit, remaining, reset_ms, period_ms))
    return tuple(counts)


def read_error(
    status: int, headers: Mapping[str, str], text: str, input_tokens: int, now_s: float
) -> Answer:
    """Classifies an error response, or an error event in one whose `status` is 200.

    `input_tokens` estimates the input that counts against the provider's limits.
    """
    text = text[:ERROR_BYTES_MAX].lower()
    counts = read_counts(headers, now_s)
    wait_ms = _retry_after_ms(headers, text, now_s)
    named = _DIMENSION.search(text)
    dimension = None if named is None else _NAMED[(named.lastindex or 1) - 1]
    verdict = _verdict(status, text)
    doubt = _doubt(text, counts, input_tokens, wait_ms) if verdict == "limited" else None
    if (status, verdict) == (402, "rejected") and (wait_ms or "try again shortly" in text):
        verdict, doubt = "limited", "credit"  # Calls in flight may hold the credit.
    is_temporary = verdict in {"limited", "overloaded"}
    names_input = dimension in {TOKENS, INPUT_TOKENS}
    if is_temporary and names_input and _is_too_large(counts, text, input_tokens):
        verdict, doubt = "rejected", "size"
    elif is_temporary and (
        wait_ms >= _NEVER_MS
        or (doubt == "credit" and wait_ms > _MINUTE_MS)
        or (doubt != "credit" and headers.get("x-should-retry") == "false")
    ):
        verdict = "rejected"
    return Answer(verdict, counts, min(wait_ms, _NEVER_MS), dimension, doubt)


def error_summary(status: int, text: str) -> str:
    """Returns an error's status and code. Its message is left out, as it can quote a prompt."""
    value = decode(text.encode(errors="replace"))
    payload = as_object(value) or as_object(next(iter(as_objects(value)), None))
    error = as_object(payload.get("error")) or payload
    codes = (as_text(error.get(key)) for key in ("code", "status", "type", "__type"))
    code = next(filter(_CODE.fullmatch, codes), "")
    summary = f"{status} {code}".strip() if status >= 300 else code or "the response failed"
    return with_subject(summary, text[:ERROR_BYTES_MAX])


def read_blocker(status: int, text: str) -> Blocker | Literal[""]:
    """Returns whether a permanent error means that the key cannot be used, or cannot pay."""
    text = text[:ERROR_BYTES_MAX].lower()
    if status == 401 or (status in {400, 403} and _BAD_KEY.search(text)):
        return "key"
    if status == 402 or (status in {400, 403} and _NO_CREDIT.search(text)):
        return "credit"
    is_spent = _is_refusal(status, text) and _credit(text) != "left"
    return "credit" if is_spent and not _TOO_LARGE.search(text) else ""


def _is_refusal(status: int, text: str) -> bool:
    """Returns whether an error is to be read like a 429."""
    return status in {200, 429} or (
        status not in {401, 402, 413} and bool(_TEMPORARY_CODE.search(text))
    )


def _verdict(status: int, text: str) -> Verdict:
    if status in {498, 503, 529} or (status == 402 and "openrouter_in_flight_budget" in text):
        return "overloaded"
    if not _is_refusal(status, text):
        return "failed" if status >= 500 else "rejected"
    credit = _credit(text)
    if credit == "exhausted" or _TOO_LARGE.search(text):
        return "rejected"
    if credit == "left" and _OVERLOAD.search(text):
        return "overloaded"
    return "limited" if status == 429 or credit == "unsure" or _LIMITED.search(text) else "failed"


def _credit(text: str) -> Literal["left", "unsure", "exhausted"]:
    """Returns what a refusal says about the account's credit or daily quota."""
    if _NO_QUOTA.search(text):  # Gemini states a short wait even then.
        return "exhausted"
    wait = _WAIT.search(text)
    if wait and _duration_ms(wait[1]) <= _MINUTE_MS:
        return "left"
    if _EXHAUSTED.search(text):
        return "exhausted"
    is_unsure = (
        _MAYBE_EXHAUSTED.search(text)
        or _DAILY.search(text)
        # Gemini uses OpenAI's words for an empty account when a limit per minute is reached.
        or ("your current quota" in text and "resource_exhausted" not in text)
    )
    return "unsure" if is_unsure and not wait else "left"


def _doubt(text: str, counts: tuple[Count, ...], input_tokens: int, wait_ms: int) -> Doubt | None:
    """Returns what, other than a busy rate limit, may have caused a refusal.

    The call's size is suspected unless something shows a busy limit: one that is used up, a limit
    on tokens that is half used and could hold the input, a long wait, or figures in the text.
    """
    if _credit(text) == "unsure":
        return "credit"
    is_busy = any(
        not count.remaining
        if count.dimension in {REQUESTS, OUTPUT_TOKENS}
        else max(input_tokens, 2 * count.remaining) <= count.limit
        for count in counts
    )
    return None if is_busy or wait_ms > _MINUTE_MS or _FIGURES.search(text) else "size"


def _is_too_large(counts: tuple[Count, ...], text: str, input_tokens: int) -> bool:
    """Returns whether a request that exceeded a limit on tokens would do so at any time."""
    counts = tuple(count for count in counts if count.dimension in {TOKENS, INPUT_TOKENS})
    limits = [count.limit for count in counts] + list(map(int, _QUOTA_VALUE.findall(text)))
    if limits and input_tokens > min(limits):
        return True
    # Anthropic rounds to a thousand tokens.
    is_unused = bool(counts) and all(count.remaining == count.limit for count in counts)
    return is_unused and 2 * input_tokens > min(limits)


def _retry_after_ms(headers: Mapping[str, str], text: str, now_s: float) -> int:
    if wait_ms := _duration_ms(headers.get("retry-after-ms", "x") + "ms"):
        return wait_ms
    retry_after = headers.get("retry-after", "")
    if ":" in retry_after:
        return _until_ms(retry_after, headers, now_s)
    if wait_ms := _duration_ms(retry_after):
        return wait_ms
    if stated := _WAIT.search(text):
        return _duration_ms(stated[1])
    reset = headers.get("x-ratelimit-reset", "")
    if (unix := _integer(reset) or 0) * 1_000 < _NEVER_MS:
        return _duration_ms(reset) % _NEVER_MS  # Together's is in seconds.
    return max(0, unix - int(now_s * 1_000))  # OpenRouter's is Unix time in milliseconds.


def _integer(text: str) -> int | None:
    return int(text) if text.isascii() and text.isdecimal() and len(text) <= _DIGITS_MAX else None


def _duration_ms(text: str) -> int:
    """Returns a duration rounded up, or 0 if it is invalid.

    >>> [_duration_ms(text) for text in ("6m0s", "1.5s", "20ms", "7", "-1", "soon")]
    [360000, 1500, 20, 7000, 0, 0]
    """
    if not text[:1].isdecimal():
        return 0
    parts = _DURATION_PART.findall(text[:64])
    return min(_NEVER_MS, -int(-sum(float(number) * _UNIT_MS[unit] for number, unit in parts) // 1))


def _until_ms(time: str, headers: Mapping[str, str], now_s: float) -> int:
    """Returns the time until a moment on the provider's clock, or 0."""
    if (then_s := _timestamp_s(time)) is None:
        return 0
    date_s = _timestamp_s(headers.get("date", ""))
    if date_s is not None and abs(date_s - now_s) > _SKEW_S_MAX:
        now_s = date_s + 0.5
    return max(0, min(_NEVER_MS, int((then_s - now_s) * 1_000)))


def _timestamp_s(text: str) -> float | None:
    with suppress(ValueError, OverflowError, OSError):
        parse = datetime.fromisoformat if text[:4].isdecimal() else parsedate_to_datetime
        return parse(text[:64]).timestamp()
    return None
