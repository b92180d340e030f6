"""Tests the TLS settings whose defaults differ between systems and Python versions."""

import asyncio
import ssl
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from types import SimpleNamespace

import certifi
import pytest
from truststore import _openssl
from yarl import URL

from maxwell.client.tls import context_for
from maxwell.cluster.transport.credentials import tls_context
from maxwell.errors import ConfigError
from maxwell.gateway.shared.price_list.download import download
from maxwell.gateway.worker.http_client.dial import Dialer
from maxwell.gateway.worker.http_client.errors import NotSent
from maxwell.records.api.node_address import Address
from maxwell.runtimes.command.confine.upstream_proxy import (
    UpstreamError,
    UpstreamProxy,
    UpstreamSettings,
)
from maxwell.runtimes.outbound.connection import connection_to
from maxwell.util.tls_context import provider_context, verifying_context
from support.certificates import server_tls_context


def test_certificates_are_verified_without_the_strict_mode_of_python_3_13(monkeypatch):
    def strict_context():
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    monkeypatch.setattr(ssl, "create_default_context", strict_context)
    for context in (
        context_for(Address(host="localhost")),
        tls_context("tls://localhost"),
        connection_to(SimpleNamespace(scheme="https", host="localhost", port=1), [], 1).ssl_context,
    ):
        assert (context.verify_mode, context.check_hostname) == (ssl.CERT_REQUIRED, True)
        assert not context.verify_flags & ssl.VERIFY_X509_STRICT


class Empty(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()

    def log_message(self, *_):
        pass


@pytest.fixture
def url(tmp_path, monkeypatch):
    """The address of a server whose authority is `own.pem`, on a system without authorities."""
    nowhere = ssl.get_default_verify_paths()._replace(cafile=None, capath=None)
    monkeypatch.setattr(ssl, "get_default_verify_paths", lambda: nowhere)
    monkeypatch.setattr(_openssl, "_CA_FILE_CANDIDATES", [str(tmp_path / "absent.pem")])
    monkeypatch.delenv("SSL_CERT_FILE", raising=False)
    with HTTPServer(("127.0.0.1", 0), Empty) as server:
        tls = server_tls_context(tmp_path, "localhost")
        server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        address = f"https://localhost:{server.server_port}"
        monkeypatch.setenv("https_proxy", address)
        monkeypatch.setenv("no_proxy", "localhost")
        yield address
        server.shutdown()


def dial_as_gateway(url):
    connected, _ = asyncio.run(Dialer(provider_context).dial(URL(url), None))
    connected.close()


def connect_as_sandbox(url):
    UpstreamProxy(url, UpstreamSettings.from_environment().authorities).connect(None).close()


CLIENTS = [dial_as_gateway, download, connect_as_sandbox]


@pytest.mark.parametrize("connect", CLIENTS)
def test_authority_in_a_distributions_bundle_is_trusted(url, tmp_path, connect):
    _openssl._CA_FILE_CANDIDATES.append(str(tmp_path / "own.pem"))
    connect(url)


@pytest.mark.parametrize("connect", CLIENTS)
def test_authority_that_only_certifi_has_is_trusted(url, tmp_path, monkeypatch, connect):
    monkeypatch.setattr(certifi, "where", lambda: str(tmp_path / "own.pem"))
    connect(url)


@pytest.mark.parametrize("connect", CLIENTS)
def test_unknown_authority_names_the_variable(url, connect):
    with pytest.raises((NotSent, ConfigError, UpstreamError), match="set SSL_CERT_FILE"):
        connect(url)


def test_certifi_is_not_trusted_beside_an_explicit_file(url, tmp_path, monkeypatch):
    monkeypatch.setattr(certifi, "where", lambda: str(tmp_path / "own.pem"))
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "other.pem"))
    with pytest.raises(NotSent):
        dial_as_gateway(url)


@pytest.mark.usefixtures("url")
def test_other_connections_trust_a_distributions_bundle(tmp_path):
    _openssl._CA_FILE_CANDIDATES.append(str(tmp_path / "own.pem"))
    subjects = [one["subject"] for one in verifying_context().get_ca_certs()]
    assert ((("commonName", "localhost"),),) in subjects
