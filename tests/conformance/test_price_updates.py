"""`maxwell prices` reaches running jobs and keys in every mode, or says what it did not reach."""

import json
import sys
import threading
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import quote, urlsplit

import httpx
import openai
import pytest
from genai_prices import update_prices
from genai_prices.update_prices import DEFAULT_UPDATE_URL

import maxwell
from maxwell.cli.commands.prices import update
from maxwell.client.requests import ApiRequest
from maxwell.errors import ConfigError
from maxwell.gateway.shared.price_list.status import PriceListStatus
from maxwell.gateway.shared.price_list.storage import LIST_BYTES_MAX
from maxwell.records.api.models import NewGrant
from support.conformance.deployment import AMPLE_SUPPLY, Daemon, cli
from support.conformance.key_site import running_site
from support.price_lists import PublishedList
from support.provider import gemini_api, openai_api

USAGE = {"prompt_tokens": 1_000, "completion_tokens": 100}
AGENT = """
import openai, subprocess, sys
def ask():
    try:
        openai.chat.completions.create(model="newcomer", messages=[], max_tokens=100)
    except openai.BadRequestError as error:
        print(error.body["message"])
ask()
subprocess.run([sys.executable, "-m", "maxwell", "prices", "update", sys.argv[1]], check=True)
ask()
"""


@pytest.fixture
def user(tmp_path):
    """The environment of a user with no stored list, and no node."""
    return {
        "MAXWELL_DATA_DIR": str(tmp_path / "user-data"),
        "XDG_STATE_HOME": str(tmp_path / "user-state"),
        "MAXWELL_NODE": "",
    }


@pytest.fixture
def new_list(tmp_path, monkeypatch):
    """A list with a new model, whose every call costs 0.0028 USD."""
    reply = {"model": "newcomer", "usage": USAGE, "choices": []}
    monkeypatch.setitem(openai_api.ROUTES, "/chat/completions", lambda _: reply)
    return PublishedList().price("openai", "newcomer", 2, 8).write(tmp_path / "list.json")


def prices(user, *arguments, code=0):
    done = cli("prices", *arguments, "--json", environ=user)
    assert done.code == code, done.err
    return {one["target"]: one["prices"] or one["error"] for one in json.loads(done.out)}


def is_served(url, key):
    with openai.OpenAI(base_url=url, api_key=key, http_client=httpx.Client(trust_env=False)) as sdk:
        try:
            sdk.chat.completions.create(model="newcomer", messages=[], max_tokens=100)
        except openai.BadRequestError:
            return False
    return True


@contextmanager
def publishing(pages):
    """Serves a status and a body for each path, and yields its URL and the requests' targets."""
    targets = []

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            targets.append(self.path)
            status, body = pages.get(self.path, (404, b""))
            self.send_response(status)
            self.send_header("Location", "/list")
            self.end_headers()
            with suppress(ConnectionError):
                self.wfile.write(body)

        do_CONNECT = do_GET

        def log_message(self, *_):
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}", targets
        finally:
            server.shutdown()


@pytest.mark.tier("test")
def test_running_command_gets_a_new_model(user, new_list, provider, tmp_path):
    command = [sys.executable, "-c", AGENT, new_list]
    environ = user | provider.environ("openai")
    done = cli("run", "--spend-max", "1USD", "--", *command, environ=environ, cwd=tmp_path)
    assert done.code == 0, done.err
    assert done.out.decode().count("run `maxwell prices update`") == 1
    assert "1 added (openai/newcomer)" in done.out.decode()
    assert "0.0028 USD" in done.err


def test_summary_names_a_price_from_a_similar_name(user, provider, monkeypatch, tmp_path):
    usage = {"promptTokenCount": 1_000, "candidatesTokenCount": 100}
    monkeypatch.setitem(gemini_api.ROUTES, ":generateContent", lambda _: {"usageMetadata": usage})
    agent = (
        "from google import genai; client = genai.Client(); "
        "client.models.generate_content(model='gemini-3.8-flash-image', contents='hi')"
    )
    environ = user | provider.environ("gemini")
    done = cli("run", "--", sys.executable, "-c", agent, environ=environ, cwd=tmp_path)
    assert done.code == 0, done.err
    assert "; gemini-3.8-flash-image was priced as gemini-3.8-flash" in done.err


def test_download_is_checked_and_a_failure_leaves_the_old_list(user, new_list):
    data = new_list.read_bytes()
    pages = {
        "/list": (200, data),
        "/moved": (302, b""),
        "/status 503": (503, b""),
        "/web page": (200, b"<html>Sign in</html>"),
        "/cut short": (200, data[:-1]),
        "/larger than 16 MiB": (200, b" " * (LIST_BYTES_MAX + 1)),
    }
    with publishing({quote(path): page for path, page in pages.items()}) as (url, _):
        stored = prices(user, "update", f"{url}/moved")["this user"]
        assert stored["changes"] == {"added": ["openai/newcomer"], "changed": [], "removed": []}
        for path in list(pages)[2:]:
            done = cli("prices", "update", url + quote(path), environ=user)
            assert done.code == 2
            assert path[1:] in done.err
    assert prices(user, "show") == {"this user": stored | {"changes": None}}
    assert prices(user, "reset")["this user"]["path"] == ""


def test_only_an_update_contacts_the_publisher_and_it_uses_the_proxy(user):
    with publishing({}) as (proxy, targets):
        user |= {"https_proxy": proxy}
        prices(user, "show")
        assert targets == []
        done = cli("prices", "update", environ=user)
    assert targets == [f"{urlsplit(DEFAULT_UPDATE_URL).hostname}:443"]
    assert done.code == 2
    assert "maxwell prices update FILE" in done.err


def test_list_from_the_publisher_is_dated_today(user, new_list, monkeypatch, capsys):
    for name, value in user.items():
        monkeypatch.setenv(name, value)
    first_day = datetime.now(UTC).date()
    with publishing({"/list": (200, new_list.read_bytes())}) as (url, _):
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        monkeypatch.setattr(update_prices, "DEFAULT_UPDATE_URL", f"{url}/list")
        assert update.callback(source=None, json=True, node=None) == 0
    source = json.loads(capsys.readouterr().out)[0]["prices"]["source"]
    assert source.endswith((f" of {first_day}", f" of {datetime.now(UTC).date()}"))


def test_node_with_its_own_data_gets_the_list_for_a_key_in_use(user, new_list, provider, tmp_path):
    environ = provider.environ("openai") | {"MAXWELL_DATA_DIR": str(tmp_path / "node-data")}
    daemon = Daemon(tmp_path / "node", *AMPLE_SUPPLY, environ=environ)
    selected = ("--node", daemon.state)
    daemon.start()
    try:
        daemon.await_ready()
        with maxwell.connect_sync(daemon.state) as node:
            token = node.make_grant(NewGrant(spend_max="1 USD")).token
            variables = node.grant_env(token).variables
        key = variables["OPENAI_BASE_URL"], variables["OPENAI_API_KEY"]
        holder = user | {"MAXWELL_GRANT": token}
        assert "grant" in prices(holder, "update", new_list, *selected, code=1)["the node"]
        with maxwell.connect_sync(daemon.state) as node:
            damaged = ApiRequest("PUT", "/v1/prices", PriceListStatus, b"[]")
            with pytest.raises(ConfigError, match="no prices for openai"):
                node.ask(damaged)
        assert not is_served(*key)
        stored = prices(user, "update", new_list, *selected)
        assert stored["the node"]["path"] == str(tmp_path / "node-data/prices/list.json")
        assert is_served(*key)
        prices(user, "reset", *selected)
        assert not is_served(*key)
    finally:
        daemon.stop()
    assert isinstance(prices(user, "show", *selected, code=1)["the node"], str)


def test_every_node_of_a_cluster_gets_the_list_or_is_named(user, new_list, tmp_path):
    with running_site(tmp_path) as site:
        selected = ("--node", site.nodes["b"].state)
        keys = [(site.urls[name], site.key(site.grant(via=name), name)) for name in "abc"]
        assert not any(is_served(*key) for key in keys)
        stored = prices(user, "update", new_list, *selected)
        assert list(stored) == ["this user", "node a", "node b", "node c"]
        assert all(is_served(*key) for key in keys)
        site.nodes["c"].stop()
        reset = prices(user, "reset", *selected, code=1)
        assert "down" in reset["node c"]
        assert not any(is_served(*key) for key in keys[:2])
