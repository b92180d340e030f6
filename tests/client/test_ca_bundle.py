"""The CA bundle of a self-signed node, against real TLS clients."""

import hashlib
import os
import shutil
import ssl
import subprocess
import sys
import threading
from contextlib import ExitStack, closing
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from urllib.request import urlopen

import pytest
from cryptography import x509

from maxwell.client.ca_bundle import BUNDLE_VARIABLES, bundle_variables
from maxwell.errors import NodeError
from maxwell.node.http import listeners
from maxwell.node.http.bind_address import BindAddress
from maxwell.node.http.certificate import self_signed_certificate
from maxwell.records.api.node_address import Address
from support.certificates import server_tls_context

NAMES = ["127.0.0.1", "::1", "box.internal", "localhost"]
CLIENTS = {
    "httpx": [sys.executable, "-c", "import httpx, sys; httpx.get(sys.argv[1])"],
    "requests": [sys.executable, "-c", "import requests, sys; requests.get(sys.argv[1])"],
    "boto3": [
        sys.executable,
        "-c",
        "import boto3, sys; boto3.Session('id', 'key', region_name='us-east-1')"
        ".client('bedrock-runtime', endpoint_url=sys.argv[1]).list_async_invokes()",
    ],
    "curl": ["curl", "-f"],
    "node": ["node", "-e", "require('https').get(process.argv[1], reply => reply.resume())"],
}


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(204)
        self.end_headers()


@pytest.fixture
def serve(tmp_path_factory, monkeypatch):
    """Serves HTTPS with a new node certificate for `names`, or with the files `pair`."""
    for name in BUNDLE_VARIABLES:
        monkeypatch.delenv(name, raising=False)

    def start(names=NAMES, pair=None, host="127.0.0.1") -> Address:
        pair = pair or self_signed_certificate(tmp_path_factory.mktemp("node"), names)[:2]
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(*pair)
        server = stack.enter_context(HTTPServer((host, 0), Handler))
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        stack.callback(server.shutdown)
        pin = hashlib.sha256(ssl.PEM_cert_to_DER_cert(Path(pair[0]).read_text())).hexdigest()
        return Address(host=host, port=server.server_port, is_remote=True, fingerprint=pin)

    with ExitStack() as stack:
        yield start


def assert_trusts(bundle: Path, *addresses: Address) -> None:
    context = ssl.create_default_context(cafile=bundle)
    context.verify_flags |= ssl.VERIFY_X509_STRICT | ssl.VERIFY_X509_PARTIAL_CHAIN  # Python 3.13
    assert context.cert_store_stats()["x509_ca"] > 50
    for address in addresses:
        with urlopen(address.url, context=context) as response:
            assert response.status == 204


def test_bundle_adds_to_what_is_already_trusted(serve, tmp_path, monkeypatch):
    first, second = serve(), serve()
    bundle_variables(first, tmp_path / "first.pem", pytest.fail)
    monkeypatch.setenv("REQUESTS_CA_BUNDLE", str(tmp_path / "first.pem"))
    bundle_variables(second, tmp_path / "both.pem", pytest.fail)
    assert_trusts(tmp_path / "both.pem", first, second, second._replace(host="localhost"))


def test_node_on_all_interfaces_is_valid_at_its_addresses(serve, tmp_path, monkeypatch):
    monkeypatch.setattr(listeners, "hostname", lambda: "box")
    monkeypatch.setattr(listeners, "host_addresses", lambda: ["127.0.0.9", "[2001:db8::1]"])
    with closing(listeners.Listeners(None, BindAddress("::", 0))) as node:
        node.open(tmp_path)
    address = serve(pair=node.certificate[:2], host="127.0.0.9")
    bundle_variables(address, tmp_path / "ca.pem", pytest.fail)
    assert_trusts(tmp_path / "ca.pem", address)


@pytest.mark.slow
@pytest.mark.parametrize("client", CLIENTS)
def test_clients_read_the_variables(serve, tmp_path, client):
    if shutil.which(CLIENTS[client][0]) is None:
        pytest.skip(f"{client} is not installed")
    address = serve()
    environ = {"PATH": os.environ["PATH"], "AWS_MAX_ATTEMPTS": "1"}
    environ |= bundle_variables(address, tmp_path / "ca.pem", pytest.fail)
    subprocess.run([*CLIENTS[client], address.url], env=environ, check=True)
    assert subprocess.call([*CLIENTS[client], serve().url], env=environ) != 0


@pytest.mark.parametrize(
    ("names", "message"),
    [
        (["localhost"], "valid only for"),
        (["127.0.0.1"], "could impersonate"),
        ([*NAMES, "bank.example"], "could impersonate 'bank.example'"),
    ],
)
def test_certificate_with_the_wrong_names_is_rejected(serve, tmp_path, names, message):
    with pytest.raises(NodeError, match=message):
        bundle_variables(serve(names), tmp_path / "ca.pem", pytest.fail)
    assert not (tmp_path / "ca.pem").exists()


def test_certificate_without_constraints_needs_an_explicit_bundle(serve, tmp_path, monkeypatch):
    monkeypatch.setattr(
        "maxwell.util.name_constraints.name_constraints", lambda _: x509.OCSPNoCheck()
    )
    address, warnings = serve(), []
    with pytest.raises(NodeError, match="any host"):
        bundle_variables(address, None, pytest.fail)
    bundle_variables(address, tmp_path / "ca.pem", warnings.append)
    assert "any host" in warnings[0]
    assert_trusts(tmp_path / "ca.pem", address)


def test_authority_and_wrong_pin_are_rejected(serve, tmp_path):
    server_tls_context(tmp_path, "localhost")
    address = serve(pair=(tmp_path / "own.pem", tmp_path / "key.pem"))._replace(host="localhost")
    with pytest.raises(NodeError, match="could impersonate"):
        bundle_variables(address, tmp_path / "ca.pem", pytest.fail)
    with pytest.raises(NodeError, match="pinned fingerprint"):
        bundle_variables(serve()._replace(fingerprint="0" * 64), tmp_path / "ca.pem", pytest.fail)
