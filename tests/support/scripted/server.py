"""The HTTP server of every script."""

import json
import socket
import sys
import threading
from collections.abc import Iterable
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple
from urllib.parse import urlsplit

EVENT_STREAM = {"content-type": "text/event-stream"}


class Seen(NamedTuple):
    method: str
    target: str
    """With the query. A request to a proxy has an absolute URL."""
    headers: dict[str, str]
    """The names are in lower case."""
    body: bytes
    connection: socket.socket

    @property
    def path(self):
        return urlsplit(self.target).path

    @property
    def json(self):
        return json.loads(self.body or "{}")


class Reply(NamedTuple):
    body: dict | bytes | Iterable[bytes | None]
    """A JSON object, a whole body, or chunks, of which None drops the connection."""
    status: int = 200
    headers: dict[str, str] | None = None


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def log_message(self, *_):
        pass

    def serve(self):
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        headers = {name.lower(): value for name, value in self.headers.items()}
        seen = Seen(self.command, self.path, headers, body, self.connection)
        self.server.seen.append(seen)
        if (reply := self.server.answer(seen)) is None:
            self.close_connection = True
            return
        self.send_response(reply.status)
        for name, value in ({"content-type": "application/json"} | (reply.headers or {})).items():
            self.send_header(name, value)
        if isinstance(reply.body, dict):
            self.send_whole(json.dumps(reply.body).encode())
        elif isinstance(reply.body, bytes):
            self.send_whole(reply.body)
        else:
            self.send_chunks(reply.body)

    do_GET = do_HEAD = do_POST = do_PUT = do_PATCH = do_DELETE = serve

    def send_whole(self, data):
        self.send_header("content-length", str(len(data)))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(data)

    def send_chunks(self, chunks):
        self.send_header("transfer-encoding", "chunked")
        self.end_headers()
        if self.command == "HEAD":
            return
        for chunk in chunks:
            if chunk is None:
                self.close_connection = True
                return
            self.wfile.write(b"%x\r\n%b\r\n" % (len(chunk), chunk))
        self.wfile.write(b"0\r\n\r\n")


class ScriptedProvider(ThreadingHTTPServer):
    """Serves on a loopback port for the duration of a `with` block."""

    request_queue_size = 128

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.seen = []
        self.released = threading.Event()
        """A script may hold a reply until this is set, at the latest when the block ends."""
        self._replies = {}

    def reply(self, path, body, status=200, headers=None):
        """Sets a path's reply: a JSON object, or chunks, of which None drops the connection."""
        chunks = [json.dumps(body).encode()] if isinstance(body, dict) else body
        self._replies[path] = Reply(chunks, status, headers)

    def answer(self, seen):
        """Returns the reply to a request, or None to drop the connection instead."""
        return self._replies.get(seen.target.partition("?")[0], Reply([b"{}"]))

    def handle_error(self, request, client_address):
        if not isinstance(sys.exception(), ConnectionError):  # Clients disconnect deliberately.
            super().handle_error(request, client_address)

    def __enter__(self):
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()
        return self

    def __exit__(self, *_):
        self.released.set()
        self.shutdown()
        self.server_close()
