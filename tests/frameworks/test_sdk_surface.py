"""The frameworks pin newer SDKs than the other tests, and those are classified too."""

import pytest

from support.gateway.surface_check import disagreements, read_surface

pytestmark = pytest.mark.slow


def test_the_gateway_has_classified_all_of_the_frameworks_sdks(installation):
    assert list(disagreements(read_surface(installation / "venv/bin/python"))) == []
