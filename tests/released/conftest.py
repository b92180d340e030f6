import tempfile
import threading
from http.server import ThreadingHTTPServer
from pathlib import Path

import pytest

from support.released.installation import Installation
from support.released.provider import Provider


@pytest.fixture
def user(request, tmp_path_factory):
    """A copy of the module's `RELEASE`, at a path short enough for a Unix socket."""
    cache = tmp_path_factory.getbasetemp() / "released-cache"
    with tempfile.TemporaryDirectory(prefix="mx-") as directory:
        yield Installation(request.module.RELEASE, Path(directory), cache)


@pytest.fixture
def provider_url():
    with ThreadingHTTPServer(("127.0.0.1", 0), Provider) as server:
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()
