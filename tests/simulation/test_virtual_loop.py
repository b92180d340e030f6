"""The virtual-time event loop."""

import asyncio
import threading

import pytest

from support.simulation.virtual_loop import DeadlockError, VirtualLoop


def run(coroutine):
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        return runner.run(coroutine)


def test_time_jumps_to_each_timer_and_ties_keep_their_order():
    async def scenario():
        loop, fired = asyncio.get_running_loop(), []
        for number in range(20):
            loop.call_at(3600, lambda number=number: fired.append((loop.time(), number)))
        loop.call_at(10, fired.append, "cancelled").cancel()
        await asyncio.sleep(86_400)
        return fired, loop.time()

    assert run(scenario()) == ([(3600, number) for number in range(20)], 86_400)


def test_a_deadlock_names_the_waiting_tasks():
    async def stuck():
        asyncio.get_running_loop().call_later(1, print).cancel()
        await asyncio.Event().wait()

    with pytest.raises(DeadlockError, match=r"deadlock at 0\.0+ s.*stuck"):
        run(stuck())


def test_thread_calls_run_inline():
    async def scenario():
        assert await asyncio.to_thread(threading.get_ident) == threading.get_ident()
        with pytest.raises(ValueError):
            await asyncio.to_thread(int, "text")

    run(scenario())
