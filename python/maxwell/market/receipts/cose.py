"""Signs and verifies COSE_Sign1 messages (RFC 9052, section 4.2) with Ed25519.

The protected header is {1: -8, 4: kid}: the EdDSA algorithm (RFC 9053, section 2.2) and the first 8
bytes of the public key's SHA-256. The unprotected header is empty, the payload is attached, and
there is no external data. All formats and primitives are standard.

`pycose` is not used, because it would add two dependencies to build one four-element array.
"""

from __future__ import annotations

from hashlib import sha256
from typing import TYPE_CHECKING, Final

import msgspec
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from maxwell.errors import BadReceipt
from maxwell.market.receipts.cbor import Tagged, Value, decode, encode, encode_sign1

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

EDDSA: Final = -8
KEY_BYTES: Final = 32
SIGNATURE_BYTES: Final = 64
_ALGORITHM: Final = 1
_KID: Final = 4


class Sign1(msgspec.Struct, frozen=True):
    """A parsed COSE_Sign1 message whose signature has not been verified."""

    protected: bytes
    payload: bytes
    signature: bytes
    kid: bytes


def key_id(public_key: bytes) -> bytes:
    """Returns the key ID: the first 8 bytes of the public key's SHA-256."""
    return sha256(public_key).digest()[:8]


class Signer:
    """Signs payloads with an Ed25519 key. A signature takes about 30 µs."""

    def __init__(self, key: Ed25519PrivateKey) -> None:
        self._key = key
        self.public_key: Final = key.public_key().public_bytes_raw()
        # RFC 8949 orders keys by their bytes: 1 before 4.
        self._protected = encode({_ALGORITHM: EDDSA, _KID: key_id(self.public_key)})

    def sign(self, payload: bytes) -> bytes:
        """Signs a payload and returns the tagged COSE_Sign1 message."""
        signature = self._key.sign(_to_be_signed(self._protected, payload))
        return encode_sign1([self._protected, {}, payload, signature])

    def derive_key(self, purpose: bytes) -> bytes:
        """Returns a secret for a MAC, for data that only the key's owner has to verify."""
        from cryptography.hazmat.primitives.hashes import SHA256
        from cryptography.hazmat.primitives.kdf.hkdf import HKDF

        return HKDF(SHA256(), 32, None, purpose).derive(self._key.private_bytes_raw())


def read_sign1(data: bytes, *, what: str) -> Sign1:
    """Parses a COSE_Sign1 message without verifying its signature.

    Raises:
        BadReceipt: MX1602 if it is malformed or has unsupported headers.
    """
    value = decode(data, what=what)
    if not isinstance(value, Tagged) or len(value) != 4:
        raise BadReceipt(f"{what}: expected a COSE_Sign1 message", code="MX1602")
    protected, unprotected, payload, signature = value
    if (
        not isinstance(protected, bytes)
        or unprotected != {}
        or not isinstance(payload, bytes)
        or not isinstance(signature, bytes)
        or len(signature) != SIGNATURE_BYTES
    ):
        raise BadReceipt(
            f"{what}: expected a COSE_Sign1 message with an attached payload", code="MX1602"
        )
    header: Value = decode(protected, what=f"{what}: protected header")
    kid = header.get(_KID) if isinstance(header, dict) else None
    if not isinstance(header, dict) or header.get(_ALGORITHM) != EDDSA or len(header) != 2:
        raise BadReceipt(f"{what}: not signed with Ed25519", code="MX1602")
    if not isinstance(kid, bytes):
        raise BadReceipt(f"{what}: missing key ID", code="MX1602")
    return Sign1(protected, payload, signature, kid)


def check_sign1(statement: Sign1, public_key: bytes, *, what: str) -> None:
    """Verifies a message's signature.

    Raises:
        BadReceipt: MX1604 if the key ID does not match or the signature is invalid.
    """
    expected_kid = key_id(public_key)
    if statement.kid != expected_kid:
        raise BadReceipt(
            f"{what} is signed by key {statement.kid.hex()}, expected {expected_kid.hex()}",
            code="MX1604",
        )
    signed = _to_be_signed(statement.protected, statement.payload)
    try:
        Ed25519PublicKey.from_public_bytes(public_key).verify(statement.signature, signed)
    except (InvalidSignature, ValueError) as error:
        raise BadReceipt(
            f"{what}: invalid signature for key {expected_kid.hex()}",
            code="MX1604",
        ) from error


def _to_be_signed(protected: bytes, payload: bytes) -> bytes:
    """Returns the Sig_structure of RFC 9052, section 4.4, without external data."""
    return encode(["Signature1", protected, b"", payload])
