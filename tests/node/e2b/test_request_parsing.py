"""The endpoint's parsers return the whole input, or an error for the client."""

import asyncio
import gzip
import random
import struct
from contextlib import suppress

import httpx
import pytest
from starlette.datastructures import Headers
from starlette.requests import Request

from maxwell.node.e2b.connect_rpc import read_envelopes
from maxwell.node.e2b.errors import E2bError
from maxwell.node.e2b.file_transfer import FileStart, read_upload
from maxwell.node.e2b.guest_router import target_of
from maxwell.node.e2b.keys import issue_key, open_key
from maxwell.node.e2b.network import NetworkRules, read_rules

pytestmark = pytest.mark.slow

SEEDS = range(300)


async def in_pieces(data, rng):
    while data:
        size = rng.choice((1, 3, 50, 5_000))
        yield data[:size]
        data = data[size:]


def damaged(data, rng):
    start = rng.randrange(len(data))
    return (
        data[:start] + rng.randbytes(rng.randrange(4)) + data[start + rng.choice((1, 9, 10**6)) :]
    )


def uploaded(body, headers, rng):
    async def read():
        pieces, files = in_pieces(body, rng), []

        async def receive():
            piece = await anext(pieces, b"")
            return {"type": "http.request", "body": piece, "more_body": bool(piece)}

        scope = {"type": "http", "headers": Headers(headers).raw}
        async for item in read_upload(Request(scope, receive)):
            if isinstance(item, FileStart):
                files.append((item.name, b""))
            else:
                files[-1] = files[-1][0], files[-1][1] + item
        return files

    return asyncio.run(read())


def form(rng):
    """Returns random files, and the body and headers in which httpx sends them."""
    names = ("".join(rng.choices('ab/\\"; é\n', k=rng.randint(1, 9))) for _ in range(3))
    files = [(name, rng.choice((b"", b"\r\n--", rng.randbytes(700)))) for name in names]
    headers = {"content-type": "multipart/form-data; boundary=0123456789abcdef"}
    parts = [("file", file) for file in files]
    request = httpx.Request("POST", "http://x", files=parts, data={"a": "b"}, headers=headers)
    if rng.random() < 0.5:
        return files, request.read(), headers
    return files, gzip.compress(request.read(), mtime=0), headers | {"content-encoding": "gzip"}


def test_uploads_arrive_whole_however_they_are_split():
    for rng in map(random.Random, SEEDS):
        files, body, headers = form(rng)
        assert uploaded(body, headers, rng) == files


def test_damaged_uploads_give_client_errors():
    statuses = set()
    for rng in map(random.Random, SEEDS):
        _, body, headers = form(rng)
        with pytest.raises(E2bError, match="incomplete"):
            uploaded(body[: rng.randrange(len(body) - 4)], headers, rng)
        try:
            uploaded(damaged(body, rng), headers, rng)
        except E2bError as error:
            statuses.add(error.status)
    assert statuses == {400}


def test_compressed_upload_is_expanded_in_bounded_parts():
    body = gzip.compress(bytes(3 << 20)) + gzip.compress(b"end")
    files = uploaded(body, {"content-encoding": "gzip"}, random.Random(0))
    assert files == [("", bytes(3 << 20) + b"end")]


def test_envelopes():
    async def read(data, rng):
        return [bytes(message) async for message in read_envelopes(in_pieces(data, rng))]

    for rng in map(random.Random, SEEDS):
        messages = [rng.randbytes(rng.randrange(40)) for _ in range(3)]
        data = b"".join(struct.pack(">BI", 0, len(message)) + message for message in messages)
        assert asyncio.run(read(data, rng)) == messages
        with suppress(E2bError):
            asyncio.run(read(damaged(data, rng), rng))
    with pytest.raises(E2bError, match="larger than"):
        asyncio.run(read(b"\0\xff\xff\xff\xff", random.Random(0)))


def test_changed_keys_are_invalid():
    key = issue_key("node token", "grant")
    assert b"grant".hex() not in key
    for rng in map(random.Random, SEEDS):
        changed = damaged(key.encode(), rng).decode("latin-1")
        assert open_key("node token", changed) == ("grant" if changed == key else None)


def test_host_name_takes_precedence_over_headers():
    name = "a" * 24
    headers = {"e2b-sandbox-id": "other", "host": f"8000-{name.upper()}.example:443"}
    assert target_of(Headers(headers)) == (name, 8000)
    assert target_of(Headers({"e2b-sandbox-id": name})) == (name, 49_983)
    assert target_of(Headers({"host": "8000-short.example"})) is None
    with pytest.raises(E2bError, match="invalid port"):
        target_of(Headers({"host": f"99999-{name}.example"}))


def test_network_settings_become_rules_or_are_rejected_by_name():
    for is_allowed, denied in ((None, ()), (True, ()), (False, ("0.0.0.0/0",))):
        rules = NetworkRules(allow_internet_access=is_allowed)
        assert read_rules(rules, ["pypi.org"]).deny_out == denied
    with pytest.raises(E2bError, match="may not connect"):
        read_rules(NetworkRules(allow_out=["*.pypi.org"]), ["pypi.org"])
    with pytest.raises(E2bError, match="does not support the network setting rules"):
        read_rules(NetworkRules(rules={"pypi.org": []}), ["pypi.org"])
