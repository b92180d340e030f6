import tempfile
from pathlib import Path

import pytest

from support.released.installation import Installation
from support.scripted.released_usage import ReleasedUsage


@pytest.fixture
def user(request, tmp_path_factory):
    """A copy of the module's `RELEASE`, at a path short enough for a Unix socket."""
    cache = tmp_path_factory.getbasetemp() / "released-cache"
    with tempfile.TemporaryDirectory(prefix="mx-") as directory:
        yield Installation(request.module.RELEASE, Path(directory), cache)


@pytest.fixture
def provider_url():
    with ReleasedUsage() as provider:
        yield provider.url
