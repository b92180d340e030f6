"""Rate-limit headers, errors and clients' timeouts, as documented and as fuzzed."""

import json
from math import inf

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from multidict import CIMultiDict

from maxwell.gateway.worker.providers.rate_limit_signals import (
    error_summary,
    read_blocker,
    read_counts,
    read_error,
)
from maxwell.gateway.worker.serving.client_timeouts import header_timeout_s
from maxwell.records.request_errors import is_about_input

NOW_S = 1_800_000_000
DATE = "Fri, 15 Jan 2027 08:00:00 GMT"


def error(**fields):
    return json.dumps({"error": fields})


@pytest.mark.parametrize(
    ("status", "text", "verdict"),
    [
        (429, error(code="slow_down"), "limited"),
        (429, "<html>Too Many Requests</html>", "limited"),
        (429, error(message="Limit on requests per day (RPD). Try again in 8.64s."), "limited"),
        (429, error(code="organization_usage_limit_exceeded"), "rejected"),
        (429, error(details={"error_code": "contract_spend_limit_reached"}), "rejected"),
        (498, error(code="capacity_exceeded"), "overloaded"),
        (200, error(code="too_many_requests"), "limited"),
        (400, error(type="ThrottlingException"), "limited"),
        (500, error(type="overloaded_error"), "overloaded"),
        (400, error(message='cannot parse {"code": "rate_limit"}'), "rejected"),
        (413, error(code="rate_limit_exceeded"), "rejected"),
        (429, error(message="The engine is currently overloaded"), "overloaded"),
        (402, error(metadata={"limit_source": "openrouter_in_flight_budget"}), "overloaded"),
        (402, error(message="Insufficient credits"), "rejected"),
        (503, error(type="unavailable_error", message="Loading model"), "overloaded"),
        (200, error(code=429, metadata={"error_type": "rate_limit_exceeded"}), "limited"),
        (200, error(code="context_length_exceeded"), "rejected"),
        (400, error(message="rate limit"), "rejected"),
        (502, "", "failed"),
    ],
)
def test_errors_are_classified(status, text, verdict):
    assert read_error(status, {}, text, 100, NOW_S).verdict == verdict


@pytest.mark.parametrize("status", [200, 429])
@pytest.mark.parametrize(
    ("code", "message", "meaning"),
    [
        ("billing_not_active", "", ("rejected", None, "credit")),
        ("insufficient_quota", "", ("limited", "credit", "credit")),
        ("429", "Rate limit exceeded: free-models-per-day", ("limited", "credit", "credit")),
        ("429", "Rate limit of budget-bot exceeded", ("limited", "credit", "credit")),
        ("429", "Limit of budget-bot exceeded. Retry after 6 seconds", ("limited", "size", "")),
        ("429", "Limit on tokens per day. Try again in 7m12s", ("limited", None, "")),
        ("429", "Limit 30000, Used 29000, Requested 1500", ("limited", None, "")),
        ("context_length_exceeded", "", ("rejected", None, "")),
    ],
)
def test_only_certain_refusals_are_permanent_at_once(status, code, message, meaning):
    text = error(code=code, message=message)
    answer = read_error(status, {}, text, 100, NOW_S)
    assert (answer.verdict, answer.doubt, read_blocker(status, text)) == meaning


@pytest.mark.parametrize(
    ("suffix", "dimension", "period_s"),
    [("-req-minute", 0, 60), ("-tokens-minute", 1, 60), ("-requests-day", 0, 86_400), ("", 0, 1)],
)
def test_headers_of_mistral_cerebras_and_together_are_read(suffix, dimension, period_s):
    headers = {f"x-ratelimit-limit{suffix}": "100", f"x-ratelimit-remaining{suffix}": "99"}
    (count,) = read_counts(headers, NOW_S)
    assert (count.dimension, count.limit, count.period_ms) == (dimension, 100, period_s * 1_000)


@pytest.mark.parametrize(
    ("headers", "text", "wait_ms"),
    [
        ({"retry-after": "7", "retry-after-ms": "6500"}, "", 6_500),
        ({"Retry-After": "Fri, 15 Jan 2027 08:00:30 GMT"}, "", 30_000),
        ({"X-RateLimit-Reset": f"{NOW_S + 9}000"}, "", 9_000),
        ({"X-RateLimit-Reset": "2"}, "", 2_000),
        ({}, "Please try again in 1m2.5s.", 62_500),
        ({}, "Please retry after 6 seconds.", 6_000),
        ({}, '{"retryDelay": "34s"}', 34_000),
        ({"retry-after": "-1"}, "", 0),
    ],
)
def test_wait_is_read(headers, text, wait_ms):
    assert read_error(429, CIMultiDict(headers), text, 100, NOW_S).retry_after_ms == wait_ms


@pytest.mark.parametrize("skew_s", [0, 3_600])
def test_reset_time_is_read_on_the_providers_clock(skew_s):
    values = {"limit": "50", "remaining": "0", "reset": "2027-01-15T08:01:00Z"}
    headers = {f"anthropic-ratelimit-requests-{name}": value for name, value in values.items()}
    (count,) = read_counts(headers | {"date": DATE}, NOW_S + skew_s)
    assert (count.limit, count.remaining) == (50, 0)
    assert 59_000 <= count.reset_ms <= 60_000


def test_placeholder_counts_are_ignored():
    headers = {"x-ratelimit-limit-tokens": "-1", "x-ratelimit-remaining-tokens": "-1"}
    assert read_counts(headers, NOW_S) == ()


@pytest.mark.parametrize(
    ("headers", "timeout_s"),
    [
        ({"x-stainless-read-timeout": "600", "x-stainless-timeout": "NOT_GIVEN"}, 600),
        ({"X-Stainless-Timeout": "600", "User-Agent": "claude-cli/2.1"}, 300),
        ({"X-Server-Timeout": "30"}, 30),
        ({"User-Agent": "google-genai-sdk/3.12 gl-python/3.11"}, inf),
        ({"User-Agent": "Boto3/1.40"}, 60),
        ({"x-stainless-read-timeout": "nan"}, inf),
    ],
)
def test_clients_timeout_is_read(headers, timeout_s):
    assert header_timeout_s(CIMultiDict(headers)) == timeout_s


PIECES = ["9", "0", "9" * 20, ".", "s", "ms", "h", "T", ":", "-", "Z", "٣", "\ud800", "\x1b", DATE]
PIECES += [
    "9999-12-31T23:59:59",
    "0001-01-01T00:00:00+23:59",
    "retry after ",
    '{"error":',
    "[",
    '"',
]
TEXT = st.lists(st.sampled_from(PIECES) | st.text(max_size=2), max_size=6).map("".join)
NAMES = ["retry-after", "retry-after-ms", "date", "x-ratelimit-reset", "x-stainless-read-timeout"]
NAMES += [f"x-ratelimit-{part}-tokens" for part in ("limit", "remaining", "reset")]
NAMES += ["x-ratelimit-renewalperiod-tokens", "x-ratelimit-limit", "x-ratelimit-remaining"]


@pytest.mark.slow
@settings(max_examples=300, derandomize=True)
@given(st.fixed_dictionaries(dict.fromkeys(NAMES, TEXT | st.just("5"))), TEXT)
def test_any_response_is_read(headers, text):
    answer = read_error(429, headers, text, 100, NOW_S)
    assert 0 <= answer.retry_after_ms <= 86_400_000
    assert all(0 <= one.remaining <= one.limit and one.reset_ms >= 0 for one in answer.counts)
    assert error_summary(429, text).isprintable()
    assert header_timeout_s(headers) > 0


@pytest.mark.parametrize(
    ("status", "text", "summary"),
    [
        (400, error(code="invalid_prompt", message="my secret"), "400 invalid_prompt"),
        (429, error(code=429, status="RESOURCE_EXHAUSTED"), "429 RESOURCE_EXHAUSTED"),
        (500, "secret: cannot parse", "500"),
        (200, error(type="my secret"), "the response failed"),
    ],
)
def test_summary_omits_the_message(status, text, summary):
    assert error_summary(status, text) == summary


@pytest.mark.parametrize(
    ("status", "code", "message"),
    [
        (400, "context_length_exceeded", "Your input exceeds the context window of this model."),
        (400, "invalid_request_error", "prompt is too long: 208310 tokens > 200000 maximum"),
        (400, "INVALID_ARGUMENT", "The input token count (1200293) exceeds the maximum allowed"),
        (400, "ValidationException", "Input is too long for requested model."),
        (400, "content_filter", "The response was filtered"),
        (400, "invalid_request_error", "Output blocked by content filtering policy"),
        (400, "tool_use_failed", "Failed to call a function. Please adjust your prompt."),
        (403, "", "This model requires moderation. Your input was flagged for violence."),
        (400, "array_above_max_length", "Invalid 'messages': array too long."),
        (400, "invalid_value", "Invalid 'messages[2].tool_calls[0].function.name': no match"),
        (400, "invalid_request_error", "messages.1.content.0.tool_use.input: Input is no dict"),
        (400, "invalid_request_error", "Your request violates our usage policies."),
        (413, "request_too_large", ""),
        (200, "invalid_prompt", ""),
    ],
)
def test_refusal_for_content_or_length(status, code, message):
    assert is_about_input(error_summary(status, error(code=code, message=message)))


@pytest.mark.parametrize(
    ("status", "code", "message"),
    [
        (400, "unsupported_value", "'temperature' does not support 0 with this model."),
        (400, "unsupported_value", "'messages[0].role' does not support 'system' with this model."),
        (400, "invalid_request_error", "max_tokens: 100000 > 64000, which is the maximum allowed"),
        (400, "invalid_function_parameters", "Invalid schema for function 'search'"),
        (400, "array_above_max_length", "Invalid 'tools': array too long."),
        (422, "", "Extra inputs are not permitted: seed"),
        (429, "rate_limit_exceeded", "Request too large for gpt-4o on tokens per min"),
        (504, "", "The wait is too long"),
    ],
)
def test_other_refusal(status, code, message):
    assert not is_about_input(error_summary(status, error(code=code, message=message)))


@pytest.mark.parametrize(
    ("wait", "verdict"), [("2", "limited"), ("3600", "rejected"), ("", "rejected")]
)
def test_a_402_is_in_doubt_if_it_states_a_short_wait(wait, verdict):
    assert read_error(402, {"retry-after": wait}, "no credit", 10, 0).verdict == verdict
