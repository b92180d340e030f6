"""A Python package index on loopback that serves one wheel."""

from __future__ import annotations

import io
import ssl
import threading
import zipfile
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

WHEEL = "greeting-1.0-py3-none-any.whl"
PROXIED_HOST = "127.0.0.2"
"""A loopback address that sandboxed clients reach through the HTTP proxy."""


def wheel() -> bytes:
    buffer = io.BytesIO()
    metadata = {
        "METADATA": "Metadata-Version: 2.1\nName: greeting\nVersion: 1.0\n",
        "WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        "RECORD": "",
    }
    with zipfile.ZipFile(buffer, "w") as archive:
        archive.writestr(zipfile.ZipInfo("greeting.py"), "print('hello')\n")
        for name, text in metadata.items():
            archive.writestr(zipfile.ZipInfo(f"greeting-1.0.dist-info/{name}"), text)
    return buffer.getvalue()


class Handler(BaseHTTPRequestHandler):
    def log_message(self, *args: object) -> None:
        pass

    def reply(self, body: bytes) -> None:
        self.send_response(200)
        self.send_header("Content-Type", "text/html")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def do_GET(self) -> None:
        page = f'<!DOCTYPE html><a href="/{WHEEL}">{WHEEL}</a>'
        self.reply(wheel() if self.path.endswith(WHEEL) else page.encode())

    def do_HEAD(self) -> None:
        self.do_GET()

    def do_POST(self) -> None:
        self.reply(self.rfile.read(int(self.headers["Content-Length"])))


@contextmanager
def package_index(host: str = PROXIED_HOST, tls: ssl.SSLContext | None = None) -> Iterator[str]:
    """Yields the server's HOST:PORT. The server also echoes POST bodies."""
    with ThreadingHTTPServer((host, 0), Handler) as server:
        if tls is not None:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        try:
            yield f"{host}:{server.server_port}"
        finally:
            server.shutdown()
