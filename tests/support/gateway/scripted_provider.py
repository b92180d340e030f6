"""A provider that answers any method and path from a script, behind a gateway."""

import json
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple

from maxwell.gateway.engine.funds.budget import Purse
from maxwell.gateway.shared.providers import PROVIDERS
from support.gateway.harness import GatewayHarness, ThreadGateway

KEY = "sk-the-operators-own-key"


class Seen(NamedTuple):
    method: str
    target: str
    headers: dict[str, str]
    body: bytes


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def log_message(self, *_):
        pass

    def serve(self):
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        headers = {name.lower(): value for name, value in self.headers.items()}
        self.server.seen.append(Seen(self.command, self.path, headers, body))
        status, headers, chunks = self.server.replies.get(
            self.path.partition("?")[0], (200, {}, [b"{}"])
        )
        self.send_response(status)
        for name, value in ({"content-type": "application/json"} | headers).items():
            self.send_header(name, value)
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

    do_GET = do_HEAD = do_POST = do_PUT = do_PATCH = do_DELETE = serve


class ScriptedProvider(ThreadingHTTPServer):
    def __init__(self):
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.seen = []
        self.replies = {}

    def reply(self, path, body, status=200, headers=None):
        """Sets a path's reply: a JSON object, or chunks, of which None drops the connection."""
        chunks = [json.dumps(body).encode()] if isinstance(body, dict) else body
        self.replies[path] = status, headers or {}, chunks


@contextmanager
def scripted(microusd=None, *, is_confined=False, object_owner=None, azure_path="", **options):
    """Yields a server that stands for every provider, and a gateway in front of it."""
    with ScriptedProvider() as provider:
        threading.Thread(target=provider.serve_forever, args=(0.01,), daemon=True).start()
        environ = {"MAXWELL_TARIFF": "/nonexistent"}
        for spec in PROVIDERS.values():
            environ[spec.keys[0]] = KEY
            environ[next(iter(spec.addresses))] = provider.url + spec.mount
        environ["AWS_BEDROCK_BASE_URL"] = f"{provider.url}/mantle/openai/v1"
        environ["ANTHROPIC_BEDROCK_MANTLE_BASE_URL"] = f"{provider.url}/mantle/anthropic"
        environ["AZURE_OPENAI_ENDPOINT"] += azure_path
        gateway = ThreadGateway(Purse(None, microusd), has_socket=is_confined, **options)
        gateway.object_owner = object_owner
        run = GatewayHarness(gateway, environ)
        try:
            yield provider, run
        finally:
            run.close()
            provider.shutdown()
