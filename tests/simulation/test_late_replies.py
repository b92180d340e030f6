"""A task is not wrong because its call left a rate limit's queue too late for its client."""

import pytest

from maxwell.records.energy_cost_pair import Amount
from support.simulation.machine.programs import Call, Script, Sleep
from support.simulation.rivals import submit_judged
from support.simulation.scenario import simulated

pytestmark = pytest.mark.slow
CALL = Call(Amount(1_000_000, 10), Amount(1_000_000, 10), 3, slots=1)


async def score_of_second(world, steps, judge_exit_code=0):
    """Returns the score of a task whose first call waits for three seconds behind another's."""
    (node,) = await world.cluster("a", is_member=False)
    scripts = [Script((CALL,)), Script((Sleep(0.1), *steps))]
    batch = await submit_judged(world, node, "alone", scripts, parallel=2)
    if judge_exit_code:
        batch.next_judges = [Script(()), Script((), (judge_exit_code,))]
    await world.wait(batch)
    _, second = await node.client.tasks("alone")
    return second.result.score


@pytest.mark.parametrize(("duration_s", "score"), [(1, "unscored"), (5, "unsolved")])
@simulated
async def test_timeout_is_excused_if_the_reply_alone_would_have_been_in_time(
    world, duration_s, score
):
    step = CALL._replace(duration_s=duration_s, timeout_s=3.5)
    assert await score_of_second(world, [step]) == score


@simulated
async def test_call_that_a_wrong_answer_did_not_await_excuses_nothing(world):
    unawaited = CALL._replace(duration_s=1, is_awaited=False, is_ignored=True)
    assert await score_of_second(world, [unawaited, Sleep(3.5)], judge_exit_code=1) == "unsolved"
