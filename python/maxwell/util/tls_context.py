"""Creates the TLS context for every outgoing connection.

A sandbox's proxy has only the standard library, so it calls `trusting_context` with the paths that
its parent has found.
"""

from __future__ import annotations

import os
import ssl
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterable

SDK_AUTHORITY_VARIABLES: Final = (
    "REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE", "AWS_CA_BUNDLE", "NODE_EXTRA_CA_CERTS",
)  # fmt: skip
_UNKNOWN_AUTHORITY: Final = frozenset({2, 18, 19, 20, 21})
"""OpenSSL's codes for a missing issuer and a self-signed certificate."""


def verifying_context() -> ssl.SSLContext:
    """Returns a client context that trusts the system's authorities."""
    return trusting_context(_distribution_bundle())


def provider_context() -> ssl.SSLContext:
    """Returns a client context that trusts the authorities that model clients trust."""
    return trusting_context(sdk_authorities())


def sdk_authorities() -> list[str]:
    """Returns the files and directories that model clients use, other than OpenSSL's default."""
    paths = [*filter(None, map(os.environ.get, SDK_AUTHORITY_VARIABLES)), *_distribution_bundle()]
    if not os.environ.get("SSL_CERT_FILE"):  # Google's SDK replaces this bundle with that file.
        import certifi

        paths.append(certifi.where())
    return list(dict.fromkeys(paths))


def trusting_context(authorities: Iterable[str]) -> ssl.SSLContext:
    """Returns a client context that trusts OpenSSL's default, and these files and directories.

    It verifies the certificate's chain, dates and host name. Python also requires extensions that
    many private authorities omit, such as the key usage. That check is off.
    """
    context = ssl.create_default_context()
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    for path in authorities:
        with suppress(OSError):  # Another tool's stale setting must not fail every call.
            if Path(path).is_dir():
                context.load_verify_locations(capath=path)
            else:
                context.load_verify_locations(path)
    return context


def describe_connection_error(error: object) -> str:
    """Returns an error's text, with the remedy if a certificate's authority is unknown."""
    if isinstance(error, ssl.SSLCertVerificationError) and error.verify_code in _UNKNOWN_AUTHORITY:
        return f"{error}; to trust its authority, set SSL_CERT_FILE in Maxwell's environment"
    return str(error)


def _distribution_bundle() -> list[str]:
    """Returns the bundle that `truststore` takes if OpenSSL's default location is empty.

    `truststore`'s own context is not used, because it reads the bundle for every connection.
    """
    defaults = ssl.get_default_verify_paths()
    if defaults.cafile:
        return []
    from truststore._openssl import (
        _CA_FILE_CANDIDATES,  # pyright: ignore[reportPrivateUsage]
        _capath_contains_certs,  # pyright: ignore[reportPrivateUsage]
    )

    if defaults.capath and _capath_contains_certs(defaults.capath):
        return []
    return [path for path in _CA_FILE_CANDIDATES if Path(path).is_file()][:1]
