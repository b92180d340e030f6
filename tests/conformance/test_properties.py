"""For random call sequences, concurrency and restarts, the bill is exact and the limit holds.

Set CONFORMANCE_SEEDS to try more seeds than the default.
"""

import os
from random import Random

import pytest

from support.conformance import steps
from support.conformance.job import Job
from support.conformance.modes import DAEMON_MODES
from support.conformance.random_calls import SERVICES, random_attempt

SEEDS = int(os.environ.get("CONFORMANCE_SEEDS", "4"))


def check_random_job(mode, mode_name, seed):
    random = Random(f"{mode_name}-{seed}")
    restarts = random.randint(1, 2) if mode_name in DAEMON_MODES else 0
    # The last attempt keeps calling until the limit stops it.
    exhaust = [steps.chat(steps.prompt(output_tokens=16_000))] * 40
    job = Job(
        random_attempt(random) + exhaust,
        [random_attempt(random) for _ in range(restarts)],
        services=SERVICES,
        funds=random.choice([None, "10MJ"]),
        spend_max=f"{10 ** random.uniform(-1.3, 0.4) + restarts / 2:.6f}USD",
        restart="always" if restarts else None,
        model_wait_max="0",  # A fault that the prompt asks for would recur in every retry.
    )
    result = mode.run(job)
    # An earlier attempt that reaches the limit handles the refusal, exits 0 and is not restarted.
    result.verify("finished" if result.run.events()[-1].get("code") == 0 else "bankrupt")
    assert 402 in result.statuses
    assert len(result.invoice.lines) >= 2
    rejected = [call["text"] for call in result.run.events("call") if call["status"] in (400, 404)]
    assert [text for text in rejected if "The request failed." not in text] == []


def test_random_job(mode, mode_name):
    check_random_job(mode, mode_name, seed=0)


@pytest.mark.parametrize("seed", range(1, SEEDS))
def test_more_random_jobs(mode, mode_name, seed):
    check_random_job(mode, mode_name, seed)
