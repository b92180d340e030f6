"""Fixtures for a real API process backed by a fake engine."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from serve.small_engine import Client, Served, serving


@pytest.fixture(scope="module")
def child(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Served]:
    with serving(tmp_path_factory.mktemp("node")) as child:
        yield child


@pytest.fixture
def served(child: Served) -> Iterator[Served]:
    yield child
    child.forget()


@pytest.fixture
def client(served: Served) -> Client:
    return served.client()
