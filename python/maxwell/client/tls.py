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

if TYPE_CHECKING:
    from maxwell.api.node_address import Address

_ADDRESS_HINT: Final = (
    "`maxwell up` prints the node's address, which ends with the fingerprint of its certificate: "
    "use all of it"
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
            raise _FingerprintMismatch("another fingerprint")


class _PinnedSocket(ssl.SSLSocket):
    def do_handshake(self, block: bool = False) -> None:
        super().do_handshake(block)
        cast(_PinnedContext, self.context).check(self.getpeercert(binary_form=True))


class _PinnedSslObject(ssl.SSLObject):
    def do_handshake(self) -> None:
        super().do_handshake()
        cast(_PinnedContext, self.context).check(self.getpeercert(binary_form=True))


def context_for(address: Address) -> ssl.SSLContext:
    """Returns a TLS context that verifies the node's certificate."""
    if not address.fingerprint:
        return ssl.create_default_context()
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
        why = "this is not the node that was meant: its certificate has another fingerprint"
        hint = (
            "if the node was set up anew, `maxwell up` prints its new address; if not, somebody "
            "else answers in its place"
        )
    elif isinstance(error, ssl.SSLCertVerificationError):
        number = error.verify_code
        if number in _UNTRUSTED_ISSUER:
            why = "nobody whom this machine trusts vouches for its certificate"
        elif number == _EXPIRED:
            why, hint = "its certificate has expired", "renew it on the node's machine"
        elif number == _NOT_YET_VALID:
            why, hint = "its certificate is not valid yet", "is the clock of this machine right?"
        elif number in _NAME_MISMATCH:
            why = f"its certificate is for another name than {address.host}"
            hint = "use the name that the certificate has"
        else:
            why = f"its certificate is not accepted: {error.verify_message}"
    elif isinstance(error, ssl.SSLError) and error.reason in _PLAIN:
        why, hint = "it does not speak HTTPS", "is the port right? A node's own is 7654"
    else:
        why = f"no encrypted connection comes about: {error}"
        hint = "is the port right? A node's own is 7654"
    return NodeError(f"{address}: {why}", code="MX2021", hint=hint)
