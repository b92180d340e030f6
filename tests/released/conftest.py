import tempfile
from pathlib import Path

import pytest

from released.installation import Installation


@pytest.fixture
def user(request, tmp_path_factory):
    """A copy of the module's `RELEASE`, at a path short enough for a Unix socket."""
    cache = tmp_path_factory.getbasetemp() / "released-cache"
    with tempfile.TemporaryDirectory(prefix="mx-") as directory:
        yield Installation(request.module.RELEASE, Path(directory), cache)
