"""Judged batches share a cap on model power by their results, and every view explains that."""

import asyncio
import json
import shutil
import sys
from contextlib import ExitStack
from functools import partial

import pytest
from rich.console import Console

from maxwell import connect_sync
from maxwell.cli.ui.top_view import TopView
from maxwell.records.api.models import Sample
from maxwell.records.api.state_dir import read_connection_info
from support.conformance.competing_agent import AGENT
from support.conformance.deployment import AMPLE_SUPPLY, clean_environment, deploy
from support.conformance.modes import DAEMON_MODES
from support.conformance.steps import TARIFF_MODEL, prompt
from support.node.browser import open_page
from support.node_process import NodeProcess
from support.program import await_true

CHROMIUM = shutil.which("chromium")
MODEL_POWER = "300 W"
OVERRIDE = 'submit the batch with --bid or --urgency, or set verdict_weights = "off" under [node]'


@pytest.fixture
def submit(tmp_path, provider):
    """Returns a function that submits a batch whose every `period`th task is solved."""
    folder = tmp_path / "work"
    folder.mkdir()
    (folder / "agent.py").write_text(AGENT)

    def submit(node, name, count, *, joules, period, **terms):
        message = {"role": "user", "content": prompt(output_tokens=joules)}
        body = json.dumps({"model": TARIFF_MODEL, "max_tokens": joules, "messages": [message]})
        (folder / f"{name}.json").write_text(body)
        script = f'exec "$0" -IS agent.py "$(cat {name}.json)" "$MAXWELL_TASK_ANSWER"'
        rows = [{"answer": "wrong" if task % period else "right"} for task in range(1, count + 1)]
        terms |= {"cwd": folder, "env": provider.environ("openai"), "parallel": 4}
        command = ["sh", "-c", script, sys.executable]
        return node.submit(command, name=name, tasks=rows, judge="grep -qx right", **terms)

    return submit


@pytest.fixture
def start(mode_name, tmp_path_factory):
    """Returns a function that starts a node or a cluster, and returns the home and its client."""

    def start(**settings):
        root, node = tmp_path_factory.mktemp(mode_name), {"model_power": MODEL_POWER, **settings}
        home = stack.enter_context(deploy(mode_name, root, node=node)).home
        return home, stack.enter_context(connect_sync(home.state))

    with ExitStack() as stack:
        yield start


def leader_of(batch):
    standing = batch.info().batch.standing
    return standing and standing.leader


def screen(node):
    view = TopView()
    view.update(next(event for event in node.events(samples=True) if isinstance(event, Sample)))
    console = Console(width=80, record=True)
    console.print(view.draw(width=80, height=24, footer="keys"))
    return console.export_text()


def await_view(render, *expected):
    """Returns a view once it has all the texts. A busy machine can also make the CPU scarce."""
    views = []

    def has_texts():
        views.append(render())
        return all(text in " ".join(views[-1].split()) for text in expected)

    await_true(f"the view has {expected}", has_texts)
    return views[-1]


@pytest.mark.tier("ci", cases=["node"])
@pytest.mark.parametrize("mode_name", DAEMON_MODES)
def test_top_and_why_name_the_batch_that_another_yields_to(start, submit, mode_name):
    carry = mode_name == "cluster"
    # A cluster node with one core claims too few jobs a second to reach the usual cap.
    home, node = start(model_power="80 W" if carry else MODEL_POWER)
    cheap = submit(node, "cheap", 5_000, joules=50, period=1, carry=carry)
    await_true("a task is solved", lambda: cheap.info().batch.succeeded)
    for text in (home.request("top"), screen(node)):
        assert "solved/J" in text
        assert "share" not in text
    assert "results per joule" in (text := home.request("why", "cheap"))
    assert "share" not in text

    dear = submit(node, "dear", 5_000, joules=200, period=5_000, carry=carry)
    reason = "yields model power to cheap, which solves more per joule"
    texts = ("solved/J share why it waits", "yields to cheap", f"dear {reason}", OVERRIDE)
    await_view(partial(home.request, "top"), *texts)
    assert len(await_view(partial(screen, node), *texts).splitlines()) <= 24
    texts = ("results per joule: 0 (0 solved", "share of model power", reason, OVERRIDE)
    await_view(partial(home.request, "why", "dear"), *texts)
    for command in (("top",), ("why", "dear")):
        await_view(partial(home.request, *command, "--json"), '"leader":', '"share_ppm":')
    await_true("the status has it", lambda: leader_of(dear) == "cheap")
    assert "yields" not in home.request("why", "cheap")

    cheap.kill()
    await_true("dear runs alone", lambda: "share" not in home.request("why", "dear"))
    dear.kill()


@pytest.mark.parametrize("setting", ["account", "off"])
@pytest.mark.parametrize("mode_name", DAEMON_MODES)
def test_weights_change_no_verdict(start, submit, mode_name, setting):
    _, node = start(verdict_weights=setting)
    terms = {"carry": mode_name == "cluster", "deadline": "30s"}
    cheap = submit(node, "cheap", 40, joules=50, period=1, **terms)
    dear = submit(node, "dear", 12, joules=200, period=6, **terms)
    for batch, expected in ((cheap, ["solved"] * 40), (dear, (["unsolved"] * 5 + ["solved"]) * 2)):
        batch.wait()
        results = [task.result for task in batch.tasks()]
        assert [result.score for result in results] == expected
        assert {result.attempts for result in results} == {1}


@pytest.mark.skipif(not CHROMIUM, reason="no chromium")
def test_web_ui_shows_shares_only_while_batches_compete(submit, tmp_path):
    options = (*AMPLE_SUPPLY, "--port", "0", "--cells", "1", "--model-power", MODEL_POWER)
    titles = "[...$('batches').tHead.rows[0].cells].filter(c => !c.hidden).map(c => c.textContent)"

    async def check(node, url):
        async with open_page(CHROMIUM, tmp_path, url) as page:
            cheap = submit(node, "cheap", 5_000, joules=50, period=1)
            await page.await_text("#batches th", "Solved/J")
            assert "Share" not in await page.run(titles)
            dear = submit(node, "dear", 5_000, joules=200, period=5_000)
            reason = "yields model power to cheap, which solves more per joule"
            await page.await_text("#batches td", reason)
            await page.await_text("#batches th", "Share")
            await page.await_text("#batches-override", OVERRIDE)
            await page.click("#batches a[href='/?job=dear']")
            for text in ("Results per joule: 0", "Share of model power: ", reason, OVERRIDE):
                await page.await_text("#batch-details", text)
            await page.screenshot(tmp_path / "shares.png")
            cheap.kill()
            await page.wait_until(f"!{titles}.includes('Share') && $('batches-override').hidden")
            dear.kill()
            assert page.console_errors == []

    daemon = NodeProcess(tmp_path / "node", *options, environ=clean_environment(None))
    daemon.start()
    try:
        daemon.await_ready()
        connection = read_connection_info(daemon.state)
        with connect_sync(daemon.state) as node:
            asyncio.run(check(node, f"{connection.url}?token={connection.token}"))
    finally:
        daemon.stop()
