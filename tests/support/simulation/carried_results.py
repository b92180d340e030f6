"""Fetches the results and the log of a carried job."""

from types import SimpleNamespace

import pytest

from maxwell.client.aio import AsyncProcess


async def download(world, node, name, on_warning=pytest.fail):
    """Runs the real client's download, and returns the files in its directory."""

    async def chunks(path):
        yield await node.client.get(path)

    client = SimpleNamespace(ask=node.client.ask, chunks=chunks, on_warning=on_warning)
    await AsyncProcess(client, name).download(root := world.root / "got")
    return sorted(path.name for path in root.glob("*") if path.is_file())


async def log_of(node, name, query=""):
    return await node.client.get(f"/v1/processes/{name}/logs?text=1&{query}")
