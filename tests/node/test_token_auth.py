"""Tests token, cookie, `Origin` and `Host` checks on the API's loopback listener."""

from __future__ import annotations

import asyncio
import re
import urllib.request
from contextlib import closing
from http.cookiejar import CookieJar

import pytest
from starlette.responses import Response

from maxwell.node.http.auth import TokenAuthMiddleware
from node.fake_engine import TOKEN, ApiFixture, Client, serving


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


def exchange(web: Client, path: str, headers: dict[str, str]) -> tuple[int, list[str], str]:
    web.request("GET", path, headers=headers)
    answer = web.getresponse()
    return answer.status, answer.headers.get_all("set-cookie", []), answer.read().decode()


@pytest.mark.parametrize(
    "browser", [{"Sec-Fetch-Site": "none"}, {"User-Agent": "Mozilla/5.0", "Accept-Language": "en"}]
)
def test_browser_gets_no_cookie_and_loses_old_ones(web: Client, browser: dict[str, str]) -> None:
    assert exchange(web, f"/?token={TOKEN}", browser)[:2] == (200, [])
    cookie = exchange(web, f"/?token={TOKEN}", {})[1][0].partition(";")[0]
    old = browser | {"Cookie": f'app={{"a b"; {cookie}; __Host-maxwell-01234567=x'}
    flags = "Path=/; HttpOnly; SameSite=Strict"
    expired = [
        f"{cookie.partition('=')[0]}=; {flags}; Max-Age=0",
        f"__Host-maxwell-01234567=; {flags}; Secure; Max-Age=0",
    ]
    for path, status in (("/", 200), ("/v1/node", 401), ("/metrics", 401), ("/?token=x", 401)):
        assert exchange(web, path, old)[:2] == (status, expired)
        assert exchange(web, path, browser)[:2] == (status, [])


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


def test_python_cookie_jar_logs_in_to_one_port(served: ApiFixture) -> None:
    jar = CookieJar()
    opener = urllib.request.build_opener(
        urllib.request.ProxyHandler({}), urllib.request.HTTPCookieProcessor(jar)
    )
    for path in (f"/?token={TOKEN}", "/v1/node"):
        opener.open(f"http://127.0.0.1:{served.port}{path}").close()
    jar.add_cookie_header(unsent := urllib.request.Request("http://127.0.0.1:1/"))
    assert not unsent.has_header("Cookie")


@pytest.mark.parametrize("agent", ["curl/8.5.0", "Mozilla/5.0", "Mozilla/5.0 PowerShell/7.4.0"])
def test_scripts_cookie_is_not_the_token(web: Client, agent: str) -> None:
    script = {"User-Agent": agent}
    (header,) = exchange(web, f"/?token={TOKEN}", script)[1]
    assert "Port" not in header  # .NET would discard the cookie.
    name, value = header.partition(";")[0].split("=")
    for stored in (value, TOKEN):  # A jar from a released version holds the token.
        assert exchange(web, "/v1/node", script | {"Cookie": f"{name}={stored}"})[0] == 200
    assert exchange(web, "/v1/node", {"Authorization": f"Bearer {value}"})[0] == 401
    assert exchange(web, f"/?token={value}", script)[0] == 401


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
    cookie = dict(login["headers"])[b"set-cookie"].decode().partition(";")[0]
    (key,) = re.findall("[0-9a-f]{64}", login["body"].decode())
    for headers in ({"cookie": cookie}, {"authorization": f"Bearer {key}"}):
        assert [respond(peer, **headers)["status"] for peer in ("::1", "192.0.2.1")] == [200, 401]
