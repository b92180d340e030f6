"""Tests that model calls in a fleet are metered, billed and limited per command.

Agents run in a single-cell fleet against a local mock provider.
"""

from __future__ import annotations

import json
import os
import signal
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import maxwell
from maxwell.records.status_snapshot import NodeView
from maxwell.views.status_text import AWAITING_REPLIES
from support.fleets import run
from support.gateway.model_workers import child_running
from support.program import await_true
from support.runtimes.command.sandbox import sandbox_error
from support.scripted.constant_usage import ConstantUsage

pytestmark = [pytest.mark.slow, pytest.mark.native]

CHAT_MICROUSD = 450
"""Cost of one call: 1,000 input tokens at 0.15 and 500 output at 0.60 USD per million."""
AGENT = """
import json, os, sys, urllib.request
for _ in range(int(sys.argv[1])):
    request = urllib.request.Request(
        os.environ["OPENAI_BASE_URL"] + "/chat/completions",
        data=json.dumps({"model": "gpt-4o-mini", "max_completion_tokens": 500,
                         "messages": [{"role": "user", "content": "2+2?"}]}).encode(),
        headers={"Authorization": "Bearer " + os.environ["OPENAI_API_KEY"]},
    )
    with urllib.request.urlopen(request) as answer:
        print(json.load(answer)["choices"][0]["message"]["content"], flush=True)
"""


@pytest.fixture
def provider() -> Iterator[ConstantUsage]:
    with ConstantUsage() as server:
        yield server


def agent(provider: ConstantUsage, name: str, calls: int, **keys: object) -> dict[str, object]:
    command = [sys.executable, "-c", AGENT, str(calls)]
    return {"name": name, "command": command, "env": provider.environ, "funds": "20 J", **keys}


def test_account_pays_call_energy_and_spend_limit_is_per_process(provider: ConstantUsage) -> None:
    report = run(
        [
            agent(provider, "frugal", 2, account="lab"),
            # A call costs at most 0.00045 USD, plus the cost of a longer prompt.
            agent(provider, "greedy", 20, account="lab", spend_max="0.002 USD"),
        ],
        accounts=[{"name": "lab", "funds": "50 kJ"}],
        budget="51 kJ",
        deterministic=False,
    ).report
    frugal, greedy = (report.processes[name] for name in ("frugal", "greedy"))
    assert (frugal.outcome, greedy.outcome) == ("finished", "bankrupt")
    (bill,) = frugal.models
    assert (bill.calls, bill.cost_microusd) == (2, 2 * CHAT_MICROUSD)
    (bill,) = greedy.models
    assert 0 < bill.cost_microusd <= 2_000


def test_agents_share_a_gateway_and_one_exits_during_a_call(
    provider: ConstantUsage, tmp_path: Path
) -> None:
    arrived = tmp_path / "arrived"
    addresses = tmp_path / "addresses"
    show = f"import os; print(os.environ['MAXWELL_GATEWAY'], file=open({str(addresses)!r}, 'a'))\n"
    leave = f"""{show}import threading, time
threading.Thread(target=exec, args=({AGENT.replace("2+2?", "hold")!r}, {{}}), daemon=True).start()
while not os.path.exists({str(arrived)!r}):
    time.sleep(0.01)
"""

    def signal_arrival() -> None:
        await_true(
            "the call has arrived", lambda: any("hold" in str(r.json) for r in provider.seen)
        )
        arrived.touch()

    def reply_once_awaited(view: NodeView) -> None:
        if any(process.reason == AWAITING_REPLIES for process in view.processes):
            provider.released.set()

    with ThreadPoolExecutor(1) as pool:
        pool.submit(signal_arrival)
        result = run(
            [
                agent(provider, name, 0, account="lab", command=[sys.executable, "-c", code, "1"])
                for name, code in (("leaving", leave), ("staying", show + AGENT))
            ],
            accounts=[{"name": "lab", "funds": "50 kJ"}],
            budget="51 kJ",
            deterministic=False,
            on_view=reply_once_awaited,
        )
    leaving, staying = (result.report.processes[name] for name in ("leaving", "staying"))
    assert (leaving.outcome, staying.outcome) == ("finished", "finished")
    assert [(bill.calls, bill.cost_microusd) for bill in leaving.models] == [(1, CHAT_MICROUSD)]
    assert [(bill.calls, bill.cost_microusd) for bill in staying.models] == [(1, CHAT_MICROUSD)]
    first, second = addresses.read_text().split()
    assert first == second


def test_official_clients_continue_after_the_gateway_is_killed(
    provider: ConstantUsage, tmp_path: Path
) -> None:
    rest = 'max_tokens=600, messages=[{"role": "user", "content": "hold"}])'
    programs = {
        "openai": f'OpenAI().chat.completions.create(model="gpt-4o-mini", {rest}',
        "anthropic": f'Anthropic().messages.create(model="claude-sonnet-4-5", {rest}',
    }

    def kill_during_calls(_: object) -> None:
        if len(provider.seen) == len(programs) and not provider.released.is_set():
            os.kill(child_running(os.getpid(), "gateway.main"), signal.SIGKILL)
            provider.released.set()

    commands = {
        name: [sys.executable, "-c", f"import {name}; {name}.{call}"]
        for name, call in programs.items()
    }
    report = run(
        [
            agent(
                provider, name, 0, account="lab", command=command, funds="5 kJ", spend_max="1 USD"
            )
            for name, command in commands.items()
        ],
        accounts=[{"name": "lab", "funds": "500 kJ"}],
        budget="501 kJ",
        deterministic=False,
        out=tmp_path / "run",
        on_view=kill_during_calls,
    ).report
    events = map(json.loads, (tmp_path / "run" / "events.jsonl").read_text().splitlines())
    reserved = [event for event in events if event.get("step") == "reserved"]
    for name, retry_microusd in (("openai", CHAT_MICROUSD), ("anthropic", 9_420)):
        lost = next(int(event["cost_microusd"]) for event in reserved if event["process"] == name)
        (bill,) = report.processes[name].models
        assert report.processes[name].outcome == "finished"
        assert (bill.calls, bill.reserve_charged) == (2, 1)
        assert bill.cost_microusd == lost + retry_microusd


def test_call_is_rejected_when_account_is_empty(provider: ConstantUsage) -> None:
    # Run it alone, so that it receives no basic income from other processes' payments.
    poor = run([agent(provider, "poor", 1)], budget="20 J", deterministic=False)["poor"]
    assert poor.outcome == "bankrupt"
    assert "may need" in poor.reason


def test_power_cap_records_call_energy_but_charges_only_dollars(provider: ConstantUsage) -> None:
    with maxwell.local_node(cells=1, power="30 W") as node:
        process = node.submit(
            [sys.executable, "-c", AGENT, "2"], env=provider.environ, spend_max="0.01 USD"
        )
        assert list(process.logs()) == ["Two plus two is four."] * 2
        assert process.wait().outcome == "finished"
        why = " ".join(process.why().split())
    assert "gpt-4o-mini: 2 calls, 2,000 tokens in, 1,000 out" in why
    assert "0.0009 USD" in why


@pytest.mark.skipif(sandbox_error() is not None, reason=str(sandbox_error()))
def test_confined_command_can_reach_only_the_gateway(
    provider: ConstantUsage, tmp_path: Path
) -> None:
    report = run(
        [agent(provider, "inside", 1, confine=True, folder=str(tmp_path), account="lab")],
        accounts=[{"name": "lab", "funds": "50 kJ"}],
        budget="51 kJ",
        deterministic=False,
    ).report
    inside = report.processes["inside"]
    assert inside.outcome == "finished", inside.reason
    assert inside.models[0].calls == 1
