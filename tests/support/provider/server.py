"""The provider's HTTP server: routing, authentication and framing."""

from __future__ import annotations

import json
import re
import socket
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from random import Random
from urllib.parse import parse_qs, unquote, urlsplit

from support.provider import (
    anthropic_api,
    faults,
    gemini_api,
    interactions_api,
    media_api,
    ollama_api,
    openai_api,
)
from support.provider.billing import Invoice
from support.provider.request import ApiError, Behavior, Request, Stream
from support.provider.traffic import RefusedError, Traffic

KEYS = {
    name: f"sk-fake-{name}-key" for name in ("openai", "anthropic", "azure", "gemini", "openrouter")
}
SERVICES = (
    # Name, path prefix, API, and the key header that is accepted besides a bearer token.
    ("anthropic", r"/v1(?=/messages)", anthropic_api, "x-api-key"),
    ("gemini", r"/v1(beta|alpha)?/models/[^:]+(?=:)", gemini_api, "x-goog-api-key"),
    ("gemini", r"/v1(beta)?", interactions_api, "x-goog-api-key"),
    ("azure", r"/openai(/v1|/deployments/[^/]+)?|/models", openai_api, "api-key"),
    ("openrouter", r"/api/v1", openai_api, ""),
    ("ollama", r"(/ollama)?/api", ollama_api, ""),
    ("ollama", r"/ollama/v1", openai_api, ""),
    ("openai", r"/v1", openai_api, ""),
    ("openai", r"/v1", media_api, ""),
)


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: Provider

    def log_message(self, *args: object) -> None:
        pass

    def do_POST(self) -> None:
        provider = self.server
        data = self.rfile.read(int(self.headers.get("content-length", 0)))
        is_form = self.headers.get_content_maintype() == "multipart"
        text = (
            json.dumps(media_api.read_form(self.headers["content-type"], data))
            if is_form
            else data.decode()
        )
        with provider.lock:
            request = Request(
                number=len(provider.requests) + 1,
                path=unquote(urlsplit(self.path).path),
                headers={name.lower(): value for name, value in self.headers.items()},
                body=json.loads(text or "{}"),
                behavior=provider.behavior.overridden_by(text),
                invoice=provider.invoice,
                stored_tokens=provider.stored_tokens,
                traffic=provider.traffic,
                call=provider.traffic.arrive(text),
            )
            provider.requests.append(request)
            if not request.path.endswith("okens"):
                provider.draw_fault(request)
                if request.behavior.drop:
                    provider.invoice.unanswered += 1
                    self.close_connection = True
                    return
            lines_before = len(provider.invoice.lines)
            reply = self._dispatch(request)
            billed = len(provider.invoice.lines) > lines_before
            if billed and request.behavior.disconnect:
                reply = faults.break_off(reply, provider.invoice)
            elif billed and request.behavior.omit_usage:
                reply = faults.spell_out(reply, provider.invoice)
            request.call.status = request.status
            queued_s = provider.traffic.begin() if billed else 0
        if billed:
            time.sleep(queued_s + request.behavior.latency_ms / 1_000)
            if request.behavior.hold:
                provider.release.wait()
            with provider.lock:
                provider.traffic.end(request.call)
        disconnect = billed and request.behavior.disconnect
        self._send(
            request.status,
            reply,
            request.call.headers,
            disconnect=disconnect,
            stream_ms=request.behavior.stream_ms,
        )

    def do_GET(self) -> None:
        if not urlsplit(self.path).path.endswith("/props"):
            self.do_POST()
        elif slots := self.server.llama_slots:
            self._send(200, {"total_slots": slots}, {})
        else:
            self._send(404, openai_api.error_body(ApiError(404, "Invalid URL (/props)")), {})

    def version_string(self) -> str:
        return "llama.cpp" if self.server.llama_slots else super().version_string()

    def _dispatch(self, request: Request) -> dict | Stream:
        for name, prefix, api, key_header in SERVICES:
            match = re.match(prefix, request.path)
            if match is None or (route := api.ROUTES.get(request.path[match.end() :])) is None:
                continue
            request.service = name
            try:
                self._check_access(request, name, key_header)
                if request.behavior.status:
                    raise ApiError(request.behavior.status, "The request failed.")
                if request.behavior.overload and not request.path.endswith("okens"):
                    return faults.overload(request, api)
                return route(request)
            except ApiError as error:
                request.status = error.status
                return api.error_body(error)
            except RefusedError as error:
                request.status = error.verdict.status
                return error.verdict.body
        request.status = 404
        return openai_api.error_body(ApiError(404, f"Invalid URL ({request.path})"))

    def _check_access(self, request: Request, service: str, key_header: str) -> None:
        query = parse_qs(urlsplit(self.path).query)
        key = request.headers.get(key_header)
        key = key or request.headers.get("authorization", "").removeprefix("Bearer ")
        if service == "gemini":
            key = query.get("key", [key])[0]
        if service in KEYS and key != KEYS[service]:
            raise ApiError(401, "Incorrect API key provided.")
        if service == "azure" and "/v1/" not in request.path and "api-version" not in query:
            raise ApiError(404, "Resource not found")
        if service == "anthropic" and "anthropic-version" not in request.headers:
            raise ApiError(400, "anthropic-version: header is required")

    def _send(
        self,
        status: int,
        reply: dict | Stream,
        headers: dict[str, str],
        *,
        disconnect: bool = False,
        stream_ms: int = 0,
    ) -> None:
        self.send_response(status)
        for name, value in headers.items():
            if name != "date":
                self.send_header(name, value)
        if isinstance(reply, Stream):
            self.send_header("content-type", reply.content_type)
            self.send_header("transfer-encoding", "chunked")
            chunks = [c.encode() if isinstance(c, str) else c for c in (*reply.chunks, "")]
            frames = [b"%x\r\n%b\r\n" % (len(chunk), chunk) for chunk in chunks]
        else:
            data = json.dumps(reply).encode()
            self.send_header("content-type", "application/json")
            self.send_header("content-length", str(len(data)))
            frames = [data[:10], data[10:]]
        self.end_headers()
        if disconnect:
            frames = frames[:-1]
            self.close_connection = True
        if stream_ms and isinstance(reply, Stream):
            # A chat's finish reason, usage and `[DONE]` go out with the end of the body.
            count = max(1, len(frames) - 4)
            paced, frames = frames[:count], frames[count:]
            for frame in paced:
                self.wfile.write(frame)
                time.sleep(stream_ms / 1_000 / len(paced))
        self.wfile.writelines(frames)


class Provider(ThreadingHTTPServer):
    """Serves every API on one loopback port."""

    request_queue_size = 512

    def __init__(self, behavior: Behavior) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_address[1]}"
        self.behavior = behavior
        self.invoice = Invoice()
        self.requests: list[Request] = []
        self.stored_tokens: dict[str, int] = {}
        self.release = threading.Event()
        self.lock = threading.Lock()
        self.random = Random(0)
        self.traffic = Traffic()
        self.llama_slots = 0
        self._connections: set[socket.socket] = set()

    def start(self) -> None:
        threading.Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()

    @contextmanager
    def refusing_connections(self) -> Iterator[None]:
        """Closes the open connections and stops listening, but keeps the port."""
        self.shutdown()
        self.socket.close()
        self.socket = socket.socket()
        self.server_bind()
        for connection in list(self._connections):
            with suppress(OSError):  # A reply in progress is still sent.
                connection.shutdown(socket.SHUT_RD)
        try:
            yield
        finally:
            self.server_activate()
            self.start()

    def process_request(self, request, client_address) -> None:
        self._connections.add(request)
        super().process_request(request, client_address)

    def close_request(self, request) -> None:
        super().close_request(request)
        self._connections.discard(request)

    @property
    def has_connections(self) -> bool:
        return bool(self._connections)

    def draw_fault(self, request: Request) -> None:
        if self.random.random() * 100 < request.behavior.fault_percent:
            request.behavior = replace(request.behavior, **self.random.choice(faults.FAULTS))

    def environ(self, *services: str) -> dict[str, str]:
        """Returns the variables that point the clients of these services at this server."""
        variables = {
            "openai": ("OPENAI_BASE_URL", "/v1", "OPENAI_API_KEY"),
            "anthropic": ("ANTHROPIC_BASE_URL", "", "ANTHROPIC_API_KEY"),
            "azure": ("AZURE_OPENAI_ENDPOINT", "", "AZURE_OPENAI_API_KEY"),
            "gemini": ("GOOGLE_GEMINI_BASE_URL", "", "GEMINI_API_KEY"),
            "openrouter": ("OPENROUTER_API_BASE", "/api/v1", "OPENROUTER_API_KEY"),
            "ollama": ("OLLAMA_HOST", "/ollama", None),
        }
        environ = {}
        for service in services:
            url_variable, path, key_variable = variables[service]
            environ[url_variable] = self.url + path
            if key_variable:
                environ[key_variable] = KEYS[service]
        return environ

    def handle_error(self, request, client_address) -> None:
        if not isinstance(sys.exception(), ConnectionError):
            super().handle_error(request, client_address)


@contextmanager
def serving(behavior: Behavior | None = None) -> Iterator[Provider]:
    """Runs a provider in a background thread."""
    with Provider(behavior or Behavior()) as provider:
        provider.start()
        try:
            yield provider
        finally:
            provider.release.set()
            provider.shutdown()
