"""Fixtures for a real API process backed by a fake engine."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from support.node.fake_engine import ApiFixture, serving


@pytest.fixture(scope="module")
def child(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ApiFixture]:
    with serving(tmp_path_factory.mktemp("node")) as child:
        yield child


@pytest.fixture
def served(child: ApiFixture) -> Iterator[ApiFixture]:
    yield child
    child.reset()
