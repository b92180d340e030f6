"""The web UI lists and funds processes and never executes user-supplied text.

Runs headless Chromium against a fake engine.
"""

from __future__ import annotations

import asyncio
import re
import shutil
from pathlib import Path

import pytest
from msgspec.structs import replace

from maxwell.cluster.node_api_models import MEMBERSHIP
from maxwell.node.http.routes import ROUTES
from maxwell.node.http.web_ui import page_response
from maxwell.node.rpc.messages import Sampled
from maxwell.records.api import models as api
from support.node.browser import open_page
from support.node.fake_engine import TOKEN, ApiFixture

PAGE = bytes(page_response().body).decode()
EVIL = "<img src=x onerror=\"document.title='run'\">"


def test_web_ui_uses_only_known_routes_and_no_external_resources() -> None:
    patterns = [re.sub(r"{\w+}", "[^/]+", route.path) for route in ROUTES] + [MEMBERSHIP]
    asked = re.findall(r'["`](/v1/[^"`?]*)', PAGE)
    assert len(asked) >= 4
    for path in asked:
        assert any(re.fullmatch(pattern, path) for pattern in patterns), path
    addresses = set(re.findall(r"https?://[^'\"\s]+", PAGE))
    assert addresses == {"http://www.w3.org/2000/svg"}  # An XML namespace, which is not fetched.
    assert not re.search(r"innerHTML|outerHTML|insertAdjacentHTML|document\.write|eval\(", PAGE)


@pytest.mark.slow
@pytest.mark.tier("ci")
def test_web_ui_lists_and_funds_processes(served: ApiFixture, tmp_path: Path) -> None:
    program = shutil.which("chromium")
    if program is None:
        pytest.skip("no chromium")
    asyncio.run(exercise_web_ui(served, program, tmp_path))


async def exercise_web_ui(served: ApiFixture, program: str, folder: Path) -> None:
    engine = served.engine
    engine.add("calm", bankrupt_in_ms=None)
    engine.add("dying", bankrupt_in_ms=5_000, balance_credits=1_000_000)
    engine.add("gone")
    engine.write("gone", f"{EVIL}\n".encode())
    engine.end("gone", "bankrupt", reason=EVIL)
    url = f"http://127.0.0.1:{served.port}/?token={TOKEN}"
    async with open_page(program, folder, url) as page:
        await page.wait_until("document.querySelectorAll('#living tbody tr').length === 2")
        living = [p for p in engine.processes.values() if p.outcome is None]
        sample = api.Sample(node=engine.node(), processes=living)
        engine.do(lambda: engine.link.put(Sampled(sample)))
        await page.wait_until("document.querySelector('#power output').textContent === '5.00 W'")
        assert await page.run("document.getElementById('model-cost').hidden")
        node = replace(engine.node(), model_uj=60 * 10**9, model_cost_microusd=1_250_000)
        engine.do(lambda: engine.link.put(Sampled(replace(sample, node=node))))
        await page.await_text("#model-cost output", "$1.25")
        await page.await_text("#model-power output", "2.00 kW")
        rows = "[...document.querySelectorAll('.dying')].map(row => row.cells[0].textContent)"
        assert await page.run(rows) == ["dying"]
        assert EVIL in await page.run("document.querySelector('#gone tbody').textContent")

        await page.run("document.querySelector('.dying [aria-label=\"Fund dying\"]').click()")
        assert await page.run("document.activeElement.id") == "energy"
        submit = "document.querySelector('#fund form').requestSubmit()"
        await page.run(f"document.getElementById('energy').value = '3'; {submit}")
        await page.wait_until("document.getElementById('fund-error').textContent.includes('3 J')")
        await page.run(f"document.getElementById('energy').value = '3 J'; {submit}")
        await page.wait_until("!document.getElementById('fund').open")
        assert engine.processes["dying"].balance_credits == 4_000_000

        await page.run("document.querySelector('#gone a').click()")
        await page.wait_until("document.getElementById('log').textContent !== ''")
        assert await page.run("document.getElementById('log').textContent") == f"{EVIL}\n"
        await page.run("document.querySelector('#gone a').focus()")
        engine.end("dying", "killed", reason="enough")
        await page.wait_until("document.querySelectorAll('#gone tbody tr').length === 2")
        assert await page.run("document.activeElement.textContent") == "gone"
        assert await page.run("document.title") == "Maxwell"
        assert len(page.console_errors) == 1, page.console_errors  # The rejected funding request.
