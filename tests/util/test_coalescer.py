"""Concurrent requests share calls of a bounded size."""

import asyncio

from maxwell.util.coalescer import Coalescer


def test_long_list_is_split_and_its_rest_shares_a_call():
    calls = []

    async def send(key, items):
        calls.append((key, items))

    async def main():
        outbox = Coalescer(send, items_max=2)
        await asyncio.gather(outbox.add(7, [1, 2, 3]), outbox.add(7, [4, 5]))

    asyncio.run(main())
    assert calls == [(7, [1, 2]), (7, [3, 4]), (7, [5])]
