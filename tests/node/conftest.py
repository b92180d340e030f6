"""Fixtures for a real API process backed by a fake engine."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from node.fake_engine import ApiFixture, Client, serving


@pytest.fixture(scope="module")
def child(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ApiFixture]:
    with serving(tmp_path_factory.mktemp("node")) as child:
        yield child


@pytest.fixture
def served(child: ApiFixture) -> Iterator[ApiFixture]:
    yield child
    child.reset()


@pytest.fixture
def client(served: ApiFixture) -> Client:
    return served.client()
