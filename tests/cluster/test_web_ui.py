"""The web UI lists all cluster nodes in headless Chromium."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

import pytest

from cluster.nodes import cluster
from daemon.browser import open_page
from maxwell.api.state_dir import read_connection_info


@pytest.mark.slow
def test_web_ui_lists_all_nodes(tmp_path: Path) -> None:
    program = shutil.which("chromium")
    if program is None:
        pytest.skip("no chromium")
    with cluster(tmp_path, "a", "b", has_page=True) as (a, _):
        connection = read_connection_info(a.state)
        assert connection is not None

        async def check_page() -> None:
            async with open_page(
                program, tmp_path, f"{connection.url}?token={connection.token}"
            ) as page:
                await page.wait_until("document.querySelectorAll('#nodes tbody tr').length === 2")
                await page.wait_until("!document.querySelector('#nodes').hidden")

        asyncio.run(check_page())
