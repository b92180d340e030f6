"""Tests tariff file parsing and that a call's cost never exceeds its reservation."""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from maxwell.errors import ConfigError
from maxwell.gateway.shared.tariff_file import read_tariff_file, tariff_file
from maxwell.gateway.worker.parsing.model_request import parse_request
from maxwell.gateway.worker.pricing.cost_bounds import CostBound
from maxwell.gateway.worker.pricing.model_rate_lookup import Tariff
from maxwell.gateway.worker.protocols.base import ApiAdapter
from maxwell.gateway.worker.serving.routes import CHAT, MESSAGES
from support.gateway.request_bodies import body

MODELS = [
    ("gpt-4o-mini", CHAT),
    ("gpt-6-sol", CHAT),
    ("claude-sonnet-4-5", MESSAGES),
    ("claude-haiku-5-5", MESSAGES),
]
NOW = datetime(2026, 12, 1, 12, tzinfo=UTC)
TARIFF = Tariff({}, "tariff.toml")


@settings(derandomize=True, max_examples=80)
@given(
    st.sampled_from(MODELS),
    st.sampled_from([0, 1_000, 300_000]),
    st.sampled_from([None, 1, 777, 50_000]),
    st.sampled_from(["", "priority", "flex"]),
    st.integers(1, 4),
    st.tuples(*[st.integers(0, 100)] * 4),
)
def test_reservation_covers_any_usage(
    model: tuple[str, ApiAdapter],
    length: int,
    limit: int | None,
    tier: str,
    choices: int,
    percents: tuple[int, ...],
) -> None:
    name, api = model
    more: dict[str, object] = {"messages": [{"role": "user", "content": "x" * length}]}
    more |= {"service_tier": tier} if tier else {}
    more |= {"n": choices} if api is CHAT else {"cache_control": {"ttl": "1h"}}
    request = parse_request(api, body(**more, model=name, max_tokens=limit))
    terms = TARIFF.terms(name, "openai", "https://api.openai.com/v1")
    bound = CostBound(
        request, lambda _: terms, request.input_tokens, [request.context], NOW, has_limit=True
    )
    tokens = (bound.shortest + bound.longest) // 2
    reserved = bound.amount(tokens)
    assert bound.affordable(reserved) == tokens
    read, cached, kept, written = percents
    # The provider rejects input that exceeds the context window.
    inputs = min(request.input_tokens, terms.context_window or 10**9) * read // 100
    counts = {
        "input_tokens": inputs,
        "cache_read_tokens": inputs * cached // 200,
        "cache_write_tokens": inputs * kept // 200,
        "output_tokens": tokens * request.choices * written // 100,
    }
    assert terms.prices.cost_microusd(counts, request.context, NOW) <= reserved.cost_microusd
    assert terms.energy_uj(inputs, counts["output_tokens"], request.choices) <= reserved.energy_uj


@pytest.mark.parametrize(
    ("model", "provider", "usd_per_million", "has_energy"),
    [
        ("claude-sonnet-4-5", "openai", 15, True),
        ("anthropic/claude-sonnet-4.5", "openrouter", 15, True),
        ("openai/gpt-4o", "openai", 10, True),
        ("gpt-4o", "anthropic", 10, True),
        ("models/gemini-2.5-flash", "openai", 2.5, True),
        ("o3", "azure", 8, False),
        ("deepseek-r1:8b", "ollama", 0, False),
    ],
)
def test_models_are_found_by_name(model, provider, usd_per_million, has_energy) -> None:
    terms = TARIFF.terms(model, provider, "http://127.0.0.1:1")
    counts = {"input_tokens": 0, "output_tokens": 1}
    assert terms.prices.cost_microusd(counts, {}, NOW) == usd_per_million
    assert terms.joules.is_default != has_energy


def test_ollama_cloud_models_are_not_free() -> None:
    assert TARIFF.terms("big:cloud", "ollama", "http://127.0.0.1:11434").prices is None
    assert TARIFF.terms("big", "ollama", "https://ollama.com").prices is None


def test_custom_tariff_file(tmp_path: Path) -> None:
    file = tmp_path / "tariff.toml"
    file.write_bytes(
        b"\xef\xbb\xbf# ours\r\n"
        b'"Llama3.2:3b" = { input = "0 USD", output = "0 USD", output_energy = "0.5 J" }\r\n'
        b'["gpt-4o-mini"]\r\noutput_energy = "0.25 J"\r\ncall_energy = "3 J"\r\n'
    )
    tariff = Tariff(read_tariff_file(file, wanted=True), str(file))
    counts = {"input_tokens": 1_000, "output_tokens": 100}
    own = tariff.terms("llama3.2:3B", "openai", "http://localhost:11434/v1")
    assert own.energy_uj(1_000, 100, 1) == 50_000_000
    assert own.prices.cost_microusd(counts, {}, NOW) == 0
    mixed = tariff.terms("gpt-4o-mini", "openai", "https://api.openai.com/v1")
    assert mixed.energy_uj(1_000, 100, 1) == 28_000_000
    assert mixed.prices.cost_microusd(counts, {}, NOW) == 210
    assert (mixed.energy_source, mixed.cost_source[:12]) == ("own table", "genai-prices")


@pytest.mark.parametrize(
    ("text", "code", "says"),
    [
        (
            'gpt-4.1 = { output_energy = "1 J" }',
            "MX1001",
            'quote names that contain a dot: "gpt-4.1"',
        ),
        ('m = { input = "1 USD" }', "MX1003", "output"),
        ('m = { input = 1, output = "1 USD" }', "MX1005", "1 USD"),
        ('m = { outputenergy = "1 J" }', "MX1001", "output_energy"),
        ("m = 3", "MX1004", "one line"),
        ("m = {}", "MX1003", "output_energy"),
        ("m = ", "MX1002", "invalid value in column 5"),
    ],
)
def test_invalid_tariff_entry_is_reported(tmp_path: Path, text: str, code: str, says: str) -> None:
    file = tmp_path / "tariff.toml"
    file.write_text(text)
    with pytest.raises(ConfigError, match=r"tariff\.toml") as caught:
        read_tariff_file(file, wanted=True)
    assert caught.value.code == code
    assert says in f"{caught.value.message} {caught.value.hint}"


INVALID_TARIFF = """
a = 3
b = { input = "1 USD", outptu = "2 USD", output_energy = "1" }
"c" = { output = "2", input = 1 }
gpt-4.1 = { output_energy = "1 J" }
good = { output_energy = "1 J" }
[d]
source = "me"
[e]
output = "1 USD"
call_energy = "x J"
"""
LINES = {
    2: ["one line"], 3: ["outptu", "no unit"], 4: ["1 USD", "2 USD"], 5: ['"gpt-4.1"'],
    7: ["says nothing"], 9: ["'input' is missing"], 11: ["x J"],
}  # fmt: skip


def test_all_tariff_errors_are_reported_with_line_numbers(tmp_path: Path) -> None:
    file = tmp_path / "tariff.toml"
    file.write_text(INVALID_TARIFF)
    with pytest.raises(ConfigError) as caught:
        read_tariff_file(file, wanted=True)
    found = [caught.value, *caught.value.more]
    expected = [(line, words) for line, all_words in LINES.items() for words in all_words]
    assert len(found) == len(expected), [error.message for error in found]
    for error, (line, words) in zip(found, expected, strict=True):
        assert error.message.startswith(f"{file}:{line}: ")
        assert words in f"{error.message} {error.hint}"


@pytest.mark.parametrize("keys", ['output = "20 USD"', 'input = "5 USD"'])
def test_hint_for_a_missing_price_suggests_no_amount(tmp_path: Path, keys: str) -> None:
    with pytest.raises(ConfigError) as caught:
        read_entries(tmp_path, ("new-model", keys))
    assert '"… USD", the price of a million' in caught.value.hint


def test_tariff_file_location(tmp_path: Path) -> None:
    assert tariff_file({"MAXWELL_TARIFF": "/a/b.toml"}) == Path("/a/b.toml")
    assert tariff_file({}).name == "tariff.toml"
    assert read_tariff_file(tmp_path / "none.toml", wanted=False) == {}
    with pytest.raises(ConfigError, match="failed to read tariff"):
        read_tariff_file(tmp_path / "none.toml", wanted=True)


def read_entries(tmp_path: Path, *entries: tuple[str, int | str]) -> tuple[Tariff, list[str]]:
    """Reads a tariff with one line per entry: a name, and a price in USD or the table's keys."""
    file = tmp_path / "tariff.toml"
    lines = [
        f'"{name}" = {{ input = "{keys} USD", output = "0 USD" }}'
        if isinstance(keys, int)
        else f'"{name}" = {{ {keys} }}'
        for name, keys in entries
    ]
    file.write_text("\n".join(lines))
    warnings: list[str] = []
    tariff = Tariff(read_tariff_file(file, wanted=True, warn=warnings.append), str(file))
    return tariff, [text.replace(str(file), "FILE") for text in warnings]


def price(tariff: Tariff, name: str, **context: str) -> int:
    return tariff.terms(name, "openai", "").prices.cost_microusd({"input_tokens": 1}, context, NOW)


@pytest.mark.parametrize(
    ("name", "keys", "says"),
    [
        ("house", 1, "and 'House' (FILE:1) differ only in case"),
        ("HOUSE@Fast", 1, "and 'house@fast' (FILE:2) differ only in case"),
        ("house@priority", 1, "and 'house@fast' (FILE:2) give one tier two prices"),
        ("house@prioirty", 1, "did you mean 'priority'?"),
        ("house@prio", 1, "did you mean 'priority'?"),
        ("house@Felx", 1, "did you mean 'flex'?"),
        ("house@ flex", 1, "did you mean 'flex'?"),
        ("m@ultra", 1, "did you mean 'ultrafast'?"),
        ("house@batch", 1, "'batch' is not a service tier"),
        ("m@batch", 1, "'batch' is not a service tier"),
        ("house@turbo", 1, "'turbo' is not a service tier"),
        ("house ", 1, "spaces"),
        ("huose@flex", 1, "without a price for 'huose'"),
        ("house@flex", 'call_energy = "1 J"', "without a price for 'house@flex'"),
    ],
)
def test_doubtful_entry_warns_and_the_others_stay(
    tmp_path: Path, name: str, keys: int | str, says: str
) -> None:
    tariff, (warning,) = read_entries(tmp_path, ("House", 4), ("house@fast", 8), (name, keys))
    assert warning.startswith(f"FILE:3: {name!r} ")
    assert says in warning
    assert (price(tariff, "House"), price(tariff, "House", speed="fast")) == (4, 8)


@pytest.mark.parametrize("step", [1, -1])
def test_exact_spelling_is_billed_or_else_the_dearer(tmp_path: Path, step: int) -> None:
    entries = [("House", 4), ("house", 1), ("hOUSE", 'call_energy = "1 J"')]
    entries += [("house@fast", 8), ("House@fast", 7), ("house@priority", 9)]
    tariff, _ = read_entries(tmp_path, *entries[::step])
    names = ("House", "house", "house:latest", "HOUSE", "hOUSE")
    assert [price(tariff, name) for name in names] == [4, 1, 1, 4, 4]
    assert [price(tariff, name, service_tier="fast") for name in names] == [7, 8, 8, 8, 8]
    assert price(tariff, "house", service_tier="priority") == 9


@pytest.mark.parametrize(
    "name",
    ["house@20250514", "house@latest", "house@stable", "house@q4_k_m", "@cf/meta/llama", "@flex"],
)
def test_model_name_may_contain_an_at_sign(tmp_path: Path, name: str) -> None:
    tariff, warnings = read_entries(tmp_path, ("house", 4), (name, 2))
    assert (price(tariff, name), warnings) == (2, [])


def test_equal_duplicates_and_a_model_named_like_a_tier_are_accepted(tmp_path: Path) -> None:
    own = 'model = "x@flux", input = "3 USD", output = "0 USD"'
    entries = [("m", 1), ("M", 1), ("m@fast", 2), ("m@priority", 2), ("x@flux", own)]
    tariff, warnings = read_entries(tmp_path, *entries)
    assert not warnings
    for name, context, cost in [("M", {}, 1), ("m", {"speed": "fast"}, 2), ("x@flux", {}, 3)]:
        assert price(tariff, name, **context) == cost


@pytest.mark.parametrize(
    ("model", "tier", "usd"),
    [
        ("gpt-4.1", "", 100),
        ("GPT-4.1-nano", "", 100),
        ("gpt-4.1-mini", "", 50),
        ("gpt-4.1-mini-2025-04-14", "", 50),
        ("gpt-4.1-nano", "priority", 200),
        ("acme/big-mini", "", 7),
        ("gpt-4o", "", 2.5),
        ("unlisted", "", 1),
    ],
)
def test_wildcard_yields_to_exact_names_and_longer_patterns(tmp_path, model, tier, usd):
    entries = {"*": 1, "*-mini": 7, "gpt-4.1*": 100, "gpt-4.1*@priority": 200, "gpt-4.1-mini": 50}
    tariff, warnings = read_entries(tmp_path, *entries.items())
    prices = tariff.terms(model, "openai", "").prices
    assert prices.cost_microusd({"input_tokens": 1}, {"service_tier": tier}, NOW) == usd
    assert warnings == []


def test_unsupported_wildcard_causes_a_warning(tmp_path):
    _, (warning,) = read_entries(tmp_path, ("gpt-4.?", 1))
    assert "the only wildcard is *" in warning


@pytest.mark.parametrize("value", ['"30k"', "3e4", '"30000"', '"0.03 M"'])
def test_limit_may_be_text(tmp_path: Path, value: str) -> None:
    (file := tmp_path / "t.toml").write_text(
        f"a.tokens_per_minute = {value}\nb.tokens_per_minute = 30000"
    )
    entries = read_tariff_file(file, wanted=True)
    assert entries["a"] == entries["b"]


@pytest.mark.parametrize("value", ['"30.000"', "1.5", "true", "inf", '"many"'])
def test_unclear_limit_points_to_the_tariff_keys(tmp_path: Path, value: str) -> None:
    (file := tmp_path / "t.toml").write_text(f"a.tokens_per_minute = {value}")
    with pytest.raises(ConfigError) as raised:
        read_tariff_file(file, wanted=True)
    assert "model-gateway" in str(raised.value.hint)


@pytest.mark.parametrize("name", ["openai/gpt-4.1", "openai/*", "groq/gpt-4.1", "o*", "openai"])
def test_limit_that_names_the_provider_applies_or_warns(tmp_path: Path, name: str) -> None:
    (file := tmp_path / "t.toml").write_text(f'"{name}".requests_per_minute = 3')
    warnings: list[str] = []
    tariff = Tariff(read_tariff_file(file, wanted=True, warn=warnings.append), str(file))
    assert bool(tariff.terms("gpt-4.1", "openai", "").limits) == name.startswith("openai/")
    assert bool(warnings) == (name == "openai")
