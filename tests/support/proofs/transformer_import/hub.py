"""A local server that stands for the Hugging Face Hub."""

from __future__ import annotations

import hashlib
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import SimpleNamespace

import huggingface_hub
import pytest
from huggingface_hub import constants
from huggingface_hub.utils import _http

from support.program import HANG_S
from support.tiny_transformers import write_checkpoint

SOURCE = "hf:owner/name"
COMMIT = "a" * 40


class HubHandler(BaseHTTPRequestHandler):
    """Serves `/owner/name/resolve/REVISION/FILE`. Like a mirror, it sends a plain 404."""

    def do_GET(self):
        hub = self.server
        revision, _, name = self.path.removeprefix("/owner/name/resolve/").partition("/")
        hub.requests.append((self.command, revision, name))
        path = hub.directory / name
        status, error = hub.failures.get(name, (200 if path.is_file() else 404, None))
        if status is None:
            return  # drop the connection
        body = path.read_bytes() if status == 200 else b""
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        if error:
            self.send_header("X-Error-Code", error)
        if status == 200:
            self.send_header("X-Repo-Commit", COMMIT)
            self.send_header("ETag", f'"{hashlib.sha256(body).hexdigest()}"')
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body)

    do_HEAD = do_GET

    def log_message(self, *_):
        pass


@pytest.fixture(scope="module")
def server():
    with ThreadingHTTPServer(("127.0.0.1", 0), HubHandler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()
    huggingface_hub.close_session()


@pytest.fixture
def hub(server, tmp_path, monkeypatch):
    server.directory = write_checkpoint(tmp_path / "repository", "llama")
    server.requests, server.failures = [], {}
    endpoint = f"http://127.0.0.1:{server.server_port}"
    for name, value in {
        "ENDPOINT": endpoint,
        "HUGGINGFACE_CO_URL_TEMPLATE": endpoint + "/{repo_id}/resolve/{revision}/{filename}",
        "HF_HUB_CACHE": str(tmp_path / "cache"),
        "HF_HUB_OFFLINE": False,
        "HF_HUB_ETAG_TIMEOUT": HANG_S,
        "HF_HUB_DISABLE_IMPLICIT_TOKEN": True,
    }.items():
        monkeypatch.setattr(constants, name, value)
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    monkeypatch.setattr(_http, "time", SimpleNamespace(sleep=lambda _: None))  # retry at once
    return server
