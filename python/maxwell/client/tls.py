"""Client-side TLS certificate verification and error messages.

A fingerprint in the node's URL pins its certificate. Otherwise the system's CAs are used, which
`SSL_CERT_FILE` overrides.
"""

from __future__ import annotations

import hashlib
import hmac
import ssl
from typing import TYPE_CHECKING, Final, cast

from maxwell.errors import NodeError
from maxwell.util.tls_context import verifying_context

if TYPE_CHECKING:
    from maxwell.records.api.node_address import Address

_ADDRESS_HINT: Final = (
    "use the complete URL printed by `maxwell up`, including the certificate fingerprint"
)
_UNTRUSTED_ISSUER: Final = (18, 19, 20, 21)
"""OpenSSL verification codes for an untrusted issuer."""
_NOT_YET_VALID: Final = 9
_EXPIRED: Final = 10
_NAME_MISMATCH: Final = (62, 63, 64)
_PLAIN: Final = ("WRONG_VERSION_NUMBER", "HTTP_REQUEST", "PACKET_LENGTH_TOO_LONG")
"""OpenSSL error reasons that indicate a plain HTTP peer."""


class _FingerprintMismatch(ssl.SSLError):
    """The certificate does not match the pinned fingerprint."""


class _PinnedContext(ssl.SSLContext):
    """A TLS context that trusts one pinned certificate, ignoring its names and dates.

    The check is part of the handshake, so no client can send data before it passes.
    """

    fingerprint: str

    def check(self, certificate: bytes | None) -> None:
        """Raises `SSLError` unless the certificate matches the pinned fingerprint."""
        digest = hashlib.sha256(certificate or b"").hexdigest()
        if not hmac.compare_digest(digest, self.fingerprint):
            raise _FingerprintMismatch("certificate fingerprint mismatch")


class _PinnedSocket(ssl.SSLSocket):
    def do_handshake(self, block: bool = False) -> None:
        super().do_handshake(block)
        cast("_PinnedContext", self.context).check(self.getpeercert(binary_form=True))


class _PinnedSslObject(ssl.SSLObject):
    def do_handshake(self) -> None:
        super().do_handshake()
        cast("_PinnedContext", self.context).check(self.getpeercert(binary_form=True))


def context_for(address: Address) -> ssl.SSLContext:
    """Returns a TLS context that verifies the node's certificate."""
    if not address.fingerprint:
        return verifying_context()
    context = _PinnedContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.fingerprint = address.fingerprint
    context.sslsocket_class = _PinnedSocket
    context.sslobject_class = _PinnedSslObject
    return context


def tls_error(address: Address, error: BaseException) -> NodeError:
    """Converts a TLS handshake failure to a user-facing error."""
    hint = _ADDRESS_HINT
    if isinstance(error, _FingerprintMismatch):
        why = "the certificate does not match the pinned fingerprint"
        hint = (
            "if the node was reinstalled, use the new URL printed by `maxwell up`; otherwise "
            "another server may be impersonating it"
        )
    elif isinstance(error, ssl.SSLCertVerificationError):
        number = error.verify_code
        if number in _UNTRUSTED_ISSUER:
            why = "the certificate is not signed by a trusted authority"
        elif number == _EXPIRED:
            why, hint = "the certificate has expired", "renew it on the node's machine"
        elif number == _NOT_YET_VALID:
            why, hint = "the certificate is not valid yet", "check this machine's clock"
        elif number in _NAME_MISMATCH:
            why = f"the certificate is not valid for {address.host}"
            hint = "connect with a host name listed in the certificate"
        else:
            why = f"certificate verification failed: {error.verify_message}"
    elif isinstance(error, ssl.SSLError) and error.reason in _PLAIN:
        why, hint = "the server does not support HTTPS", "check the port (default: 7654)"
    else:
        why = f"TLS handshake failed: {error}"
        hint = "check the port (default: 7654)"
    return NodeError(f"failed to connect to {address}: {why}", code="MX2021", hint=hint)
