"""Tests token and `Host` checks on the API's loopback listener."""

from __future__ import annotations

import asyncio
import re
from contextlib import closing

import pytest
from starlette.responses import Response

from maxwell.node.http.auth import TokenAuthMiddleware
from support.node.fake_engine import TOKEN, ApiFixture, Client, serving


@pytest.fixture
def web(served: ApiFixture) -> Client:
    served.clients.append(Client(port=served.port))
    return served.clients[-1]


def test_bearer_token_is_required(web: Client) -> None:
    assert web.ask("GET", "/v1/node", Authorization=f"Bearer {TOKEN}")[0] == 200
    for headers in ({}, {"Authorization": "Bearer x"}, {"Authorization": TOKEN}):
        status, body = web.ask("GET", "/v1/node", **headers)
        assert status == 401
        assert b"MX2004" in body
    # Tokens in URLs leak into browser history and logs, so only the web UI accepts them.
    assert web.ask("GET", f"/v1/node?token={TOKEN}")[0] == 401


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


def exchange(web: Client, path: str, headers: dict[str, str]) -> tuple[int, list[str], str]:
    web.request("GET", path, headers=headers)
    answer = web.getresponse()
    return answer.status, answer.headers.get_all("set-cookie", []), answer.read().decode()


@pytest.mark.parametrize(
    "browser", [{"Sec-Fetch-Site": "none"}, {"User-Agent": "Mozilla/5.0", "Accept-Language": "en"}]
)
def test_browser_gets_only_the_page_without_a_key(web: Client, browser: dict[str, str]) -> None:
    for path, status in (("/", 200), ("/v1/node", 401), ("/metrics", 401), ("/?token=x", 401)):
        assert exchange(web, path, browser)[0] == status
    assert exchange(web, "/", {})[0] == 401


@pytest.mark.parametrize("headers", [{}, {"Sec-Fetch-Site": "none"}])
def test_login_sets_no_cookie(web: Client, headers: dict[str, str]) -> None:
    assert exchange(web, f"/?token={TOKEN}", headers)[:2] == (200, [])


def test_browser_key_is_valid_only_on_its_port(web: Client, tmp_path_factory) -> None:
    page = exchange(web, f"/?token={TOKEN}&job=</script>", {"Sec-Fetch-Site": "none"})[2]
    assert (TOKEN in page, page.count("</script>")) == (False, 1)
    (key,) = re.findall("[0-9a-f]{64}", page)
    assert web.ask("GET", "/v1/node", Authorization=f"Bearer {key}")[0] == 200
    with (
        serving(tmp_path_factory.mktemp("moved")) as moved,
        closing(Client(port=moved.port)) as client,
    ):
        for bearer, status in ((key, 401), (TOKEN, 200)):
            headers = {"Authorization": f"Bearer {bearer}", "Host": f"localhost:{web.port}"}
            assert exchange(client, "/v1/node", headers)[0] == status


def test_local_login_is_invalid_from_another_machine() -> None:
    def respond(client: str, query: str = "", **headers: str) -> dict:
        response = {}

        async def send(message: dict) -> None:
            response.update(message)

        scope = {"type": "http", "scheme": "https", "method": "GET", "path": "/"}
        scope |= {"client": (client, 1), "query_string": query.encode()}
        scope["headers"] = [(name.encode(), value.encode()) for name, value in headers.items()]
        asyncio.run(TokenAuthMiddleware(Response(), TOKEN, "::")(scope, None, send))
        return response

    login = respond("127.0.0.1", f"token={TOKEN}")
    (key,) = re.findall("[0-9a-f]{64}", login["body"].decode())
    responses = [respond(peer, authorization=f"Bearer {key}") for peer in ("::1", "192.0.2.1")]
    assert [response["status"] for response in responses] == [200, 401]
