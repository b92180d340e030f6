"""A stopping node delivers the replies to its keys' calls, and turns other calls away."""

import json
import signal
import socket
import ssl
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.client import HTTPConnection, HTTPSConnection
from urllib.parse import urlsplit

import httpx
import openai
import pytest

import maxwell
from maxwell.records.api.models import NewGrant
from support.conformance.deployment import AMPLE_SUPPLY, deploy
from support.conformance.key_calls import remote_url
from support.program import HANG_S, await_true
from support.provider import ANSWER, openai_api, serving

HELD = "[[hold=1]]"
ONE_AT_A_TIME = "gpt-4o-mini"


def chat(text, **more):
    return {"model": "gpt-4o", "messages": [{"role": "user", "content": text}], **more}


class Site:
    """A node with one key, whose `urls` are those of the loopback port and the TLS port."""

    def __init__(self, stack, daemon, provider):
        self.stack, self.daemon, self.provider = stack, daemon, provider
        self.tls = ssl.create_default_context(cafile=daemon.state / "tls.crt")
        self.pool = stack.enter_context(ThreadPoolExecutor(16))
        stack.callback(provider.release.set)

    def issue_key(self, spend_max="5 USD"):
        with maxwell.connect_sync(self.daemon.state) as node:
            env = node.grant_env(node.make_grant(NewGrant(spend_max=spend_max)).token)
        self.key = env.variables["OPENAI_API_KEY"]
        local = env.variables["OPENAI_BASE_URL"]
        remote = urlsplit(remote_url(self.daemon))
        self.urls = [local, f"https://{remote.netloc}{urlsplit(local).path}"]

    def ask(self, url, text, **more):
        """Returns the future text of a reply, which OpenAI's SDK asks for once."""

        def call():
            http = httpx.Client(verify=self.tls, trust_env=False)
            options = {"api_key": self.key, "max_retries": 0, "timeout": HANG_S}
            with openai.OpenAI(base_url=url, http_client=http, **options) as client:
                reply = client.chat.completions.create(**chat(text, **more))
                if more.get("stream"):
                    return "".join(c.delta.content or "" for part in reply for c in part.choices)
                assert reply.choices[0].finish_reason == "stop"
                return reply.choices[0].message.content

        return self.pool.submit(call)

    def send(self, url, body, *, missing_bytes=0):
        """Sends a request, and returns its connection without reading from it."""
        parts, data = urlsplit(url), json.dumps(body).encode()
        if parts.scheme == "https":
            link = HTTPSConnection(parts.netloc, context=self.tls, timeout=HANG_S)
        else:
            link = HTTPConnection(parts.netloc, timeout=HANG_S)
        self.stack.enter_context(closing(link))
        headers = {"api-key": self.key, "content-length": str(len(data) + missing_bytes)}
        link.request("POST", f"{parts.path}/chat/completions", data, headers)
        link.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 17)
        return link

    def await_sent(self, count):
        await_true("the calls are sent", lambda: len(self.provider.invoice.lines) >= count)

    def begin_stop(self):
        self.daemon.process.terminate()
        await_true("the node waits", lambda: "waiting for" in self.daemon.log.read_text())

    def await_exit(self):
        assert self.daemon.process.wait(HANG_S) == 0
        assert "Traceback" not in self.daemon.log.read_text()

    def assert_billed_as_invoiced(self):
        self.await_exit()
        self.daemon.restart(signal.SIGTERM)
        with maxwell.connect_sync(self.daemon.state) as node:
            await_true("the grant is listed", node.grants)
            invoice = self.provider.invoice
            expected = pytest.approx(invoice.total_microusd, abs=len(invoice.lines))
            assert node.grants()[0].spent_microusd == expected


@pytest.fixture(params=["node", "cluster"])
def site(request, tmp_path):
    (tariff := tmp_path / "tariff.toml").write_text(f'["{ONE_AT_A_TIME}"]\nconcurrent_calls = 1\n')
    options = (*AMPLE_SUPPLY, "--http", "127.0.0.1:0")
    with ExitStack() as stack:
        provider = stack.enter_context(serving())
        environ = provider.environ("openai") | {"MAXWELL_TARIFF": str(tariff)}
        deployment = stack.enter_context(deploy(request.param, tmp_path, options, environ=environ))
        yield Site(stack, deployment.worker, provider)


def test_sent_calls_finish_and_the_others_can_be_retried(site):
    site.issue_key()
    uploads = [site.send(url, chat("unfinished"), missing_bytes=1) for url in site.urls]
    sent = [site.ask(url, HELD, stream=stream) for url in site.urls for stream in (False, True)]
    sent.append(site.ask(site.urls[0], HELD, model=ONE_AT_A_TIME))
    site.await_sent(len(sent))
    waiting = site.ask(site.urls[1], "waiting", model=ONE_AT_A_TIME)
    with maxwell.connect_sync(site.daemon.state) as node:
        await_true("a call waits", lambda: node.processes()[0].call_wait)
    site.begin_stop()
    for call in (waiting, *(site.ask(url, "new") for url in site.urls)):
        with pytest.raises(openai.InternalServerError, match="shutting down") as refusal:
            call.result()
        assert refusal.value.response.headers.get("x-should-retry") != "false"
    assert [link.getresponse().status for link in uploads] == [502, 502]
    site.provider.release.set()
    assert [call.result() for call in sent] == [ANSWER] * len(sent)
    assert len(site.provider.invoice.lines) == len(sent)
    site.assert_billed_as_invoiced()


@pytest.mark.parametrize("stream", [False, True])
def test_a_cut_trial_is_sent_again(site, stream):
    site.issue_key("0.3 USD")  # Less than two calls at their worst case.
    text = "[[hold=1 output_tokens=5000]]"
    options = {"stream": stream, "max_tokens": 16_000, "service_tier": "default"}
    calls = [site.ask(url, f"{n} {text}", **options) for n, url in enumerate(site.urls)]
    site.await_sent(len(calls))
    site.begin_stop()
    time.sleep(12)  # Longer than the shutdown timeout for commands.
    site.provider.release.set()
    assert [call.result() for call in calls] == [ANSWER] * len(calls)
    assert len(site.provider.invoice.lines) > len(calls)
    site.assert_billed_as_invoiced()


@pytest.mark.timeout(300)
def test_slow_clients_get_large_replies_and_a_stalled_one_is_left(site, monkeypatch):
    def read_slowly(response):
        data = bytearray()
        while part := response.read(1 << 16):
            data += part
            time.sleep(0.1)
        return json.loads(data)["choices"][0]["message"]["content"]

    monkeypatch.setattr(openai_api, "ANSWER", answer := "x" * (10 << 20))
    site.issue_key()
    responses = [site.send(url, chat("large")).getresponse() for url in site.urls * 2]
    site.begin_stop()
    assert [text == answer for text in site.pool.map(read_slowly, responses[:2])] == [True, True]
    site.assert_billed_as_invoiced()


def test_a_further_interrupt_skips_the_wait(site):
    site.issue_key()
    call = site.ask(site.urls[0], HELD)
    site.await_sent(1)
    site.begin_stop()
    site.daemon.process.send_signal(signal.SIGINT)
    site.await_exit()
    assert isinstance(call.exception(), openai.InternalServerError | openai.APIConnectionError)
