"""Energy counts uncached input, cached input and output, within the printed uncertainty."""

import re

import pytest

from maxwell.gateway.worker.pricing.model_rate_lookup import Tariff
from maxwell.records.model_bill import ModelBill
from maxwell.views.model_call_format import omissions
from support.gateway.harness import KILOJOULE
from support.gateway.session import session

INPUT, CACHED, OUTPUT = 17_000, 16_150, 280


@pytest.mark.parametrize(
    ("model", "uncached_kj", "cached_kj"),
    [
        # Derived from the sources that the gateway's reference page cites.
        ("meta-llama/Meta-Llama-3.1-70B-Instruct", 3.4, 1.0),
        ("meta-llama/Meta-Llama-3.1-405B-Instruct", 21, 4.6),
        ("llama-3.1-405b", 21, 4.6),
        ("Qwen/Qwen3-235B-A22B", 3.2, 0.94),
        ("llama-4-maverick", 1.4, 0.44),
        ("deepseek-chat", 4.5, 0.37),
        ("gpt-4o", 15, 1.4),
    ],
)
def test_published_estimates_lie_within_the_printed_uncertainty(model, uncached_kj, cached_kj):
    terms = Tariff({}, "").terms(model, "openai", "")
    factor = int(re.search(r"within a factor of (\d+)", terms.energy_source)[1])
    for cached, published_kj in ((0, uncached_kj), (CACHED, cached_kj)):
        estimate_kj = terms.energy_uj(INPUT, OUTPUT, 1, cached) / KILOJOULE
        assert 1 / factor < estimate_kj / published_kj < factor


@pytest.mark.slow
def test_uncached_call_costs_twice_a_cached_one_with_every_listed_model():
    from ecologits.model_repository import models

    tariff = Tariff({}, "")
    for name in ("unlisted", *(model.name for model in models.list_models())):
        terms = tariff.terms(name, "openai", "")
        assert terms.energy_uj(INPUT, OUTPUT, 1, 0) >= 2 * terms.energy_uj(INPUT, OUTPUT, 1, CACHED)


@pytest.mark.parametrize(
    ("keys", "joules"),
    [
        ('input_energy = "0.1 J", cached_input_energy = "0.01 J"', 10 + 9),
        ('input_energy = "0.1 J"', 100),
        ("", 0),
    ],
)
def test_tariff_sets_each_rate_and_older_files_keep_their_meaning(tmp_path, keys, joules):
    tariff = tmp_path / "tariff.toml"
    tariff.write_text(f'"gpt-4o" = {{ {keys + "," if keys else ""} output_energy = "1 J" }}')
    with session(None, 10 * KILOJOULE, tariff=tariff, cached_tokens=900) as s:
        s.call("chat", "word" * 999)
    (record,) = s.records()
    assert record.used.energy_uj == (100 + joules) * 1_000_000
    assert record.unrated_tokens == (0 if keys else 1_000)


def test_embedding_gets_a_labelled_default_under_an_energy_limit():
    with session(None, KILOJOULE) as s:
        assert s.call("embeddings", "word" * 1_000).status_code == 200
    (record,) = s.records()
    assert record.used.energy_uj == 4_000_000
    assert record.energy_source == "default estimate, within a factor of 20"


def test_only_a_stored_bill_says_that_it_ignores_input():
    current = Tariff({}, "").terms("gpt-4o", "openai", "").energy_source
    old, new = (
        omissions([ModelBill(provider="openai", model="m", input_tokens=9, energy_source=source)])
        for source in ("ecologits 0.11.3, ±26 %", current)
    )
    assert old == ["not counted: the energy of 9 input tokens, which ecologits ignores"]
    assert new == []
