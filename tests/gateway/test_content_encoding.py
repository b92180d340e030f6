"""Compressed request bodies are billed like plain ones, or refused in the provider's format."""

import gzip
import json
import random
import zlib
from compression import zstd
from contextlib import suppress

from maxwell.gateway.shared.error_responses import Refusal
from maxwell.gateway.worker.parsing.content_encoding import PIECE_BYTES, BodyDecoder
from support.gateway.session import session

BODY = json.dumps({"model": "gpt-4.1", "messages": [{"role": "user", "content": "Hi"}]}).encode()
CODECS = [
    ("zstd", zstd.compress),
    ("ZSTD", lambda data: zstd.compress(data[:9]) + zstd.compress(data[9:])),
    ("gzip", gzip.compress),
    ("deflate", zlib.compress),
    ("deflate", lambda data: zlib.compress(data, wbits=-15)),
]


def post(s, encoding, data, path="/openai/v1/chat/completions"):
    return s.http.post(path, content=data, headers={"Content-Encoding": encoding})


def decode(encoding, data, step):
    decoder = BodyDecoder(encoding)
    pieces = [p for i in range(0, len(data), step) for p in decoder.feed(data[i : i + step])]
    decoder.finish()
    assert all(len(piece) <= PIECE_BYTES for piece in pieces)
    return b"".join(pieces)


def test_compressed_requests_are_billed():
    with session() as s:
        for encoding, compress in CODECS:
            assert post(s, encoding, compress(BODY)).status_code == 200
            assert "content-encoding" not in s.provider.requests[-1].headers
    assert s.billed_microusd == s.invoice.total_microusd > 0


def test_undecodable_requests_are_listed_as_refused():
    cases = [
        ("zstd", BODY, 400, "not valid zstd"),
        ("gzip", gzip.compress(BODY, mtime=0)[:-4], 400, "truncated"),
        ("br", BODY, 400, "'br' is not supported"),
        ("zstd", zstd.compress(b"") * 2_000, 400, "frames"),
        ("zstd", zstd.compress(bytes(PIECE_BYTES)) * 1_000, 413, "larger than 64 MiB"),
    ]
    with session() as s:
        for encoding, data, status, text in cases:
            reply = post(s, encoding, data, "/anthropic/v1/messages")
            assert (reply.status_code, reply.json()["type"]) == (status, "error")
            assert text in reply.json()["error"]["message"]
    assert len(s.records("refused")) == len(cases)
    assert not s.provider.requests


def test_fuzzed_bodies_are_decoded_or_refused():
    rng = random.Random(1)
    for encoding, compress in CODECS:
        for data in (BODY, bytes(2 * PIECE_BYTES), bytes(PIECE_BYTES + 1)):
            for step in (7, 1 << 16):
                assert decode(encoding, compress(data), step) == data
        for _ in range(200):
            damaged = bytearray(compress(BODY))
            damaged[rng.randrange(len(damaged))] = rng.randrange(256)
            with suppress(Refusal):
                decode(encoding, bytes(damaged), rng.randint(1, 99))
