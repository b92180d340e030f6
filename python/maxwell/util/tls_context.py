"""Creates the TLS context for every outgoing connection."""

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


def verifying_context() -> ssl.SSLContext:
    """Returns a client context that verifies the certificate's chain, dates and host name.

    Python 3.13 and later also require extensions that many private authorities omit, such as the
    key usage. That check is off, so that those certificates work with every supported Python.
    """
    context = ssl.create_default_context()
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context


def provider_context() -> ssl.SSLContext:
    """Returns a `verifying_context` that also trusts the authorities set for model clients."""
    return trusting_context(set(filter(None, map(os.environ.get, SDK_AUTHORITY_VARIABLES))))


def trusting_context(authorities: Iterable[str]) -> ssl.SSLContext:
    """Returns a `verifying_context` that also trusts these files and directories."""
    context = verifying_context()
    for path in authorities:
        with suppress(OSError):  # Another tool's stale setting must not fail every call.
            if Path(path).is_dir():
                context.load_verify_locations(capath=path)
            else:
                context.load_verify_locations(path)
    return context
