"""The controller's decisions, on trials that have values but no processes."""

import asyncio
from types import SimpleNamespace

import pytest

from maxwell.race.config import race_config
from maxwell.race.controller import SHORT_SURVEYS_MIN, RaceController
from maxwell.race.footprint import Footprint
from maxwell.race.policy import Turn


@pytest.mark.parametrize(
    ("rank_by", "worst"), [("best", "t-2"), ("last", "t-1"), ("median", "t-1")]
)
def test_shortage_of_funds_stops_the_worst_trial_by_the_chosen_ranking(rank_by, worst):
    options = {"commands": ["a", "b"], "minimize": r"loss=(\S+)", "rank_by": rank_by}
    controller = RaceController(
        race_config(None, "100 J", options),
        None,
        SimpleNamespace(name="empty", is_exhausted=lambda _: asyncio.sleep(0, result=True)),
        footprint=Footprint(account="empty", owns_account=False, prefix="t", number_max=2),
        slots=2,
        outputs=None,
        on_update=print,
    )
    state = controller.state
    for number, curve in enumerate([(1, 1, 1, 9, 9, 9), (5, 5, 5, 5, 5, 5)]):
        trial = state.trials[number]
        trial.turn, trial.was_refused = Turn(number, "improve", 99, 1), True
        controller._turns[number] = None
        state.started.append(trial)
        state.begin(trial)
        trial.reader.feed(1, b"".join(b"loss=%d\n" % value for value in curve))
        state.record(trial)
    for _ in range(SHORT_SURVEYS_MIN):
        asyncio.run(controller._release_funds())
    assert [trial.name for trial in state.trials if trial.stop_reason] == [worst]
