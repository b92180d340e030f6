"""Tests token, cookie, `Origin` and `Host` checks on the API's loopback listener."""

from __future__ import annotations

import pytest

from daemon.fake_engine import TOKEN, ApiFixture, Client


@pytest.fixture
def web(served: ApiFixture) -> Client:
    served.clients.append(Client(port=served.port))
    return served.clients[-1]


def test_bearer_token_is_required(web: Client) -> None:
    assert web.ask("GET", "/v1/node", Authorization=f"Bearer {TOKEN}")[0] == 200
    for headers in ({}, {"Authorization": "Bearer x"}, {"Authorization": TOKEN}, {"Cookie": "=;;"}):
        status, body = web.ask("GET", "/v1/node", **headers)
        assert status == 401
        assert b"MX2004" in body
    # Tokens in URLs leak into browser history and logs, so only the web UI accepts them.
    assert web.ask("GET", f"/v1/node?token={TOKEN}")[0] == 401


def test_cookie_login_requires_same_origin_writes(web: Client, served: ApiFixture) -> None:
    assert web.ask("GET", "/")[0] == 401
    assert web.ask("GET", "/?token=wrong")[0] == 401
    web.request("GET", f"/?token={TOKEN}")
    answer = web.getresponse()
    assert b"url=/" in answer.read()
    cookie, *flags = answer.headers["set-cookie"].split("; ")
    assert {"HttpOnly", "SameSite=Strict"} <= set(flags)
    status, page = web.ask("GET", "/", Cookie=f"other=1; {cookie}")
    assert status == 200
    assert b"<title>Maxwell" in page
    served.engine.add("a")
    kill = "/v1/processes/a/kill"
    for origin, expected in (
        (None, 403),
        ("http://evil.example", 403),
        ("http://localhost:1", 403),
        (f"http://localhost:{served.port}", 200),
    ):
        headers = {"Cookie": cookie} | ({"Origin": origin} if origin else {})
        assert web.ask("POST", kill, **headers)[0] == expected, origin


@pytest.mark.parametrize(
    ("host", "expected"),
    [
        ("localhost", 200),
        ("LOCALHOST:9", 200),  # through a tunnel
        ("127.0.0.1:8080", 200),
        ("[::1]:8080", 200),
        ("evil.example", 403),
        ("localhost.evil.example:80", 403),
        ("", 403),
    ],
)
def test_non_local_host_header_is_rejected(web: Client, host: str, expected: int) -> None:
    status, _ = web.ask("GET", "/v1/node", Host=host, Authorization=f"Bearer {TOKEN}")
    assert status == expected


def test_web_ui_has_strict_csp(web: Client) -> None:
    web.request("GET", "/", headers={"Authorization": f"Bearer {TOKEN}"})
    answer = web.getresponse()
    answer.read()
    policy = answer.headers["content-security-policy"]
    assert "default-src 'none'" in policy
    assert "unsafe" not in policy
