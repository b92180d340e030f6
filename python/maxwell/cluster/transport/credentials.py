"""Loads NATS credential files, NKey seeds and TLS client certificates."""

from __future__ import annotations

import base64
import os
import re
from binascii import crc_hqx
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.cluster.transport.bundle import CREDS_FILE, Bundle
from maxwell.errors import ConfigError
from maxwell.util.tls_context import verifying_context

if TYPE_CHECKING:
    import ssl

CREDS_VARIABLE: Final = "MAXWELL_NATS_CREDS"
CERT_VARIABLE: Final = "MAXWELL_NATS_CERT"
KEY_VARIABLE: Final = "MAXWELL_NATS_KEY"
FILE_BYTES_MAX: Final = 64 << 10
_SEED: Final = re.compile(rb"^[ \t]*(SU[A-Z2-7]{56})[ \t\r]*$", re.MULTILINE)
_JWT: Final = re.compile(rb"^[ \t]*(ey[\w-]+\.[\w-]+\.[\w-]+)[ \t\r]*$", re.MULTILINE)
_USER_PREFIX: Final = b"\xa0"
"""The first byte of a user's public NKey, which base32 encodes as `U`."""


class Credentials(NamedTuple):
    """A NATS user's Ed25519 seed, and its JWT if the server is in operator mode."""

    seed: bytes
    jwt: bytes = b""

    @property
    def public_key(self) -> str:
        """The user's public NKey."""
        from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

        key = Ed25519PrivateKey.from_private_bytes(self.seed).public_key()
        return encode_nkey(_USER_PREFIX + key.public_bytes_raw())

    def sign(self, nonce: str) -> bytes:
        """Signs the server's authentication challenge."""
        from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

        key = Ed25519PrivateKey.from_private_bytes(self.seed)
        return base64.b64encode(key.sign(nonce.encode()))


def parse_credentials(data: bytes, source: str = CREDS_VARIABLE) -> Credentials:
    """Parses a `.creds` file or an NKey seed file; raises `ConfigError` if it is invalid."""
    seed, jwt = _SEED.search(data), _JWT.search(data)
    raw = b"" if seed is None else base64.b32decode(seed[1] + b"======")
    if raw[-2:] != _checksum(raw[:-2]):
        raise ConfigError(
            f"{source}: the file contains no valid user NKey seed",
            hint="use a .creds file from `nsc`, or a seed file from `nk -gen user`",
        )
    return Credentials(raw[2:-2], b"" if jwt is None else jwt[1])


def load_credentials(bundle: Bundle | None = None) -> Credentials | None:
    """Returns the configured credentials, if any; raises `ConfigError` if they are invalid."""
    path = bundle.path / CREDS_FILE if bundle else os.environ.get(CREDS_VARIABLE)
    source = str(path) if bundle else CREDS_VARIABLE
    if not path:
        return None
    try:
        with Path(path).open("rb") as file:
            return parse_credentials(file.read(FILE_BYTES_MAX), source)
    except OSError as error:
        # Omit the value, in case it is a seed instead of a path.
        raise ConfigError(f"{source}: failed to read the file: {error.strerror}") from None


def tls_context(url: str, bundle: Bundle | None = None) -> ssl.SSLContext | None:
    """Returns the TLS context for a `tls://` URL, with the configured client certificate.

    Raises:
        ConfigError: MX1000 if the certificate cannot be used.
    """
    if bundle:
        return bundle.tls_context()
    cert, key = os.environ.get(CERT_VARIABLE), os.environ.get(KEY_VARIABLE)
    context = verifying_context() if url.strip().startswith("tls:") else None
    if key and not cert:
        raise ConfigError(f"{KEY_VARIABLE} requires {CERT_VARIABLE}")
    if cert:
        if context is None:
            raise ConfigError(f"{CERT_VARIABLE} requires a tls:// URL")
        try:
            context.load_cert_chain(cert, key or None, password="")
        except OSError as error:
            raise ConfigError(
                f"{CERT_VARIABLE}: failed to load the client certificate: {error.strerror}",
                hint=f"use PEM files, and set {KEY_VARIABLE} to the path of the unencrypted key",
            ) from error
    return context


def encode_nkey(raw: bytes) -> str:
    """Returns the text form of a prefixed public key or seed."""
    return base64.b32encode(raw + _checksum(raw)).decode().rstrip("=")


def _checksum(data: bytes) -> bytes:
    return crc_hqx(data, 0).to_bytes(2, "little")
