"""Fixtures for a real API process backed by a fake engine."""

from __future__ import annotations

import pytest

from support.node.api_fixtures import child, served
from support.node.fake_engine import ApiFixture, Client

__all__ = ["child", "served"]


@pytest.fixture
def client(served: ApiFixture) -> Client:
    return served.client()
