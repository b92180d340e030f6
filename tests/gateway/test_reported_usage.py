"""Clients get the usage that a provider sends unasked, and bills follow what a reply states."""

import json
from datetime import UTC, datetime

import pytest

from maxwell.gateway.shared.billing_ipc import Provider
from maxwell.gateway.worker.parsing.stream_parser import UsageTracker
from maxwell.gateway.worker.pricing.model_rate_lookup import Tariff
from maxwell.gateway.worker.pricing.stated_cost import StatedCost, read_stated_cost
from maxwell.gateway.worker.protocols.openai import Chat
from maxwell.gateway.worker.providers.upstream import Upstream
from support.gateway.session import session
from support.provider import anthropic_api, media_api, openai_api
from support.provider.request import ApiError, Stream

COUNTS = {"prompt_tokens": 1_000, "completion_tokens": 100}
LIST_MICROUSD = 3_500
TEXT = {"choices": [{"delta": {"content": 'é, "usage": null'}, "logprob": -1e-07}]}
END = {"choices": [{"delta": {}, "finish_reason": "stop"}]}
USAGE_CHUNK = {"choices": [], "usage": COUNTS}
TICKS = {"cost_in_usd_ticks": 20_000_000}
TEXT_KINDS = ("input_mtok",), ("output_mtok",)


def events(chunks):
    return [f"data: {json.dumps(chunk)}\n\n" for chunk in chunks] + ["data: [DONE]\n\n"]


def like_openai(is_asked):
    chunks = [*[TEXT] * 50, END]
    return [*(chunk | {"usage": None} for chunk in chunks), USAGE_CHUNK] if is_asked else chunks


def beside_choices(is_asked):
    return [TEXT, END | {"usage": COUNTS}]


def always(is_asked):
    return [*like_openai(True)[:-1], USAGE_CHUNK | {"usage": COUNTS | {"cost": 0.0035}}]


def rejecting(is_asked):
    if is_asked:
        raise ApiError(400, "unknown field: stream_options")
    return like_openai(True)


def serve(monkeypatch, chunks_of, **options):
    def chat(request):
        return Stream(events(chunks_of("stream_options" in request.body)), **options)

    monkeypatch.setitem(openai_api.ROUTES, "/chat/completions", chat)


@pytest.mark.parametrize(
    ("api", "chunks_of", "kinds"),
    [
        ("chat", like_openai, ["usage"]),
        ("chat", beside_choices, ["usage"]),
        ("chat", rejecting, []),
        ("openrouter", always, ["usage"]),
    ],
)
def test_client_gets_the_bytes_that_it_would_get_directly(monkeypatch, api, chunks_of, kinds):
    serve(monkeypatch, chunks_of)
    with session(None) as s:
        assert s.call(api, stream=True).text == "".join(events(chunks_of(False)))
    assert [change.kind for change in s.records()[0].changes] == kinds
    assert s.billed_microusd == LIST_MICROUSD


@pytest.mark.parametrize(
    ("sent", "received"),
    [
        (b'{"usage":null,"a":1.0}', b'{"a":1.0}'),
        (b'{"a":{"b":1,"usage":null},"usage":null,"c":2}', b'{"a":{"b":1,"usage":null},"c":2}'),
    ],
)
def test_only_the_top_level_null_is_removed(sent, received):
    frame = b"id: 7\r\ndata:%b\r\n\r\n"
    assert UsageTracker(Chat(), hides=True).process_event(frame % sent) == frame % received


def test_proxy_under_a_providers_name_is_asked_for_usage(monkeypatch):
    serve(monkeypatch, like_openai)
    with session() as s:
        assert "prompt_tokens" not in s.call("openrouter", stream=True).text
    assert s.billed_microusd == LIST_MICROUSD


def test_provider_that_omits_usage_is_asked_from_then_on(monkeypatch):
    monkeypatch.setattr(
        "maxwell.gateway.worker.providers.upstream.provider_at", lambda _: "openrouter"
    )
    serve(monkeypatch, like_openai)
    with session(None) as s:
        for _ in range(2):
            s.call("openrouter", stream=True)
    assert [record.counted for record in s.records()] == [False, True]


def test_stream_with_another_content_type_is_billed_by_its_usage(monkeypatch):
    serve(monkeypatch, beside_choices, content_type="text/plain")
    with session() as s:
        s.call("chat", stream=True)
    assert s.billed_microusd == LIST_MICROUSD


@pytest.mark.parametrize(
    ("usage", "expected"),
    [
        ({"cost": {"request_cost": 0.005, "total_cost": 0.00507}}, StatedCost(5_070, False)),
        ({"cost": {"currency": "USD", "total_cost": 2e-08}}, StatedCost(1, True)),
        ({"cost_usd": 0.25}, StatedCost(250_000, True)),
        ({"cost": 0}, StatedCost(0, False)),
        ({"cost": 1, "currency": "CNY"}, None),
        ({"cost": 0, "is_byok": True}, None),
        ({"cost_in_usd_ticks": 0}, None),
        *(({"cost": bad}, None) for bad in (-1, True, "1", [], {}, 1e300, None)),
    ],
)
def test_forms_of_a_stated_cost(usage, expected):
    assert read_stated_cost({"usage": usage}) == expected


def test_stated_cost_overrides_every_price_but_the_users_own(monkeypatch, tmp_path):
    tariff = tmp_path / "tariff.toml"
    price = '{ input = "1 USD", output = "1 USD" }'
    tariff.write_text(f'"*" = {price}\nown = {price}')
    cases = [
        ("openrouter", None, COUNTS | {"cost": {"total_cost": 0.002}}, 2_000),
        ("openrouter", None, {"cost": 0.002}, 2_000),
        ("chat", None, COUNTS | {"cost": 0.002}, LIST_MICROUSD),  # It may be in credits.
        ("chat", "unlisted", COUNTS | TICKS, 2_000),
        ("chat", "own", COUNTS | TICKS, 1_100),
        ("messages", None, {"input_tokens": 1, "output_tokens": 1} | TICKS, 2_000),
    ]
    reply = {}
    monkeypatch.setitem(openai_api.ROUTES, "/chat/completions", lambda _: reply)
    monkeypatch.setitem(anthropic_api.ROUTES, "/messages", lambda _: reply)
    with session(tariff=tariff) as s:
        for api, model, usage, _ in cases:
            reply["usage"] = usage
            s.call(api, maximum=2_000, model=model)
    assert [record.used.cost_microusd for record in s.records()] == [case[-1] for case in cases]


def test_image_with_a_cost_but_no_tokens_or_price_is_billed(monkeypatch):
    monkeypatch.setitem(media_api.ROUTES, "/images/generations", lambda _: {"usage": TICKS})
    with session(None) as s:
        s.http.post("/openai/v1/images/generations", json={"model": "painter", "prompt": "a cat"})
    (record,) = s.records()
    assert (record.used.cost_microusd, record.counted) == (2_000, True)
    assert record.used.energy_uj > 0


def test_mistrals_transcript_is_billed_by_its_duration(monkeypatch):
    usage = {"prompt_audio_seconds": 60, "completion_tokens": 10, "total_tokens": 760}
    monkeypatch.setitem(media_api.ROUTES, "/audio/transcriptions", lambda _: {"usage": usage})
    with session(None) as s:
        form = {"data": {"model": "whisper-1"}, "files": {"file": b"audio"}}
        s.http.post("/openai/v1/audio/transcriptions", **form)
    assert (s.billed_microusd, s.records()[0].input_tokens) == (6_000, 750)


def test_alias_is_billed_and_then_reserved_as_the_model_that_answered(monkeypatch):
    reply = {"model": "gpt-4o", "usage": COUNTS}
    monkeypatch.setitem(openai_api.ROUTES, "/chat/completions", lambda _: reply)
    with session() as s:
        for _ in range(2):
            s.call("chat", maximum=100, model="gpt-4.1-nano")
    assert s.billed_microusd == 2 * LIST_MICROUSD
    assert s.records()[0].cost_source.endswith("answered by gpt-4o")
    reserved = [step.amount.cost_microusd for step in s.steps if step.step == "reserved"]
    assert reserved[1] >= LIST_MICROUSD


def terms_at(address, model):
    return Upstream("openai", Provider(address, {}, ready=True), None, Tariff({}, ""), 1).terms(
        model
    )


@pytest.mark.parametrize("alias", ["deepseek-chat", "deepseek-reasoner"])
def test_known_alias_reserves_for_both_models_from_its_first_call(alias):
    own, other = (terms_at("https://api.deepseek.com", m) for m in (alias, "deepseek-v4-flash"))
    assert own.context_window >= other.context_window
    for hour in range(24):
        arguments = TEXT_KINDS, 1_000, {}, datetime(2026, 12, 1, hour, tzinfo=UTC)
        read, written = own.prices.rates_microusd(*arguments)
        other_read, other_written = other.prices.rates_microusd(*arguments)
        assert read >= other_read
        assert written >= other_written


def test_request_fee_that_the_price_list_omits_is_reserved():
    prices = terms_at("https://openrouter.ai/api/v1", "perplexity/sonar-pro-search").prices
    assert prices.rates_microusd(TEXT_KINDS, 0, {}, datetime.now(UTC))[0] >= 18_000
