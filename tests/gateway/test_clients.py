"""Tests that the OpenAI and Anthropic SDKs work and are billed via the gateway."""

from __future__ import annotations

import anthropic
import openai
import pytest

from maxwell.gateway.engine.funds.budget import Purse
from maxwell.records.energy_cost_pair import NOTHING
from support.gateway.constant_calls import CHAT_MICROUSD, MINI, SENTENCE, SONNET, user_messages
from support.gateway.harness import KILOJOULE, StartRun
from support.scripted.constant_usage import ANTHROPIC_KEY, OPENAI_KEY, ConstantUsage


def test_non_streaming_responses(provider: ConstantUsage, start: StartRun) -> None:
    purse = Purse(100 * KILOJOULE, 500_000)
    with start(purse) as run:
        chat = run.openai().chat.completions.create(model=MINI, messages=user_messages("2+2?"))
        assert chat.choices[0].message.content == SENTENCE
        assert run.openai().responses.create(model=MINI, input="2+2?").output_text == SENTENCE
        message = run.anthropic().messages.create(
            model=SONNET, max_tokens=600, messages=user_messages("2+2?")
        )
        assert message.content[0].text == SENTENCE
        bill = run.close()
    assert [(b.model, b.calls, b.input_tokens, b.output_tokens) for b in bill] == [
        (MINI, 2, 2_000, 1_000),
        (SONNET, 1, 1_000, 500),
    ]
    assert bill[0].cost_microusd == 2 * CHAT_MICROUSD
    # 600 input tokens at 3, 400 cached at 0.30 and 500 output at 15 USD per million.
    assert bill[1].cost_microusd == 9_420
    assert bill[1].cached_tokens == 400
    assert "genai-prices" in bill[0].cost_source
    assert "ecologits" in bill[0].energy_source
    assert purse.spent.cost_microusd == sum(b.cost_microusd for b in bill)
    assert purse.spent.energy_uj == sum(b.energy_uj for b in bill) > KILOJOULE
    assert purse.reserved == NOTHING
    assert provider.seen[0].headers["authorization"] == f"Bearer {OPENAI_KEY}"
    assert provider.seen[-1].headers["x-api-key"] == ANTHROPIC_KEY
    assert run.gateway.key not in str([seen.headers for seen in provider.seen])


def test_streams_omit_usage_unless_requested(start: StartRun) -> None:
    with start(Purse(100 * KILOJOULE, 500_000)) as run:
        client = run.openai()
        chunks = list(
            client.chat.completions.create(model=MINI, messages=user_messages("?"), stream=True)
        )
        assert "".join(c.choices[0].delta.content or "" for c in chunks) == SENTENCE
        assert all("usage" not in c.model_fields_set for c in chunks)
        chunks = list(
            client.chat.completions.create(
                model=MINI,
                messages=user_messages("?"),
                stream=True,
                stream_options={"include_usage": True},
            )
        )
        assert chunks[-1].usage.total_tokens == 1_500
        with client.responses.stream(model=MINI, input="?") as stream:
            assert stream.get_final_response().output_text == SENTENCE
        with run.anthropic().messages.stream(
            model=SONNET, max_tokens=600, messages=user_messages("?")
        ) as stream:
            assert stream.get_final_text() == SENTENCE
        bill = run.close()
    assert [(b.calls, b.cost_microusd) for b in bill] == [(3, 3 * CHAT_MICROUSD), (1, 9_420)]


def test_tools(start: StartRun) -> None:
    schema = {"type": "object", "properties": {"a": {"type": "integer"}}}
    function = {"name": "add", "description": "adds", "parameters": schema}
    with start(Purse(100 * KILOJOULE, 500_000)) as run:
        chat = run.openai().chat.completions.create(
            model=MINI,
            messages=user_messages("use the tool"),
            tools=[{"type": "function", "function": function}],
        )
        assert chat.choices[0].message.tool_calls[0].function.name == "add"
        message = run.anthropic().messages.create(
            model=SONNET,
            max_tokens=600,
            messages=user_messages("use the tool"),
            tools=[{"name": "add", "description": "adds", "input_schema": schema}],
        )
        assert message.content[0].input == {"a": 2, "b": 2}


def test_embeddings_and_lists_of_models(start: StartRun, tmp_path) -> None:
    tariff = tmp_path / "tariff.toml"
    tariff.write_text('"text-embedding-3-small" = { input_energy = "2 mJ", source = "our meter" }')
    with start(Purse(KILOJOULE, 1_000), tariff=tariff) as run:
        client = run.openai()
        assert client.models.list().data[0].id == MINI
        assert run.anthropic().models.list().data
        found = client.embeddings.create(
            model="text-embedding-3-small", input=["a", "b"], encoding_format="float"
        )
        assert found.data[0].embedding == [0.5, 0.25]
        bill = run.close()
    assert [(b.model, b.cost_microusd, b.energy_uj) for b in bill] == [
        ("text-embedding-3-small", 1, 16_000)
    ]
    assert bill[0].energy_source == "own table: our meter"


@pytest.mark.parametrize("status", [400, 401, 429, 500])
def test_provider_errors_are_forwarded_and_not_billed(
    provider: ConstantUsage, start: StartRun, status: int
) -> None:
    purse = Purse(100 * KILOJOULE, 500_000)
    with start(purse) as run:
        with pytest.raises(openai.APIStatusError, match=f"error {status}") as caught:
            run.openai(max_retries=0).chat.completions.create(
                model=MINI, messages=user_messages(f"status {status}")
            )
        assert caught.value.status_code == status
        with pytest.raises(anthropic.APIStatusError, match=f"error {status}") as raised:
            run.anthropic(max_retries=0).messages.create(
                model=SONNET, max_tokens=9, messages=user_messages(f"status {status}")
            )
        assert raised.value.status_code == status
        bill = run.close()
    assert [(b.calls, b.failed, b.cost_microusd) for b in bill] == [(1, 1, 0), (1, 1, 0)]
    assert purse.spent == purse.reserved == NOTHING
    assert len(provider.seen) == 2


def test_exhausted_budget_returns_non_retryable_provider_error(
    provider: ConstantUsage, start: StartRun
) -> None:
    with start(Purse(100 * KILOJOULE, 10)) as run:
        # Retries are left enabled: the SDKs must not retry this error.
        with pytest.raises(openai.APIStatusError, match="budget does not allow") as caught:
            run.openai().chat.completions.create(model=MINI, messages=user_messages("?"))
        assert caught.value.status_code == 402
        assert caught.value.code == "insufficient_quota"
        with pytest.raises(anthropic.APIStatusError, match=r"0\.00001 USD are left") as raised:
            run.anthropic().messages.create(
                model=SONNET, max_tokens=600, messages=user_messages("?")
            )
        assert raised.value.body["error"]["type"] == "billing_error"
        bill = run.close()
    assert [(b.calls, b.refused) for b in bill] == [(0, 1), (0, 1)]
    assert provider.seen == []


def test_an_unlisted_model_is_refused_with_the_line_to_add(start: StartRun, tmp_path) -> None:
    with (
        start(Purse(100 * KILOJOULE, 500_000)) as run,
        pytest.raises(openai.BadRequestError) as caught,
    ):
        run.openai().chat.completions.create(model="our-own", messages=user_messages("?"))
    message = caught.value.body["message"]
    assert '/nonexistent/tariff.toml: "our-own" = { input = "… USD"' in message
    line = message.partition(".toml: ")[2].partition("}")[0].replace("…", "2") + "}"
    tariff = tmp_path / "tariff.toml"
    tariff.write_text(line)
    with start(Purse(100 * KILOJOULE, 500_000), tariff=tariff) as run:
        run.openai().chat.completions.create(model="our-own", messages=user_messages("?"))
        bill = run.close()
    assert [(b.cost_microusd, b.cost_source) for b in bill] == [(3_000, "own table")]
    assert bill[0].energy_source.startswith("default estimate")


def test_unsupported_features_are_rejected(provider: ConstantUsage, start: StartRun) -> None:
    with start(Purse(100 * KILOJOULE, 500_000)) as run:
        client = run.openai()
        with pytest.raises(openai.NotFoundError, match="/batches is not served"):
            client.batches.list()
        with pytest.raises(openai.BadRequestError, match="'mcp' is not served"):
            client.responses.create(model=MINI, input="?", tools=[{"type": "mcp"}])
        with pytest.raises(openai.AuthenticationError, match="invalid API key for this run"):
            client.with_options(api_key="sk-other").models.list()
    assert provider.seen == []


def test_provider_without_api_key_is_not_exposed(provider: ConstantUsage, start: StartRun) -> None:
    with start(Purse(KILOJOULE), {"OPENAI_BASE_URL": "", "OPENAI_API_KEY": ""}) as run:
        # Programs select a provider by which API key is set.
        assert "ANTHROPIC_API_KEY" in run.variables
        assert not [name for name in run.variables if name.startswith("OPENAI_")]
        address = f"{run.variables['MAXWELL_GATEWAY']}/openai/v1"
        client = openai.OpenAI(base_url=address, api_key=run.gateway.key)
        with client, pytest.raises(openai.AuthenticationError, match="set it before `maxwell run`"):
            client.chat.completions.create(model=MINI, messages=user_messages("?"))


def test_calls_go_through_the_callers_proxy(
    provider: ConstantUsage, start: StartRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("http_proxy", provider.environ["ANTHROPIC_BASE_URL"])
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    with start(Purse(None, 500_000), {"OPENAI_BASE_URL": "http://models.invalid/v1"}) as run:
        chat = run.openai().chat.completions.create(
            model=MINI, messages=user_messages("?"), max_tokens=9
        )
        assert chat.choices[0].message.content == SENTENCE
        run.anthropic().messages.create(model=SONNET, max_tokens=9, messages=user_messages("?"))
    assert [seen.target for seen in provider.seen] == [
        "http://models.invalid/v1/chat/completions",
        "/v1/messages",
    ]
