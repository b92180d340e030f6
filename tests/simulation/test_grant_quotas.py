"""A grant's upload quota is the same through every node, and after a takeover."""

import hashlib

import pytest

from maxwell.client import requests
from maxwell.node.storage import uploads
from maxwell.records.api.models import Upload
from support.simulation.scenario import simulated
from support.simulation.steps import SHORT, await_holder, funded_cluster, join, refused


@pytest.fixture(autouse=True)
def small_quota(monkeypatch):
    monkeypatch.setattr(uploads, "GRANT_BYTES_MAX", 1_000)


async def put(node, token, data):
    path = requests.upload_path(hashlib.sha256(data).hexdigest())
    await node.client.ask(requests.ApiRequest("PUT", path, Upload, data), grant=token)


async def has(node, token, data):
    request = requests.upload(hashlib.sha256(data).hexdigest(), 0)
    return (await node.client.ask(request, grant=token)).is_here


def has_files(node, grant):
    return (node.state / "uploads.grants" / grant.id).exists()


@simulated
async def test_quota_holds_through_a_peer_and_after_a_takeover(world):
    a, b = await funded_cluster(world, "ab")
    alice, bob = [await world.make_grant(a, "10 J") for _ in range(2)]
    data = bytes(1_000)

    async def check(*nodes):
        await put(b, alice.token, data)
        for node in nodes:
            with refused("MX2022", f"grant {alice.id} stores 1 files totalling 1,000 bytes"):
                await put(node, alice.token, b"more")
            assert [await has(node, t, data) for t in (alice.token, bob.token, "")] == [1, 0, 0]
            await put(node, bob.token, b"more")
            await put(node, "", b"more")

    await check(a, b)
    assert not has_files(b, alice)
    await a.stop()
    await await_holder(b)
    await check(b)
    await world.revoke(b, alice)
    await world.until(lambda: not has_files(b, alice))
    await join(a)
    await await_holder(a, b)
    await world.until(lambda: not has_files(a, alice))
    assert await has(b, bob.token, b"more")


@simulated
async def test_file_that_a_peers_owner_sends_counts_against_the_grant(world):
    a, b = await funded_cluster(world, "ab")
    grant, path = await world.make_grant(a, "100 J"), world.root / "input"
    path.write_bytes(bytes(1_000))
    job = await world.submit(a, "job", SHORT, via=b, grant=grant, funds="10 J", stdin=str(path))
    assert (await world.wait(job)).outcome == "finished"
    with refused("MX2022", "stores 1 files totalling 1,000 bytes"):
        await put(a, grant.token, b"more")
