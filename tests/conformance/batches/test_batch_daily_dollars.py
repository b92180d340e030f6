"""An account's daily dollars go to the judged batch that solves the most for them."""

import json
import sys

import pytest

from maxwell import connect_sync
from support.conformance.competing_agent import AGENT
from support.conformance.deployment import deploy
from support.conformance.modes import DAEMON_MODES
from support.conformance.steps import TARIFF_MODEL, prompt

TASKS = 40


@pytest.mark.parametrize("mode_name", DAEMON_MODES)
def test_dear_batch_leaves_the_dollars_to_a_cheap_one(mode_name, provider, tmp_path_factory):
    folder = tmp_path_factory.mktemp("work")
    (folder / "agent.py").write_text(AGENT)

    def submit(name, count, tokens, answer, **terms):
        message = {"role": "user", "content": prompt(output_tokens=tokens)}
        body = json.dumps({"model": TARIFF_MODEL, "max_tokens": tokens, "messages": [message]})
        (folder / f"{name}.json").write_text(body)
        script = f'exec "$0" -IS agent.py "$(cat {name}.json)" {answer}'
        terms |= {"cwd": folder, "env": provider.environ("openai"), "account": "lab"}
        terms |= {"judge": "grep -qx right", "carry": mode_name == "cluster"}
        rows = [{"id": str(task)} for task in range(count)]
        return node.submit(["sh", "-c", script, sys.executable], name=name, tasks=rows, **terms)

    with deploy(mode_name, tmp_path_factory.mktemp(mode_name)) as deployment:
        home = deployment.home
        home.request("account", "new", "lab", "--spend-max", "1000USD/day")
        with connect_sync(home.state) as node:
            submit("probe", 1, 1_000, "right").wait()
            task_microusd = provider.invoice.total_microusd
            # The limit covers `cheap` and 12 tasks of `dear`, which alone could spend all of it.
            limit = f"{(1 + TASKS + 12 * 4) * task_microusd / 10**6:.6f}USD/day"
            home.request("account", "limit", "lab", limit)
            cheap = submit("cheap", TASKS, 1_000, "right", parallel=1)
            dear = submit("dear", TASKS, 4_000, "wrong", parallel=4)
            cheap.wait()
            dear.wait()
            assert cheap.info().batch.succeeded == TASKS
            assert dear.info().cause == "spend_max"
