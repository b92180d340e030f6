"""Runs batches against the examples' provider, and opens their pages in a browser."""

import asyncio
import shutil
import subprocess
import sys

from support.node.browser import open_page
from support.program import CODE, HANG_S, REPOSITORY, environment

CHROMIUM = shutil.which("chromium")
AGENTS = REPOSITORY / "examples/agents"
MARKUP = "</script><!--<script><img src=x onerror=document.title=1>"


def browse(folder, check):
    """Opens `page.html` from its file, and fails if it logs an error or requests anything."""

    async def visit():
        url = (folder / "page.html").as_uri()
        async with open_page(CHROMIUM, folder / "profile", url) as page:
            await page.wait_until("document.querySelector('.task') !== null")
            await check(page)
            assert await page.run("performance.getEntriesByType('resource').length") == 0
            assert page.console_errors == []

    asyncio.run(visit())


async def open_task(page, position):
    await page.run(f"document.querySelectorAll('.task button')[{position}].click()")


def with_mock(folder, *arguments):
    """Runs the CLI with the guides' scripted provider, and expects every task to be scored."""
    command = [sys.executable, AGENTS / "scripted_provider.py", sys.executable, "-c", CODE]
    result = subprocess.run(
        [*command, *arguments],
        cwd=folder, env=environment(), capture_output=True, timeout=HANG_S, check=False,
    )  # fmt: skip
    assert b" 0 unscored" in result.stderr, result.stderr
