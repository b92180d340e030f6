"""The gateway adds an output maximum only if it must, and keeps it within a rate limit."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from maxwell.gateway.worker.providers.token_limit_errors import token_limit_error
from support.gateway.session import session
from support.provider import openai_api
from support.provider.request import ApiError


def maxima(s):
    sent = (one.body for one in s.provider.requests if not one.path.endswith("okens"))
    return [body.get("max_completion_tokens") for body in sent]


@pytest.mark.parametrize(
    ("api", "model", "body_keys"),
    [
        ("chat", "gpt-4.1", {"model", "stream", "messages"}),
        ("chat", "gpt-5", {"model", "stream", "messages"}),
        ("responses", "gpt-5", {"model", "stream", "input"}),
    ],
)
def test_request_is_unchanged_if_the_models_own_maximum_is_covered(api, model, body_keys):
    with session(5_000_000, tokens_per_minute=30_000) as s:
        assert s.call(api, model=model).status_code == 200
    assert s.last_body.keys() == body_keys


def test_search_is_bounded_without_an_output_maximum():
    with session(50_000_000) as s:
        s.call("responses", tools=[{"type": "web_search"}])
    assert (s.last_body["max_tool_calls"], s.last_body.get("max_output_tokens")) == (10, None)


def test_tariff_maximum_below_the_models_own_is_still_sent(tmp_path):
    (tmp_path / "tariff.toml").write_text('"gpt-5" = { output_tokens_max = 2000 }')
    with session(5_000_000, tariff=tmp_path / "tariff.toml") as s:
        s.call("chat", model="gpt-5")
    assert maxima(s) == [2_000]


def test_added_maximum_is_lowered_once_and_a_clients_own_never():
    with session(1_000_000, tokens_per_minute=30_000) as s:
        statuses = [
            s.call("chat", model="gpt-5", maximum=n).status_code for n in (None, None, 40_000)
        ]
    assert statuses == [200, 200, 429]
    assert maxima(s)[1:] == [15_000, 15_000, 40_000]
    assert s.billed_microusd == s.invoice.total_microusd


def test_prompt_that_is_too_large_is_not_resent_again_and_again():
    with session(1_000_000, tokens_per_minute=30_000) as s:
        assert s.call("chat", "word" * 35_000, model="gpt-5").status_code == 429
        assert len(maxima(s)) <= 3
        assert s.call("chat", model="gpt-5").status_code == 200


@pytest.mark.parametrize(
    ("message", "is_resent"),
    [
        ("Rate limit reached on tokens per min (TPM): Limit 99000, Used 79000, Requested {}", True),
        ("Request exceeds the token rate limit. Please retry after 86400 seconds.", True),
        (
            "Rate limit reached on tokens per min (TPM): Limit 99000, Used 98500, Requested {}",
            False,
        ),
        ("Rate limit reached on requests per min (RPM): Limit 3, Used 3, Requested 1", False),
        ("You have exceeded the token rate limit. Please retry after 6 seconds.", False),
        ("You exceeded your current quota.", False),
    ],
)
def test_other_refusals_are_resent_only_if_the_maximum_caused_them(monkeypatch, message, is_resent):
    def chat(request):
        if (maximum := request.body["max_completion_tokens"]) > 20_000:
            raise ApiError(429, message.format(maximum))
        return openai_api.chat(request)

    monkeypatch.setitem(openai_api.ROUTES, "/chat/completions", chat)
    with session(900_000) as s:
        assert s.call("chat", model="gpt-5").status_code == (200 if is_resent else 429)
    assert (len(maxima(s)) > 1) == is_resent


WORDS = st.sampled_from(
    ["token", "limit ", "used: ", "requested ", "retry after ", "1", ",000", "٣"]
)


@settings(max_examples=100, derandomize=True)
@given(st.lists(WORDS | st.text(max_size=3)).map("".join), st.text(max_size=20))
def test_any_error_is_read(text, header):
    names = ("retry-after", "x-ratelimit-limit-tokens", "x-ratelimit-remaining-tokens")
    error = token_limit_error(text, dict.fromkeys(names, header))
    assert (error is None) == ("token" not in text)
    assert error is None or all(number is None or number >= 0 for number in error[1:])


def test_maximum_from_an_error_text_is_never_trusted_to_bound_the_reply(monkeypatch):
    def chat(request):
        if request.number == 1:
            raise ApiError(400, "Failed to download /max_tokens at most 300.png")
        return openai_api.chat(request)

    monkeypatch.setitem(openai_api.ROUTES, "/chat/completions", chat)
    with session(50_000, output_tokens=16_000) as s:
        assert [s.call("chat").status_code for _ in range(2)] == [200, 200]
    assert s.invoice.lines[1].output_tokens == 300


def test_alias_does_not_inherit_its_targets_own_maximum(tmp_path):
    (tmp_path / "tariff.toml").write_text('"gpt-4.1" = { model = "gpt-4o" }')
    with session(5_000_000, tariff=tmp_path / "tariff.toml") as s:
        s.call("chat", model="gpt-4.1")
    assert s.last_body["max_tokens"] == 16_384
