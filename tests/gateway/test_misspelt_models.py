"""The refusal of a model without a price suggests the name that was probably meant."""

import pytest

from maxwell.gateway.shared.error_responses import Refusal
from maxwell.gateway.worker.pricing import published_rates
from maxwell.gateway.worker.pricing.model_rate_lookup import Tariff


def refusal(model, provider="openai", address="", *, is_holder=False):
    tariff = Tariff({}, "tariff.toml")
    terms = tariff.terms(model, provider, address)
    with pytest.raises(Refusal) as caught:
        tariff.check_price(terms, model, provider, address, is_holder=is_holder)
    return caught.value.message


@pytest.mark.parametrize("is_holder", [False, True])
@pytest.mark.parametrize(
    ("model", "provider", "address", "meant"),
    [
        ("gpt-4.1-mni", "openai", "https://api.openai.com/v1", "gpt-4.1-mini"),
        ("gpt-4.1-mni", "openai", "http://127.0.0.1:8000/v1", "gpt-4.1-mini"),
        ("claude-sonet-4-5", "anthropic", "", "claude-sonnet-4-5"),
        ("gemini-2.5-flsh", "gemini", "", "gemini-2.5-flash"),
        ("openai/gpt-4.1-mni", "openai", "https://openrouter.ai/api/v1", "openai/gpt-4.1-mini"),
    ],
)
def test_suggestion_is_in_the_sentence_that_summaries_quote(
    model, provider, address, meant, is_holder
):
    message = refusal(model, provider, address, is_holder=is_holder)
    assert f"(did you mean {meant!r}?)" in message.partition(". ")[0]


@pytest.mark.parametrize(
    ("model", "provider"),
    [
        pytest.param("mystery", "openai", id="unlike any"),
        pytest.param("claude-sonet-4-5", "openai", id="of another provider"),
        pytest.param("gpt-4.1-mni", "own_server", id="unlisted provider"),
        pytest.param("team-gpt-4.1-eu", "azure", id="deployment"),
        pytest.param("ft:gpt-4o", "openai", id="listed, but never matched"),
    ],
)
def test_other_names_get_no_suggestion(model, provider):
    assert "did you mean" not in refusal(model, provider)


def test_names_are_compared_only_for_the_first_refusal(monkeypatch):
    compared = []
    monkeypatch.setattr(published_rates, "near_miss", lambda word, _: compared.append(word))
    tariff = Tariff({}, "")
    terms = tariff.terms("gpt-4.1", "openai", "")
    tariff.check_price(terms, "gpt-4.1", "openai", "", is_holder=False)
    for _ in range(2):
        refusal("gpt-4.1-nnao")
    assert compared == ["gpt-4.1-nnao"]
