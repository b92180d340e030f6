"""Loads the usual certificate authorities only when a task makes a TLS connection.

Every SDK client parses about 150 certificates, which can cost more than the rest of a short task.
Calls to the model gateway use none of them.
"""

from __future__ import annotations

import os
import sys
from _thread import RLock
from contextlib import suppress
from typing import Any, Final

from .libraries import file_of, file_version

_PENDING: Final = "_deferred_locations"
_USES: Final = ("_wrap_bio", "_wrap_socket", "cert_store_stats", "get_ca_certs")
"""The methods of a context that need its authorities."""


class Certificates:
    """Defers the bundles that the shared process has loaded without an error."""

    def __init__(self) -> None:
        self._valid: dict[str, object] = {}
        """The `file_version` of each such bundle."""
        self._checked: set[str] = set()
        self._ssl: Any = None
        self._lock = RLock()

    def prepare(self) -> None:
        """Call this in the shared process, after any import."""
        if (ssl := sys.modules.get("ssl")) is None:
            return
        if self._ssl is None:
            self._ssl = ssl
            self._patch(ssl.SSLContext)
        paths = {ssl.get_default_verify_paths().cafile}
        if certifi := file_of(sys.modules.get("certifi")):
            paths.add(os.path.join(os.path.dirname(certifi), "cacert.pem"))
        for path in filter(None, paths - self._checked):
            self._checked.add(path)
            with suppress(OSError):
                ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(path)
                self._valid[path] = file_version(path)

    def _patch(self, context_type: Any) -> None:  # noqa: ANN401
        if context_type.__module__ != "ssl":  # A library has replaced the class.
            return
        native = context_type.__base__

        def load_verify_locations(
            context: object, cafile: object = None, capath: object = None, cadata: object = None
        ) -> None:
            if cadata is not None or not self._defer(context, cafile, capath):
                native.load_verify_locations(context, cafile, capath, cadata)

        def set_default_verify_paths(context: object) -> None:
            paths = self._ssl.get_default_verify_paths()
            # OpenSSL accepts a list of directories, for which Python returns none.
            if paths.capath is None or not self._defer(context, paths.cafile, paths.capath):
                native.set_default_verify_paths(context)

        def after_loading(name: str) -> object:
            def method(context: object, *args: object, **kwargs: object) -> object:
                if _PENDING in vars(context):
                    with self._lock:
                        for locations in vars(context).get(_PENDING, ()):
                            native.load_verify_locations(context, *locations)
                        vars(context).pop(_PENDING, None)
                return getattr(native, name)(context, *args, **kwargs)

            return method

        context_type.load_verify_locations = load_verify_locations
        context_type.set_default_verify_paths = set_default_verify_paths
        for name in _USES:
            setattr(context_type, name, after_loading(name))

    def _defer(self, context: Any, cafile: object, capath: object) -> bool:  # noqa: ANN401
        """Returns whether a client's context will load these locations before its first use."""
        if context.protocol != self._ssl.PROTOCOL_TLS_CLIENT:
            return False
        if not (isinstance(cafile, str) and os.path.isabs(cafile) and cafile in self._valid):
            return False
        if file_version(cafile) != self._valid[cafile]:
            return False
        with self._lock:
            context.__dict__.setdefault(_PENDING, []).append((cafile, capath))
        return True
