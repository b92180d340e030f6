"""Example and property tests for parsing bind addresses and node URLs."""

from __future__ import annotations

import pytest
from hypothesis import given, seed
from hypothesis import strategies as st

from maxwell.errors import ConfigError
from maxwell.serve.address import Address, find_node
from maxwell.serve.listen import Place, is_loopback, parse_place

hosts = st.one_of(
    st.ip_addresses().map(str),
    st.from_regex(r"[a-z][a-z0-9]{0,20}(-[a-z0-9]{1,9}){0,2}(\.[a-z]{2,9}){0,2}", fullmatch=True),
)
ports = st.integers(1, 65_535)
tokens = st.from_regex(r"[A-Za-z0-9._~+/-]{16,40}={0,2}", fullmatch=True)


@pytest.mark.parametrize(
    ("text", "host", "port"),
    [
        ("0.0.0.0:7654", "0.0.0.0", 7654),
        ("[::]:7654", "::", 7654),
        ("7654", "::", 7654),
        (":80", "::", 80),
        ("box.example:1", "box.example", 1),
        ("box.example", "box.example", 7654),
        ("[::1]", "::1", 7654),
        ("localhost:0", "127.0.0.1", 0),
    ],
)
def test_where_to_listen(text: str, host: str, port: int) -> None:
    assert parse_place(text) == Place(host, port)


@pytest.mark.parametrize(
    ("text", "hint"),
    [
        ("https://0.0.0.0:7654", "without https://"),
        ("::1:7654", "in brackets"),
        ("[box]:1", "such as"),
        ("box:99999", "up to 65535"),
        ("70000", "up to 65535"),
        ("box:", "up to 65535"),
        ("", "such as"),
        ("a b:1", "such as"),
    ],
)
def test_where_not_to(text: str, hint: str) -> None:
    with pytest.raises(ConfigError) as refused:
        parse_place(text)
    assert hint in str(refused.value.hint)


@seed(15)
@given(st.one_of(st.text(), st.text("[]:0123456789abcdefx.%-/ "), hosts))
def test_any_text_is_a_place_or_refused(text: str) -> None:
    try:
        place = parse_place(text)
    except ConfigError:
        pass
    else:
        assert parse_place(str(place)) == place


@seed(15)
@given(hosts, ports, tokens, st.binary(min_size=32, max_size=32) | st.just(b""))
def test_an_address_is_read_as_it_was_written(
    host: str, port: int, token: str, fingerprint: bytes
) -> None:
    there = Address(host=host, port=port, token=token, is_away=True, fingerprint=fingerprint.hex())
    assert find_node(there.whole, {}) == there
    assert token not in str(there)


@seed(15)
@given(st.text(), st.sampled_from(["http://", "https://", "https://x/", "https://x#", "ftp://"]))
def test_any_address_is_understood_or_refused_without_its_token(text: str, start: str) -> None:
    try:
        there = find_node(f"{start}{text}", {})
    except ConfigError:
        pass
    else:
        assert there.is_away or is_loopback(there.host)


def test_a_token_does_not_travel_in_the_clear() -> None:
    for text in ("http://192.0.2.1:7654", "http://box.example", "http://127.0.0.1.example"):
        with pytest.raises(ConfigError, match="readable on its way") as refused:
            find_node(f"{text}/?token=secret", {})
        assert "secret" not in refused.value.message
