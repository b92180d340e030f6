"""The web UI lists all cluster nodes and shows outages, in headless Chromium."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

import pytest

from maxwell.cluster.transport.local_nats_server import LocalServer
from maxwell.records.api.state_dir import read_connection_info
from support.cluster.nodes import cluster
from support.node.browser import open_page


@pytest.mark.slow
def test_web_ui_lists_nodes_and_shows_outages(tmp_path: Path) -> None:
    program = shutil.which("chromium")
    if program is None:
        pytest.skip("no chromium")
    with (
        LocalServer(tmp_path / "nats") as nats,
        cluster(tmp_path, "a", "b", url=nats.url, has_page=True) as (a, b),
    ):
        connection = read_connection_info(a.state)
        assert connection is not None

        async def check_page() -> None:
            async with open_page(
                program, tmp_path, f"{connection.url}?token={connection.token}"
            ) as page:
                await page.wait_until("document.querySelectorAll('#nodes tbody tr').length === 2")
                await page.wait_until("!document.querySelector('#nodes').hidden")
                b.lose_power()
                await page.await_text("#outage", "Down or not responding: b")
                nats.kill()
                await page.await_text("#outage", "no connection to NATS")
                await page.await_text("#nodes", "unknown")
                assert await page.texts("#nodes .status") == ["disconnected", "unknown"]
                await page.screenshot(tmp_path / "outage.png")
                nats.start()
                await page.await_text("#nodes .status", "up")

        asyncio.run(check_page())
