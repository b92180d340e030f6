"""A refusal that may mean exhausted credit ends a batch only if it lasts."""

import json
import sys

from maxwell import connect_sync
from maxwell.records.task_results import TaskList
from support.conformance.cluster_agent import AGENT
from support.conformance.marks import only
from support.conformance.steps import one_cent_call
from support.program import await_true


def submit(node, mode_name, provider, folder):
    provider.traffic.fail("allocation")
    env = provider.environ("openai") | {"CALL": json.dumps(one_cent_call()[-1]), "V": ""}
    tasks = TaskList(["n"], [[str(n)] for n in range(6)])
    terms = {"cwd": folder, "parallel": 2, "carry": mode_name != "node", "spend_max": "1USD"}
    return node.submit([sys.executable, "-IS", "-c", AGENT, "{n}"], tasks=tasks, env=env, **terms)


@only("node", "cluster")
def test_batch_outlasts_a_temporary_lack_of_quota(mode, mode_name, provider, tmp_path):
    with connect_sync(mode.home.state) as node:
        batch = submit(node, mode_name, provider, tmp_path)
        await_true("a refusal", lambda: any(one.status == 429 for one in provider.requests))
        provider.traffic.fail(None)
        assert batch.wait().batch.succeeded == 6
        cost_microusd = sum(task.result.cost_microusd for task in batch.tasks())
    assert cost_microusd == provider.invoice.total_microusd


@only("node")
def test_lasting_lack_of_quota_ends_a_batch(private_mode, mode_name, provider, tmp_path):
    with connect_sync(private_mode().home.state) as node:
        ended = submit(node, mode_name, provider, tmp_path).wait()
    assert ended.cause == "provider_credit"
    assert ended.batch.cancelled >= 4
