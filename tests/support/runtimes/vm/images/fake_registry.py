"""A registry on loopback that can limit and fail downloads."""

import gzip
import hashlib
import json
import threading
from collections import Counter
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from support.runtimes.vm.images.samples import tar

DOCKER = "application/vnd.docker."
MANIFEST = f"{DOCKER}distribution.manifest.v2+json"
LAYER = tar([("shared", 0o644, b"data")])
BLOB = gzip.compress(LAYER)


def digest_of(data):
    return f"sha256:{hashlib.sha256(data).hexdigest()}"


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        name = self.path.rpartition("/")[2]
        self.server.requests[name] += 1
        status, headers, body = 200, {}, self.server.files.get(name, b"")
        if "/manifests/" in self.path:
            headers["Content-Type"] = json.loads(body)["mediaType"]
        if faults := self.server.faults.get(name):
            faults.pop(0)(self, body)
            return
        if refusals := self.server.refusals.get(name):
            status, headers, body = 429, {"Retry-After": refusals.pop()}, b""
        self.begin(status, len(body), headers)
        self.wfile.write(body)

    def begin(self, status, length, headers=None):
        self.send_response(status)
        for header in ((headers or {}) | {"Content-Length": length}).items():
            self.send_header(*header)
        self.end_headers()


class Registry(ThreadingHTTPServer):
    """Counts requests, and answers with 429 once for each `Retry-After` in `refusals`.

    Each function in `faults` answers one request for a file, given the handler and the content.
    """

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Handler)
        self.files, self.refusals, self.requests = {}, {}, Counter()
        self.faults = {}

    def publish(self, tag):
        config = {
            "architecture": "amd64",
            "os": "linux",
            "config": {"Env": [f"TAG={tag}"], "Healthcheck": {"Test": ["CMD", "true"]}},
            "rootfs": {"type": "layers", "diff_ids": [digest_of(LAYER)]},
        }
        manifest = {
            "schemaVersion": 2,
            "mediaType": MANIFEST,
            "config": self.add_blob("container.image.v1+json", json.dumps(config).encode()),
            "layers": [self.add_blob("image.rootfs.diff.tar.gzip", BLOB)],
        }
        self.files[tag] = json.dumps(manifest).encode()
        return f"127.0.0.1:{self.server_port}/task:{tag}"

    def add_blob(self, kind, data):
        self.files[digest_of(data)] = data
        return {"mediaType": DOCKER + kind, "digest": digest_of(data), "size": len(data)}


@pytest.fixture
def registry():
    with Registry() as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.shutdown()
