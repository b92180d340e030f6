"""Creates the TLS context for every outgoing connection."""

from __future__ import annotations

import ssl


def verifying_context() -> ssl.SSLContext:
    """Returns a client context that verifies the certificate's chain, dates and host name.

    Python 3.13 and later also require extensions that many private authorities omit, such as the
    key usage. That check is off, so that those certificates work with every supported Python.
    """
    context = ssl.create_default_context()
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context
