"""Which price list is in use, what is corrected in it, and what the bill says about it."""

import json
import os
import random
import re
from datetime import UTC, date, datetime, timedelta

import msgspec
import pytest

from maxwell.errors import ConfigError
from maxwell.gateway.shared.price_list import checks, contents, selection, updates
from maxwell.gateway.shared.price_list.contents import package_list, parse_list
from maxwell.gateway.shared.price_list.selection import select_list
from maxwell.gateway.shared.price_list.storage import StoredList, list_path, write_list
from maxwell.gateway.worker.pricing.model_rate_lookup import Tariff
from maxwell.records.model_bill import OLD_PRICES_LABEL, cost_labels, omitted_costs
from maxwell.records.price_labels import DAMAGED_LIST_LABEL
from support.price_lists import CORRECTED_USD, PublishedList, listed_usd

TODAY = datetime.now(UTC).date()


@pytest.fixture(autouse=True)
def data_directory(tmp_path, monkeypatch):
    monkeypatch.setenv("MAXWELL_DATA_DIR", str(tmp_path))


def unchecked(published, fetched=None, package_version="0.0.1"):
    providers = msgspec.Raw(json.dumps(published.providers).encode())
    return StoredList(providers=providers, fetched=fetched, package_version=package_version)


def only(*names):
    """Returns a list with only these providers, which is quick to parse."""
    published = PublishedList()
    published.providers[:] = map(published.provider, names)
    return published


def labels(model, provider, address="", prices=None):
    return cost_labels(Tariff({}, "", prices).terms(model, provider, address).cost_source)


def test_corrections_apply_to_any_list_that_has_the_wrong_values():
    other_list = parse_list(unchecked(only("deepseek", "mistral", "together")))
    assert listed_usd(None) == listed_usd(other_list) == CORRECTED_USD
    assert labels("mistral-medium", "mistral") == ["corrected"]


def test_corrections_end_when_the_list_changes_their_values():
    published = only("deepseek", "mistral", "together")
    for provider, model in map(str.split, CORRECTED_USD):
        published.price(provider, model, 0.125, 0.25)
    published.model("mistral", "mistral-large")["match"] = {"equals": "mistral-large"}
    assert set(listed_usd(parse_list(unchecked(published))).values()) == {"0.125 0.25"}


def test_listed_search_fee_replaces_the_correction():
    published = only("x-ai").price("x-ai", "grok-4", 3, 15, web_searches_kcount=7)
    terms = Tariff({}, "", parse_list(unchecked(published))).terms("grok-4", "xai", "")
    assert terms.prices.search_microusd(datetime.now(UTC), is_preview=False) == 7_000


def test_correction_leaves_a_later_period_alone():
    published = only("deepseek")
    entry = published.model("deepseek", "deepseek-v3.2")
    later = {"constraint": {"start_date": "2100-01-01"}, "prices": {"input_mtok": 1}}
    entry["prices"] = [{"prices": entry["prices"]}, later]
    tariff = Tariff({}, "", parse_list(unchecked(published)))
    prices = tariff.terms("deepseek-v3.2", "deepseek", "").prices
    times = (datetime(year, 1, 1, tzinfo=UTC) for year in (2099, 2100))
    assert [prices.cost_microusd({"input_tokens": 100}, {}, at) for at in times] == [28, 100]


@pytest.mark.parametrize(
    ("model", "provider", "address", "label"),
    [
        ("gemini-3.8-flash-image", "gemini", "", "gemini-3.8-flash"),
        ("claude-sonnet-4-5-turbo", "anthropic", "", "claude-sonnet-4-5"),
        ("glm-4-plus", "openai", "https://api.novita.ai/openai", "GLM-4-Plus at zhipuai"),
        ("gpt-5", "openai", "https://new-host.example/v1", "gpt-5 at openai"),
        ("gpt-5", "lab", "http://127.0.0.1:1/v1", "gpt-5 at openai"),
        ("claude-sonnet-4-6", "groq", "", "claude-sonnet-4-6 at anthropic"),
    ],
)
def test_price_of_a_similar_name_is_labelled(model, provider, address, label):
    assert labels(model, provider, address) == [f"priced as {label}"]


@pytest.mark.parametrize(
    ("model", "provider", "address"),
    [
        ("gpt-4o-2024-08-06", "openai", "https://api.openai.com/v1"),
        ("gpt-5.2-20251211", "openai", "http://127.0.0.1:1/v1"),
        ("gpt-5", "openai", "https://eu.api.openai.com/v1"),
        ("gpt-5", "azure", "https://a.openai.azure.com"),
        ("ft:gpt-4o-mini-2024-07-18:org::abc", "openai", ""),
        ("claude-sonnet-4-5-20250929", "anthropic", "https://api.anthropic.com"),
        ("us.anthropic.claude-sonnet-4-5-20250929-v1:0", "bedrock", ""),
        ("gemini-flash-latest", "gemini", ""),
        ("gemini-3.8-flash-preview-11-2026", "gemini", ""),
        ("openai/gpt-4o", "openai", "https://openrouter.ai/api/v1"),
        ("mistral-small", "mistral", ""),
    ],
)
def test_snapshot_or_listed_alias_is_not_labelled(model, provider, address):
    terms = Tariff({}, "").terms(model, provider, address)
    assert terms.cost_source == package_list().source


def test_rate_that_the_package_cannot_apply_is_named_and_never_taken_as_free():
    published = only("openai").price("openai", "partly", 1, 2, holograms_kcount=3)
    published.price("openai", "wholly", 0, 0).model("openai", "wholly")["prices"] = {"other": 3}
    tariff = Tariff({}, "", parse_list(unchecked(published)))
    source = tariff.terms("partly", "openai", "").cost_source
    assert omitted_costs(source) == ["the rate holograms_kcount"]
    assert tariff.terms("wholly", "openai", "").prices is None


def test_list_is_dated_by_its_content_so_a_new_installation_can_be_old():
    published = only("openai")
    days = ("2031-03-01", "2031-03-04", "2031-03-06", "2031-12-31", "2032-01-01", "2031-02-30")
    published.provider("openai")["price_comments"] = " and ".join(days)
    prices = parse_list(unchecked(published))
    assert prices.dated == date(2031, 3, 6)
    assert cost_labels(prices.on_day(date(2031, 5, 5)).source) == []
    assert cost_labels(prices.on_day(date(2031, 5, 6)).source) == [OLD_PRICES_LABEL]
    assert parse_list(unchecked(published, fetched=TODAY)).dated == TODAY


def test_pinned_package_is_dated_shortly_before_its_release():
    released = {"0.4.2": date(2026, 12, 28)}[contents.package_version()]
    assert released - timedelta(days=7) <= package_list().dated <= released


def test_stored_list_gives_way_only_to_a_package_that_is_newer_and_came_later():
    older = only("openai")
    write_list(list_path(), unchecked(older, package_version=selection.package_version()))
    assert select_list(list_path()).is_stored
    write_list(list_path(), unchecked(older))
    assert select_list(list_path()).prices is package_list()
    assert "the package is newer" in updates.current_status().warning
    older.provider("openai")["price_comments"] = "2031-03-01, 2031-03-02 and 2031-03-03"
    write_list(list_path(), unchecked(older))
    assert select_list(list_path()).is_stored


def test_any_damage_to_the_stored_file_is_noticed():
    write_list(list_path(), unchecked(only("cerebras"), TODAY, selection.package_version()))
    intact, in_use = list_path().read_bytes(), select_list(list_path()).prices
    chance = random.Random(1)
    for _ in range(100):
        at = chance.randrange(len(intact))
        changed = intact[:at] + bytes([intact[at] ^ 1 << chance.randrange(8)]) + intact[at + 1 :]
        list_path().write_bytes(chance.choice([changed, intact[:at]]))
        kept = select_list(list_path(), in_use)
        assert kept.prices.source == f"{in_use.source}; {DAMAGED_LIST_LABEL}"
        assert str(list_path()) in kept.warning
    assert (
        select_list(list_path()).prices.source == f"{package_list().source}; {DAMAGED_LIST_LABEL}"
    )


def test_user_without_a_home_has_the_prices_of_the_package(monkeypatch):
    monkeypatch.delenv("MAXWELL_DATA_DIR")
    for name in ("HOME", "XDG_DATA_HOME"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(os, "getuid", lambda: 54_321)
    assert list_path().is_relative_to("/nonexistent")
    assert select_list(list_path()) == (package_list(), False, "")


def edited(**fields):
    published = PublishedList()
    published.model("anthropic", "claude-sonnet-4-6").update(fields)
    return published.encode()


def without_models(provider):
    published = PublishedList()
    del published.provider(provider)["models"][2:]
    return published.encode()


DAMAGE = {
    "it is empty": lambda: b" \n",
    "web page": lambda: b"<!DOCTYPE html><title>Sign in</title>",
    "cut short": lambda: PublishedList().encode()[:-1],
    "not JSON": lambda: b"[" * 1_000_000,
    "no array of providers": lambda: b'{"error": "not found"}',
    "no prices for openai, anthropic": lambda: b"[]",
    "0.name: Field required": lambda: b'[{"id": "openai"}]',
    "no prices for anthropic": lambda: only("openai").encode(),
    "twice": lambda: only("openai", "openai").encode(),
    "2 current models of openai": lambda: without_models("openai"),
    "is -3 USD": lambda: edited(prices={"input_mtok": -3}),
    "is 3000000 USD": lambda: edited(prices={"input_mtok": 3_000_000}),
    "Out of range": lambda: edited(prices={"input_mtok": float("nan")}),
    "input_mtok is 0.000003 USD, but": lambda: edited(prices={"input_mtok": 3e-6}),
    "input_mtok is 0 USD, but": lambda: edited(prices={}),
    "it has no prices$": lambda: edited(prices=[]),
    "Missing ancestor": lambda: edited(prices={"cache_read_mtok": 1}),
    "unterminated": lambda: edited(match={"regex": "("}),
    "more than 1,000,000 values": lambda: b"[" + b"{}," * 5_000_000 + b"{}]",
    "larger than 64 KiB": lambda: edited(prices=[{}] * 400_000),
    "too long to match": lambda: edited(match={"regex": "^([a-z0-9.-]+)+x$"}),
    "matches any name": lambda: edited(match={"contains": ""}),
    "cannot read it": lambda: edited(match={}),
    "context window is -1": lambda: edited(context_window=-1),
    "cannot be shown": lambda: edited(id="a\x1b[2J"),
}


@pytest.mark.slow
@pytest.mark.parametrize("reason", DAMAGE)
def test_damaged_list_is_refused(reason):
    with pytest.raises(ConfigError) as raised:
        updates.check_published(DAMAGE[reason](), is_fresh=False)
    assert raised.value.code == "MX1002"
    assert re.search(reason, raised.value.message), raised.value.message


@pytest.mark.slow
@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_list_as_an_editor_saves_it_is_the_same_list(encoding):
    published = PublishedList()
    saved = json.dumps(published.providers, indent=1).replace("\n", "\r\n").encode(encoding)
    expected = updates.check_published(published.encode(), is_fresh=False)
    assert updates.check_published(saved, is_fresh=False) == expected


def mutate(value, chance):
    """Replaces or removes one random part of a JSON value."""
    key = chance.choice(list(value) if isinstance(value, dict) else range(len(value)))
    if isinstance(value[key], dict | list) and value[key] and chance.random() < 0.85:
        mutate(value[key], chance)
    elif chance.random() < 0.2:
        del value[key]
    else:
        value[key] = chance.choice([None, True, -1, 1e300, 10**30, "", "(", [], [[]], {}, {"a": 1}])


@pytest.mark.slow
def test_mutated_list_is_refused_or_can_price_every_model(monkeypatch):
    monkeypatch.setattr(checks, "_REQUIRED", ["deepseek"])
    original, chance, accepted = json.dumps(only("deepseek").providers), random.Random(1), 0
    names = [model["id"] for model in json.loads(original)[0]["models"]]
    counts = {"input_tokens": 10, "cache_read_tokens": 5, "output_tokens": 10}
    for _ in range(500):
        mutate(providers := json.loads(original), chance)
        try:
            stored = updates.check_published(json.dumps(providers).encode(), is_fresh=False)
        except ConfigError:
            continue
        accepted += 1
        tariff = Tariff({}, "", parse_list(stored))
        for prices in filter(None, (tariff.terms(name, "deepseek", "").prices for name in names)):
            assert prices.cost_microusd(counts, {}, datetime.now(UTC)) >= 0
    assert 0 < accepted < 500


def with_pattern(pattern, count=1):
    published = only("deepseek")
    published.providers[0]["models"][0]["match"] = {"or": [{"regex": pattern}] * count}
    return unchecked(published)


@pytest.mark.parametrize(
    "pattern",
    [
        r"^(a|aa)+$",
        r"(?=(a*)*b)",
        r".*a.*b.*c",
        r"^(?:a?){40}b",
        "^" + "(|)" * 40 + "x",
        r"^(?:){4000000000}x",
        r"(?i)^(?:a+A)+$",
        r"^(?:\d+1)+x",
        r"^(a+)\1",
        "(" * 2_000 + ")" * 2_000,
    ],
)
def test_stored_list_with_a_slow_pattern_is_not_used(pattern):
    write_list(list_path(), with_pattern(pattern))
    selected = select_list(list_path())
    assert not selected.is_stored
    assert "the pattern" in selected.warning


@pytest.mark.parametrize(
    "pattern",
    [
        r"^([a-z]+\.)?claude-(\d+)-(\d+)-\d+$",
        r"^[a-z]+(-[a-z]+)*$",
        r"^gpt-.*-.*-mini$",
        "(?i)a.*b",
    ],
)
def test_patterns_are_limited_together(pattern):
    parse_list(with_pattern(pattern))
    with pytest.raises(ValueError, match="pattern"):
        parse_list(with_pattern(pattern, 10_000))


def test_pattern_that_means_contains_is_accepted():
    parse_list(with_pattern(".*opus.*"))


def test_pattern_of_an_address_is_limited():
    published = only("deepseek")
    published.providers[0]["api_pattern"] = "https://([a-z.]+)+x"
    with pytest.raises(ValueError, match="too long to match"):
        parse_list(unchecked(published))
