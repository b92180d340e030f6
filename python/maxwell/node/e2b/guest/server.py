"""Serves E2B's code interpreter API inside a sandbox: `python3 server.py PORT`.

The modules of this directory are copied into the guest. They need Python 3.9 and IPython, which
only kernels import. The server prints `ready` once it, or another instance, listens on the port.
"""

from __future__ import annotations

import errno
import importlib.util
import json
import os
import socketserver
import sys
import threading
from contextlib import suppress
from http.server import BaseHTTPRequestHandler

from contexts import Context
from messages import EventStream, RequestError, parse_env, parse_text, read_body

CONTEXTS_MAX = 128
_LANGUAGES = {"python": "python", "python3": "python", "py": "python", "bash": "bash", "sh": "bash"}


class Server(socketserver.ThreadingTCPServer):
    """Holds the contexts. The default context of a language has the language's name as its ID."""

    allow_reuse_address = True
    daemon_threads = True
    request_queue_size = 1024

    def __init__(self, port: int) -> None:
        super().__init__(("127.0.0.1", port), Handler)
        self._cwd = os.getcwd()
        self._lock = threading.Lock()
        self._contexts: dict[str, Context] = {}
        self.default_context("python")

    def default_context(self, language: str) -> Context:
        with self._lock:
            if language not in self._contexts:
                self._contexts[language] = Context(language, language, self._cwd)
            return self._contexts[language]

    def create_context(self, language: str, cwd: str) -> Context:
        cwd = os.path.normpath(os.path.join(self._cwd, cwd))
        if not os.path.isdir(cwd):
            raise RequestError(400, f"no such directory: {cwd!r}")
        with self._lock:
            if len(self._contexts) >= CONTEXTS_MAX:
                raise RequestError(429, f"a sandbox can have at most {CONTEXTS_MAX} contexts")
            context = Context(os.urandom(16).hex(), language, cwd)
            self._contexts[context.id] = context
        return context

    def list_contexts(self) -> list[Context]:
        with self._lock:
            return list(self._contexts.values())

    def find_context(self, context_id: str) -> Context:
        if (context := self._contexts.get(context_id)) is None:
            raise RequestError(404, f"no such context: {context_id!r}")
        return context

    def remove_context(self, context_id: str) -> None:
        with self._lock:
            self.find_context(context_id).close()
            del self._contexts[context_id]


class Handler(BaseHTTPRequestHandler):
    """Answers one request, and closes the connection."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def log_message(self, format: str, *args: object) -> None:  # noqa: A002
        """Logs nothing, because nobody reads the server's output after `ready`."""

    def _answer(self) -> None:
        with suppress(ConnectionError):
            try:
                self._route(read_body(self.headers, self.rfile))
            except RequestError as error:
                self._send(error.status, "text/plain; charset=utf-8", str(error))

    do_GET = do_POST = do_DELETE = _answer

    def _route(self, body: dict[str, object]) -> None:
        server = self.server
        assert isinstance(server, Server)
        path = self.path.partition("?")[0]
        route = [self.command, *path.strip("/").split("/")]
        answer: object = None
        if route == ["POST", "execute"]:
            self._execute(server, body)
            return
        if route == ["GET", "health"]:
            answer = "OK"
        elif route == ["GET", "contexts"]:
            answer = [context.describe() for context in server.list_contexts()]
        elif route == ["POST", "contexts"]:
            answer = server.create_context(_language(body), parse_text(body, "cwd")).describe()
        elif route[:2] == ["DELETE", "contexts"] and len(route) == 3:
            server.remove_context(route[2])
        elif route[:2] == ["POST", "contexts"] and route[3:] == ["restart"]:
            server.find_context(route[2]).restart()
        else:
            raise RequestError(404, f"no such route: {self.command} {path}")
        self._send(200, "application/json", json.dumps(answer))

    def _execute(self, server: Server, body: dict[str, object]) -> None:
        if not isinstance(code := body.get("code"), str):
            raise RequestError(400, "`code` must be a string")
        env = parse_env(body)
        if not (context_id := parse_text(body, "context_id")):
            context = server.default_context(_language(body))
        elif parse_text(body, "language"):
            raise RequestError(400, "give `context_id` or `language`, but not both")
        else:
            context = server.find_context(context_id)
        self._send_head(200, "application/x-ndjson", "Transfer-Encoding", "chunked")
        stream = EventStream(self.connection)
        context.execute(code, env, stream)
        stream.end()

    def _send(self, status: int, content_type: str, text: str) -> None:
        data = text.encode(errors="backslashreplace")
        self._send_head(status, content_type, "Content-Length", str(len(data)))
        self.wfile.write(data)

    def _send_head(self, status: int, content_type: str, name: str, value: str) -> None:
        self.send_response_only(status)
        self.send_header("Content-Type", content_type)
        self.send_header("Connection", "close")
        self.send_header(name, value)
        self.end_headers()


def _language(body: dict[str, object]) -> str:
    name = parse_text(body, "language") or "python"
    if (language := _LANGUAGES.get(name.strip().lower())) is None:
        raise RequestError(400, f"the language {name!r} is not supported; use python or bash")
    return language


def main() -> None:
    if len(sys.argv) != 2 or not sys.argv[1].isdecimal() or int(sys.argv[1]) > 65535:
        sys.exit("usage: server.py PORT")
    if importlib.util.find_spec("IPython") is None:
        sys.exit(
            "cannot run code: this image has no IPython; use the template code-interpreter-v1, "
            "or build an image with `maxwell image build --pip ipython`"
        )
    server = None
    try:
        server = Server(int(sys.argv[1]))
    except OSError as error:
        if error.errno != errno.EADDRINUSE:
            sys.exit(f"cannot serve on port {sys.argv[1]}: {error}")
    os.write(1, b"ready\n")
    if server is not None:
        server.serve_forever(poll_interval=3600)  # An idle sandbox should use no energy.


if __name__ == "__main__":
    main()
