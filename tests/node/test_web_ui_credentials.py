"""A server on another port of the node's host gets no credential from a real browser."""

import asyncio
import json
import shutil
import subprocess
import sys
from contextlib import closing
from urllib.parse import urlsplit

import pytest

from maxwell.client.sync import connect_sync
from maxwell.node.http.bind_address import BindAddress
from maxwell.node.http.listeners import Listeners
from maxwell.records.api.state_dir import read_connection_info
from support.node.browser import open_page
from support.node.fake_engine import TOKEN, Client, serving
from support.program import await_true, started

CHROMIUM = shutil.which("chromium")
pytestmark = [pytest.mark.slow, pytest.mark.skipif(not CHROMIUM, reason="no chromium")]

# Responds with every request that it has received.
SERVER = """
import http.server, json, sys
seen = []
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        seen.append([self.path, dict(self.headers)])
        self.send_response(200)
        self.send_header("Content-Type", "text/html")
        self.end_headers()
        self.wfile.write(json.dumps(seen).encode())
server = http.server.ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Handler)
print(server.server_port, flush=True)
server.serve_forever()
"""


async def visit(page, url):
    """Follows a link, which can send a `Referer`."""
    await page.run(f"window.isOld = true; setTimeout(() => location.href = {url!r})")
    await page.wait_until("!window.isOld && document.readyState === 'complete'")


async def check_isolation(profile, url, token, server_port):
    """Uses the web UI of a node with the job `web`; returns the requests that the server saw."""
    async with open_page(CHROMIUM, profile, "about:blank") as page:
        await page.send("Security.setIgnoreCertificateErrors", ignore=True)
        await visit(page, f"{url}?token={token}&job=web")
        await page.await_text("#log", "8000")  # The server is listening.
        assert await page.run("location.href") == f"{url}?job=web"
        referrer = await page.run("document.referrer")
        secrets = [token, *await page.run("Object.values(localStorage)")]

        await visit(page, f"http://127.0.0.1:{server_port}/")
        seen = await page.run("fetch('/v1/node').then(response => response.json())")
        visible = await page.run("JSON.stringify([localStorage, document.cookie, window.name])")
        history = await page.send("Page.getNavigationHistory")
        urls = [entry["url"] for entry in history["entries"]]
        for secret in secrets:
            assert secret not in json.dumps([seen, visible, referrer, urls])
        for path, options, expected in (
            ("", {}, "TypeError"),
            ("/kill", {"method": "POST", "mode": "no-cors"}, "opaque"),
        ):
            init = json.dumps(options | {"credentials": "include"})
            call = f"fetch('{url}v1/processes/web{path}', {init})"
            assert await page.run(f"{call}.then(r => r.type, error => error.name)") == expected
        await visit(page, f"{url}?token=wrong")  # This must not end the login.

        await visit(page, f"{url}?job=web")
        assert not (await page.send("Storage.getCookies"))["cookies"]
        await page.reload()
        await page.await_text("#state", "Live")
        await page.await_text("#living", "web")
        await page.await_text("#log", "8000")

        await page.run("localStorage.clear()")
        await page.reload()
        await page.await_text("#state", "Not logged in")
        return seen


def test_https_login_does_not_reach_another_port(tmp_path):
    with (
        serving(tmp_path, Listeners(None, BindAddress("127.0.0.1", 0))) as served,
        subprocess.Popen([sys.executable, "-c", SERVER, "0"], stdout=subprocess.PIPE) as server,
    ):
        try:
            served.engine.add("web")
            served.engine.write("web", b"8000\n")
            url, port = f"https://127.0.0.1:{served.port}/", int(server.stdout.readline())
            asyncio.run(check_isolation(tmp_path / "profile", url, TOKEN, port))
        finally:
            server.kill()
        assert served.engine.processes["web"].outcome is None


def test_published_server_receives_no_credential(tmp_path):
    state, work = tmp_path / "node", tmp_path / "job"
    work.mkdir()
    options = ("--state", str(state), "--port", "0", "--cells", "1", "--budget", "100kJ")
    with started("up", *options, cwd=tmp_path) as node, connect_sync(state) as client:
        await_true("the node serves", lambda: read_connection_info(state), while_runs=node)
        info, command = read_connection_info(state), [sys.executable, "-c", SERVER, "8000"]
        job = client.submit(
            command, name="web", cwd=work, confine=True, publish=["0:8000"], funds="10kJ"
        )
        await_true("the port is published", lambda: job.info().ports, while_runs=node)
        port = job.info().ports[0].host_port
        seen = asyncio.run(check_isolation(tmp_path / "profile", info.url, info.token, port))
        assert job.info().outcome is None
        with closing(Client(port=urlsplit(info.url).port)) as api:
            for _, headers in seen:
                for replayed in (headers, *({name: value} for name, value in headers.items())):
                    assert api.ask("GET", "/v1/node", **replayed)[0] == 401
