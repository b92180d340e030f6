"""Wildcards, providers and client rules in the HTTP proxy. Resolving and dialling are stubbed."""

import os
import random
import socket
import ssl
from contextlib import ExitStack, suppress

import pytest

from maxwell.node.e2b.errors import E2bError
from maxwell.node.e2b.network import NetworkRules, read_rules
from maxwell.runtimes.command.confine.engine_link import EngineLink
from maxwell.runtimes.command.confine.http_proxy import HttpProxy
from maxwell.runtimes.command.confine.network import NetworkPolicy
from maxwell.runtimes.command.supervisor_protocol import NETWORK_VARIABLE
from maxwell.runtimes.outbound import address_filter
from maxwell.runtimes.outbound.egress_rules import EgressRules, parse_rule
from maxwell.util.host_port import PROVIDER_DOMAINS, narrow_allowlist, parse_allowlist
from maxwell.util.ip_classification import parse_ip
from support.program import HANG_S

PUBLIC, OTHER = "11.0.0.1", "11.0.1.1"


class Internet:
    def __init__(self, stack):
        self.stack, self.names, self.lookups, self.dialled = stack, {}, [], []

    def resolve(self, host, port, **_):
        self.lookups.append(host)
        found = [host] if parse_ip(host) else self.names.get(host, [OTHER])
        return [(0, 0, 0, "", (address, port)) for address in found]

    def dial(self, address, timeout):
        self.dialled.append(address[0])
        near, self.server = socket.socketpair()
        self.stack.enter_context(self.server).settimeout(HANG_S)
        return near

    def connect(self, allowed, target, **environ):
        """Returns the proxy's answer to a CONNECT."""
        settings = NetworkPolicy(allowed, environ).proxy_settings(0)[1][NETWORK_VARIABLE]
        self.client = self.stack.enter_context(HttpProxy.from_json(settings).open_connection(0))
        self.client.settimeout(HANG_S)
        self.client.sendall(f"CONNECT {target} HTTP/1.1\r\n\r\n".encode())
        return self.client.recv(4_096).decode()


@pytest.fixture
def net(monkeypatch):
    with ExitStack() as stack:
        net = Internet(stack)
        monkeypatch.setenv("no_proxy", "*")
        monkeypatch.setattr(socket, "getaddrinfo", net.resolve)
        monkeypatch.setattr(socket, "create_connection", net.dial)
        monkeypatch.setattr(address_filter, "_is_host_address", lambda _: False)
        yield net


def test_wildcard_dials_the_address_that_was_checked(net):
    net.names["a.b.pkg.test"] = [PUBLIC]
    for target in ("pkg.test", "xpkg.test", "a.pkg.test.x", "a.pkg.test:22", PUBLIC):
        assert "blocked by the sandbox" in net.connect(["*.pkg.test"], target)
    assert " 200 " in net.connect(["*.Pkg.test."], "A.b.pkg.test.")
    assert (net.lookups, net.dialled) == (["a.b.pkg.test"], [PUBLIC])
    net.server.sendall(b"greeting")
    assert net.client.recv(99) == b"greeting"
    assert " 200 " in net.connect(["*"], PUBLIC)


def test_wildcard_never_includes_a_private_address(net):
    for address in (
        *("127.0.0.1", "0.0.0.0", "10.0.0.1", "169.254.169.254", "100.100.100.200"),
        *("168.63.129.16", "::1", "::", "fe80::1", "fd00:ec2::254", "::ffff:10.0.0.1"),
        *("64:ff9b::a00:1", "2002:a00:1::", "::10.0.0.1"),
    ):
        net.names["a.test"] = net.names["localhost"] = [PUBLIC, address]
        for target in ("a.test", "localhost", f"[{address}]" if ":" in address else address):
            assert "private address" in net.connect(["*", "*.test"], target)
    for spelling in ("2130706433", "0x7f.1", "0177.0.0.1", "127.1", "*"):
        assert " 400 " in net.connect(["*"], spelling)
    assert not net.dialled


def test_private_address_must_be_listed(net):
    net.names["a.test"] = net.names["models.test"] = ["10.0.0.1"]
    assert "private address; add --allow-host 10.0.0.1:443" in net.connect(["a.test"], "a.test")
    both = ["a.test", "10.0.0.1"]
    assert " 200 " in net.connect(both, "a.test")
    assert "provider" in net.connect(both, "a.test", OPENAI_BASE_URL="https://models.test")


def test_wildcard_never_includes_a_provider_or_an_upstream_proxy(net, monkeypatch):
    monkeypatch.setenv("OPENAI_BASE_URL", "https://node.test/v1")
    monkeypatch.setenv("HTTPS_PROXY", "http://user:secret@proxy.test")
    for target in (
        *("API.anthropic.com.", "eu.api.openai.com", "mine.openai.azure.com", "node.test"),
        *("bedrock-runtime.eu-west-1.amazonaws.com", "bedrock-mantle.us-east-1.api.aws"),
        *("us-east5-aiplatform.googleapis.com", "aiplatform.eu.rep.googleapis.com", "job.test"),
        *(OTHER, f"[::ffff:{OTHER}]", f"[64:ff9b::{OTHER}]", "proxy.test:80", "alias.test:80"),
    ):
        assert "model provider" in net.connect(["*"], target, GROQ_BASE_URL="https://job.test")
    assert not net.dialled
    assert " 200 " in net.connect(["*"], "storage.googleapis.com")  # It shares their address.


@pytest.mark.parametrize(
    ("host", "is_provider"),
    [
        ("claude.googleapis.com", True),
        ("claude.mtls.googleapis.com", True),
        ("aws-external-anthropic.us-east-1.api.aws", True),
        ("bedrock.us-gov-west-1.amazonaws.com", True),
        ("bedrock-runtime.eusc-de-east-1.amazonaws.eu", True),
        ("bedrock-runtime.cn-north-1.api.amazonwebservices.com.cn", True),
        ("bedrock.s3.us-east-1.amazonaws.com", False),
        ("bedrock.s3-us-west-2.amazonaws.com", False),
        ("claude.storage.googleapis.com", False),
    ],
)
def test_hosts_of_the_sdks_cloud_clients_are_providers_but_buckets_are_not(host, is_provider):
    assert bool(PROVIDER_DOMAINS.fullmatch(host)) == is_provider


@pytest.mark.parametrize("name", ["alias.test", "other.test", "API.openai.com"])
def test_tunnel_cannot_name_a_provider_in_its_handshake(net, name):
    context, outgoing = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), ssl.MemoryBIO()
    with suppress(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname=name).do_handshake()
    assert " 200 " in net.connect(["*"], "alias.test")
    for byte in (hello := outgoing.read()):
        net.client.sendall(bytes([byte]))
    assert net.server.recv(1 << 16) == (hello if name.endswith(".test") else b"")


@pytest.mark.parametrize(
    ("allow", "deny", "is_open"),
    [
        ([], ["0.0.0.0/0"], False),
        ([], ["11.0.0.0/24"], False),
        ([], ["::ffff:11.0.0.0/120"], False),
        ([], ["11.0.1.0/24", "::/0"], True),
        ([], ["*.TEST."], False),
        (["*.test"], ["0.0.0.0/0"], True),
        (["11.0.0.0/8"], ["0.0.0.0/0"], True),
        (["b.test"], ["0.0.0.0/0"], False),
    ],
)
def test_client_rules(net, monkeypatch, allow, deny, is_open):
    monkeypatch.setattr(EngineLink, "rules", lambda _: EgressRules(allow, deny))
    net.names["a.test"] = [PUBLIC]
    assert (" 200 " if is_open else "deny_out") in net.connect(["a.test"], "a.test")


def test_network_is_closed_without_the_engine():
    assert not EngineLink(os.urandom(16).hex(), 1, has_rules=True).rules().permits("a.test")


def test_allow_out_must_overlap_the_operators_hosts():
    hosts = ["api.git.test", "*.pkg.test", "10.0.0.5:81"]
    for rule in ("*.git.test", "a.pkg.test", "10.0.0.0/8", "0.0.0.0/0"):
        assert read_rules(NetworkRules(allow_out=[rule]), hosts).allow_out == (rule,)
    for rule in ("git.test", "*.other.test", "10.1.0.0/16", "a b"):
        with pytest.raises(E2bError, match="allow_out"):
            read_rules(NetworkRules(allow_out=[rule]), hosts)


def test_narrowing_opens_nothing_that_a_wildcard_excludes():
    excluded = ["10.0.0.1", "[::1]", "localhost:5432", "mine.openai.azure.com"]
    wide, narrow = ["*", "*:5432"], ["*.a.test", "b.test:443"]
    assert narrow_allowlist(excluded + narrow, wide) == tuple(narrow)
    assert narrow_allowlist(wide, excluded + narrow) == tuple(narrow)


def test_fuzzed_entries_and_rules_are_parsed_or_rejected():
    rng = random.Random(0)
    parts = [*"*.:/[]%A8\n", "*.", "a.test", "10.0.0.1", "::", "::ffff:", "2002:"]
    for _ in range(5_000):
        text = "".join(rng.choices(parts, k=rng.randint(1, 4)))
        with suppress(ValueError):
            assert "*" not in str(parse_rule(text))[1:]
        with suppress(ValueError):
            entries = parse_allowlist([text])
            assert parse_allowlist(map(str, entries)) == entries
