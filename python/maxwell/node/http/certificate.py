"""Loads the daemon's TLS certificate, or generates a self-signed one.

A self-signed certificate is generated once and stored in the state directory. Clients pin its
fingerprint, which is part of the URL that `maxwell up` prints.
"""

from __future__ import annotations

import hashlib
import os
import ssl
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.errors import ConfigError
from maxwell.util.clock import SYSTEM_CLOCK
from maxwell.util.user_file_io import is_present, put_file, read_file

if TYPE_CHECKING:
    from collections.abc import Sequence

CERTIFICATE_FILE: Final = "tls.crt"
KEY_FILE: Final = "tls.key"
FILE_BYTES_MAX: Final = 1 << 20
"""Size limit for PEM files; a typical chain is a few kilobytes."""


class Certificate(NamedTuple):
    """The paths of a TLS certificate and its private key."""

    path: str
    """The certificate file, including any intermediate certificates."""
    key: str
    fingerprint: str = ""
    """Hex SHA-256 of a self-signed certificate; otherwise empty."""


def self_signed_certificate(directory: Path, names: Sequence[str]) -> Certificate:
    """Returns the state directory's self-signed certificate, generating it if missing.

    `names` become the subject alternative names, for clients that verify host names.

    Raises:
        ConfigError: MX1000 if the certificate is corrupt or cannot be written.
    """
    path, key = directory / CERTIFICATE_FILE, directory / KEY_FILE
    try:
        if not (is_present(path) and is_present(key)):
            _generate(path, key, names)
        # A key copied into place may be world-readable.
        key.chmod(0o600)
        text = path.read_text("ascii")
        digest = hashlib.sha256(ssl.PEM_cert_to_DER_cert(text)).hexdigest()
    except OSError as error:
        raise ConfigError(
            f"failed to load or create the TLS certificate in {directory}: {error.strerror}",
            hint="check disk space and permissions, or choose another directory with --state",
        ) from error
    except ValueError as error:
        raise _unusable(path, "the file is corrupt", _REGENERATE_HINT) from error
    certificate = Certificate(str(path), str(key), digest)
    _check(certificate, _REGENERATE_HINT)
    return certificate


def load_certificate(path: Path, key: Path) -> Certificate:
    """Validates a user-supplied certificate; raises `ConfigError` (MX1000) if unusable."""
    certificate = Certificate(str(path.absolute()), str(key.absolute()))
    for file in (path, key):
        try:
            text = read_file(file, FILE_BYTES_MAX)
        except OSError as error:
            hint = "make the file readable by the user that runs the node"
            raise _unusable(file, error.strerror or str(error), hint) from error
        if b"ENCRYPTED" in text:
            hint = f"remove the password with `openssl pkey -in {file}`"
            raise _unusable(file, "password-protected keys are not supported", hint)
    _check(
        certificate,
        "pass a PEM certificate chain to --tls-cert and its PEM private key to --tls-key",
    )
    return certificate


class ReloadingTlsContext:
    """A server TLS context that can reload its certificate when the files change.

    Raises:
        OSError: the certificate is unreadable or invalid.
    """

    def __init__(self, certificate: Certificate) -> None:
        self._certificate = certificate
        self._stamp = self._stat_files()
        self.context: Final = _context(certificate)

    def reload(self) -> str | None:
        """Reloads the certificate if it changed. Returns an error message on failure."""
        stamp = self._stat_files()
        if stamp == self._stamp:
            return None
        self._stamp = stamp
        try:
            _context(self._certificate)
            self.context.load_cert_chain(
                self._certificate.path, self._certificate.key, _no_password
            )
        except OSError as error:
            # Keep the old certificate: the new one or its key may not be fully written yet.
            return f"failed to reload the TLS certificate: {error}"
        return None

    def _stat_files(self) -> list[tuple[int, int]]:
        stamps: list[tuple[int, int]] = []
        for path in (self._certificate.path, self._certificate.key):
            with suppress(OSError):
                status = os.stat(path)
                stamps.append((status.st_ino, status.st_mtime_ns))
        return stamps


def _context(certificate: Certificate) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.load_cert_chain(certificate.path, certificate.key, _no_password)
    return context


def _no_password() -> str:
    """Supplies an empty password so that OpenSSL does not prompt on the terminal."""
    return ""


def _check(certificate: Certificate, hint: str) -> None:
    try:
        _context(certificate)
    except ssl.SSLError as error:
        why = _CAUSES.get(error.reason or "", error.reason or "not a PEM certificate")
        raise _unusable(Path(certificate.path), why, hint) from error


_REGENERATE_HINT: Final = (
    f"delete {CERTIFICATE_FILE} and {KEY_FILE} to generate a new certificate, then give clients "
    "the new URL"
)
_CAUSES: Final = {
    "KEY_VALUES_MISMATCH": "the private key does not match the certificate",
    "NO_START_LINE": "not a PEM certificate",
}


def _unusable(path: Path, why: str, hint: str) -> ConfigError:
    return ConfigError(f"failed to load the TLS certificate: {path}: {why}", hint=hint)


def _generate(path: Path, key: Path, names: Sequence[str]) -> None:
    from datetime import UTC, datetime, timedelta
    from ipaddress import ip_address

    from cryptography import x509
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.x509.oid import ExtendedKeyUsageOID

    from maxwell.util.name_constraints import name_constraints

    def general_name(name: str) -> x509.GeneralName:
        try:
            return x509.IPAddress(ip_address(name))
        except ValueError:
            return x509.DNSName(name)

    secret = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "Maxwell node")])
    public = secret.public_key()
    alternatives = x509.SubjectAlternativeName(map(general_name, names))
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(public)
        .serial_number(x509.random_serial_number())
        # Allow for clock skew. A pinned certificate does not need to expire.
        .not_valid_before(SYSTEM_CLOCK.utc_now() - timedelta(days=2))
        .not_valid_after(datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC))
        .add_extension(alternatives, critical=False)
        .add_extension(name_constraints(alternatives), critical=False)
        # All nodes have the same subject, so OpenSSL needs this to choose among those in a bundle.
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(public), critical=False)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public), critical=False)
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
        .sign(secret, hashes.SHA256())
    )
    pem = serialization.Encoding.PEM
    form = serialization.PrivateFormat.PKCS8
    put_file(key, secret.private_bytes(pem, form, serialization.NoEncryption()), secret=True)
    put_file(path, certificate.public_bytes(pem), mode=0o644, sync=True)
