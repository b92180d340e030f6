"""Proxied responses survive arbitrary chunking and truncation."""

import asyncio
from itertools import accumulate
from random import Random

from maxwell.cluster.http.proxy import Frame, encode_frame, read_frames


async def decode(data, rng):
    async def chunks():
        rest = data
        while rest:
            size = rng.randint(1, 30)
            yield rest[:size]
            rest = rest[size:]

    return [frame async for frame in read_frames(chunks())]


def test_only_complete_frames_are_returned():
    rng = Random(1)
    for _ in range(100):
        frames = [(rng.choice(list(Frame)), rng.randbytes(rng.randrange(20))) for _ in range(8)]
        encoded = [encode_frame(*frame) for frame in frames]
        ends = list(accumulate(map(len, encoded)))
        cut = rng.randint(0, ends[-1])
        complete = sum(end <= cut for end in ends)
        assert asyncio.run(decode(b"".join(encoded)[:cut], rng)) == frames[:complete]
        asyncio.run(decode(rng.randbytes(50), rng))
