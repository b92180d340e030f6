"""The web UI, `top` and the metrics show each job's result, command line and payer."""

from __future__ import annotations

import asyncio
import shlex
import shutil

import pytest
from prometheus_client.parser import text_string_to_metric_families
from rich.console import Console

import maxwell
from maxwell.cli.ui.top_view import TopView
from maxwell.cluster.node_api_models import drain
from maxwell.records.api.models import NewGrant, Sample
from maxwell.records.api.state_dir import read_connection_info
from support.cluster.nodes import cluster
from support.conformance.deployment import Daemon
from support.conformance.modes import DAEMON_MODES
from support.node.browser import open_page

HOSTILE = '<img src=x onerror="document.title=1">\\\n'
SLEEP = ["sh", "-c", "exec sleep 600", HOSTILE]


def read_metrics(daemon, name):
    with maxwell.connect_sync(daemon.state) as node, node.opened("GET", "/metrics") as response:
        families = text_string_to_metric_families(response.read().decode())
    return [sample for family in families for sample in family.samples if sample.name == name]


@pytest.mark.tier("ci", cases=["node"])
@pytest.mark.parametrize("mode_name", DAEMON_MODES)
def test_metrics_distinguish_failure_from_success(mode):
    def exits():
        names = {"success": "succeeded", "failure": "failed"}
        return {
            result: read_metrics(mode.worker, f"maxwell_{name}_processes_total")[0].value
            for result, name in names.items()
        }

    before = exits()
    with maxwell.connect_sync(mode.home.state) as node:
        for program in ("true", "false", "false"):
            node.submit([program], cwd=mode.root, carry=True).wait()
    assert exits() == {"success": before["success"] + 1, "failure": before["failure"] + 2}


@pytest.mark.parametrize("mode_name", DAEMON_MODES)
def test_top_and_metrics_name_the_payer_and_command(mode):
    mode.home.request("account", "new", "viewers", "--funds", "1kJ")
    with maxwell.connect_sync(mode.home.state) as node:
        with maxwell.connect_sync(
            mode.home.state, grant=node.make_grant(NewGrant(energy="100J", holder="ada")).token
        ) as ada:
            granted = ada.submit("samples:sleeper.wasm", args=["100000"], funds="5J")
        job = node.submit(SLEEP, cwd=mode.root, carry=True, account="viewers", funds="50J")
        view = TopView()
        view.update(next(e for e in node.events(samples=True) if isinstance(e, Sample)))
        labels = [sample.labels for sample in read_metrics(mode.worker, "maxwell_process_info")]
        for name in (job.name, granted.name):
            node.process(name).kill()
            node.process(name).wait()
    console = Console(width=160, record=True)
    console.print(view.draw(width=160, height=50, footer=""))
    screen = console.export_text()
    (line,) = (line for line in screen.splitlines() if "viewers" in line)
    assert ("worker" in line) == (mode.worker is not mode.home)
    assert "ada (grant)" in screen
    assert SLEEP[0] in [label["command"] for label in labels]


def test_node_status_and_metrics_report_the_temperature(tmp_path):
    daemon = Daemon(tmp_path / "node", "--budget", "1kJ")
    with (tmp_path / "node.toml").open("a") as config:
        config.write('[heat]\nsensor = "simulated"\n')
    daemon.start()
    try:
        daemon.await_ready()
        with maxwell.connect_sync(daemon.state) as node:
            assert 10_000 < node.info().temperature_mc < 100_000
        assert 10 < read_metrics(daemon, "maxwell_temperature_celsius")[0].value < 100
    finally:
        daemon.stop()


def test_web_ui_lists_and_kills_the_jobs_of_other_nodes(tmp_path):
    program = shutil.which("chromium")
    if program is None:
        pytest.skip("no chromium")
    (tmp_path / "job").mkdir()
    terms = {"cwd": tmp_path / "job", "carry": True, "funds": "5J"}

    async def check(client, url):
        async with open_page(program, tmp_path, url) as page:

            async def await_row(selector, *texts):
                await page.wait_until(
                    f"[...document.querySelectorAll('{selector}')].some(row => {list(texts)}"
                    ".every(text => [...row.cells].some(cell => cell.textContent === text)))"
                )

            await await_row("#nodes tr", "a", "draining")
            job = client.submit(SLEEP, name="remote", **terms)
            client.submit(["false"], name="bad", **terms)
            client.submit(["true"], name="good", **terms)
            client.submit("samples:spin.wasm", name="poor", funds="1J", on_broke="pause")
            client.submit(SLEEP, name="sweep", count=5, parallel=1, **terms)
            await await_row("#living tr", "remote", "b", "default", shlex.join(SLEEP))
            await await_row("#living tr", "poor", "paused")
            await await_row("#batches tr", "sweep", "4", "1")
            await await_row("#gone .failed", "bad", "b", "failed (exit 1)")
            await await_row("#gone tr:not(.failed)", "good", "finished")
            for name in ("remote", "sweep"):
                await page.run(f"document.querySelector('[aria-label=\"Kill {name}\"]').click()")
                await page.run("document.querySelector('#kill .main').click()")
                await await_row("#gone .failed", name)
            assert job.wait().outcome == "killed"
            models = [{"energy_uj": 10**6, "cost_microusd": 4_200}]
            usage = {"energy_uj": 10**6, "bits_q32": 8 << 32, "models": models}
            assert await page.run(f"[dollars({usage}), bitsPerJoule({usage})]") == ["$0.0042", 4]
            assert (await page.run("document.title"), page.console_errors) == ("Maxwell", [])

    with cluster(tmp_path, "a", "b", has_page=True) as (a, _):
        a.client.ask(drain("a", on=True))
        connection = read_connection_info(a.state)
        asyncio.run(check(a.client, f"{connection.url}?token={connection.token}"))
