"""The synchronous and the asynchronous client offer the same methods and parameters."""

import inspect

import pytest

from maxwell.client.aio import AsyncNode, AsyncProcess
from maxwell.client.sync import SyncNode, SyncProcess


def signatures(cls):
    return {
        name: [(p.name, p.kind, p.default) for p in inspect.signature(method).parameters.values()]
        for name, method in inspect.getmembers(cls, inspect.isfunction)
        if not name.startswith("_")
    }


@pytest.mark.parametrize(("sync", "aio"), [(SyncNode, AsyncNode), (SyncProcess, AsyncProcess)])
def test_clients_have_the_same_signatures(sync, aio):
    assert signatures(sync) == signatures(aio)
