"""Example and property tests for parsing bind addresses and node URLs."""

from __future__ import annotations

import pytest
from hypothesis import given, seed
from hypothesis import strategies as st

from maxwell.errors import ConfigError
from maxwell.node.http.bind_address import BindAddress, parse_bind_address
from maxwell.records.api.node_address import Address, find_node
from maxwell.util.ip_classification import is_loopback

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
def test_bind_address_is_parsed(text: str, host: str, port: int) -> None:
    assert parse_bind_address(text) == BindAddress(host, port)


@pytest.mark.parametrize(
    ("text", "hint"),
    [
        ("https://0.0.0.0:7654", "omit the scheme"),
        ("::1:7654", "in brackets"),
        ("[box]:1", "such as"),
        ("box:99999", "from 0 to 65535"),
        ("70000", "from 0 to 65535"),
        ("box:", "from 0 to 65535"),
        ("", "such as"),
        ("a b:1", "such as"),
    ],
)
def test_invalid_bind_address_is_rejected(text: str, hint: str) -> None:
    with pytest.raises(ConfigError) as refused:
        parse_bind_address(text)
    assert hint in str(refused.value.hint)


@seed(15)
@given(st.one_of(st.text(), st.text("[]:0123456789abcdefx.%-/ "), hosts))
def test_bind_address_round_trips_or_is_rejected(text: str) -> None:
    try:
        place = parse_bind_address(text)
    except ConfigError:
        pass
    else:
        assert parse_bind_address(str(place)) == place


@seed(15)
@given(hosts, ports, tokens, st.binary(min_size=32, max_size=32) | st.just(b""))
def test_node_url_round_trips(host: str, port: int, token: str, fingerprint: bytes) -> None:
    address = Address(
        host=host, port=port, token=token, is_remote=True, fingerprint=fingerprint.hex()
    )
    assert find_node(address.full_url, {}) == address
    assert token not in str(address)


@seed(15)
@given(st.text(), st.sampled_from(["http://", "https://", "https://x/", "https://x#", "ftp://"]))
def test_accepted_url_is_https_or_loopback(text: str, start: str) -> None:
    try:
        address = find_node(f"{start}{text}", {})
    except ConfigError:
        pass
    else:
        assert address.is_remote or is_loopback(address.host)


def test_remote_plain_http_url_is_rejected() -> None:
    for text in ("http://192.0.2.1:7654", "http://box.example", "http://127.0.0.1.example"):
        with pytest.raises(ConfigError, match="send the token unencrypted") as refused:
            find_node(f"{text}/?token=secret", {})
        assert "secret" not in refused.value.message


@pytest.mark.parametrize("field", ["token", "grant"])
@pytest.mark.parametrize("text", ["secret\nsecret", "secret…"])
def test_credential_that_cannot_be_sent_is_rejected_without_being_shown(
    field: str, text: str
) -> None:
    with pytest.raises(ConfigError, match=f"invalid {field}") as raised:
        _ = Address(**{field: text}).headers
    assert "secret" not in raised.value.message
