import asyncio

import pytest

from maxwell.util.shared_tasks import result_of


def test_task_outlives_a_caller_and_its_error_is_not_logged(caplog):
    async def scenario():
        task = asyncio.get_running_loop().create_future()
        leaving, staying = (asyncio.create_task(result_of(task)) for _ in range(2))
        await asyncio.sleep(0)
        leaving.cancel()
        await asyncio.wait([leaving])
        task.set_exception(TimeoutError())
        with pytest.raises(TimeoutError):
            await staying

    asyncio.run(scenario())
    assert not caplog.records
