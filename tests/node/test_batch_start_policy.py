"""A batch's total works together with the gateway's reservations and its start window."""

import json
import sys

import pytest

from maxwell import connect_sync
from support.conformance.deployment import deploy
from support.conformance.steps import chat, prompt
from support.gateway.crowds import endless
from support.node.task_agent import AGENT, numbers
from support.provider import Limiter, serving
from support.virtual_crowd import Crowd


@pytest.mark.slow
def test_calls_wait_for_reservations_far_above_their_cost(tmp_path):
    """Each call reserves 0.16 USD and costs 0.01 USD."""
    body = chat(prompt(399, output_tokens=900, latency_ms=50), max_tokens=16_000)[-1]
    command = [sys.executable, "-IS", "-c", AGENT, json.dumps(body)]
    with (
        serving() as provider,
        deploy("node", tmp_path) as deployment,
        connect_sync(deployment.home.state) as node,
    ):
        terms = {"tasks": numbers(30), "cwd": tmp_path, "env": provider.environ("openai")}
        status = node.submit(command, parallel=30, total_spend_max="0.41USD", **terms).wait()
    assert (status.batch.succeeded, status.batch.failed) == (20, 0)
    assert not any(line.truncated for line in provider.invoice.lines)


@pytest.mark.parametrize(("requests", "has_room"), [(100_000, True), (600, False)])
def test_window_grows_while_the_total_holds_a_batch_back(requests, has_room):
    crowd = Crowd(Limiter("openai", requests=requests))
    node, queued = crowd.node(), endless(18, batch="b")

    def start_jobs():
        while node.starts("b", len(crowd.running), crowd.now_ns) and queued:
            crowd.start([queued.pop()])

    crowd.run_batch(start_jobs, lambda: True, 12)
    assert bool(node.starts("b", 140 if has_room else 30, crowd.now_ns)) == has_room
