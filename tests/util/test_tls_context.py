"""Tests the TLS settings whose defaults differ between Python versions."""

import ssl
from types import SimpleNamespace

from maxwell.api.node_address import Address
from maxwell.client.tls import context_for
from maxwell.cluster.transport.credentials import tls_context
from maxwell.outbound.connection import connection_to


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
