"""A headless Chromium, driven over its debugging port."""

from __future__ import annotations

import asyncio
import base64
import json
import subprocess
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import count
from pathlib import Path
from typing import Any

import aiohttp

from support.program import HANG_S


class Page:
    """A browser tab, controlled over the DevTools protocol."""

    def __init__(self, socket: aiohttp.ClientWebSocketResponse) -> None:
        self._socket = socket
        self._numbers = count(1)
        self.console_errors: list[str] = []
        """Console log entries and uncaught exceptions."""

    async def send(self, method: str, **params: object) -> dict[str, Any]:
        number = next(self._numbers)
        await self._socket.send_json({"id": number, "method": method, "params": params})
        while True:
            message = await self._socket.receive_json()
            if message.get("id") == number:
                assert "error" not in message, message
                return message["result"]
            if message["method"] in ("Runtime.exceptionThrown", "Log.entryAdded"):
                self.console_errors.append(json.dumps(message["params"]))

    async def run(self, script: str) -> Any:
        response = await self.send(
            "Runtime.evaluate", expression=script, awaitPromise=True, returnByValue=True
        )
        assert "exceptionDetails" not in response, response
        return response["result"].get("value")

    async def wait_until(self, condition: str) -> None:
        """Polls until a JavaScript expression is truthy."""
        deadline = time.monotonic() + HANG_S / 2
        while not await self.run(condition):
            if time.monotonic() > deadline:
                shown = await self.run("document.body.innerText")
                raise AssertionError(f"still not: {condition}\n{self.console_errors}\n{shown}")
            await asyncio.sleep(0.05)

    async def await_text(self, selector: str, text: str) -> None:
        """Waits until a visible element contains a text."""
        await self.wait_until(
            f"[...document.querySelectorAll({selector!r})].some(node => node.checkVisibility() "
            f"&& node.textContent.includes({json.dumps(text)}))"
        )

    async def texts(self, selector: str) -> list[str]:
        return await self.run(
            f"[...document.querySelectorAll({selector!r})].map(n => n.textContent)"
        )

    async def click(self, selector: str) -> None:
        await self.run(f"document.querySelector({selector!r}).click()")

    async def enter(self, selector: str, value: str) -> None:
        """Sets the value of a form control."""
        await self.run(
            f"{{ const node = document.querySelector({selector!r}); node.value = {value!r};"
            "for (const name of ['input', 'change']) node.dispatchEvent(new Event(name)); }"
        )

    async def reload(self) -> None:
        await self.run("window.isOld = true")
        await self.send("Page.reload")
        await self.wait_until("!window.isOld")

    async def screenshot(self, path: Path) -> None:
        image = await self.send("Page.captureScreenshot", captureBeyondViewport=True)
        await asyncio.to_thread(path.write_bytes, base64.b64decode(image["data"]))


def wait_for(file: Path) -> None:
    while not file.exists() or "\n" not in file.read_text():
        time.sleep(0.05)


@asynccontextmanager
async def open_page(program: str, folder: Path, url: str) -> AsyncIterator[Page]:
    """Opens a URL in a window 1,400 pixels wide."""
    options = ["--headless=new", "--no-sandbox", "--disable-gpu", "--no-first-run"]
    quiet = ["--disable-background-networking", "--disable-component-update", "--disable-sync"]
    quiet.append("--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE localhost")
    mine = ["--remote-debugging-port=0", f"--user-data-dir={folder}", "--window-size=1400,900"]
    chromium = await asyncio.create_subprocess_exec(
        program, *options, *quiet, *mine, "about:blank", stderr=subprocess.DEVNULL
    )
    try:
        port_file = folder / "DevToolsActivePort"
        await asyncio.to_thread(wait_for, port_file)
        address = f"http://127.0.0.1:{port_file.read_text().split()[0]}/json/list"
        async with aiohttp.ClientSession() as session:
            tabs: list[dict[str, str]] = []
            while not tabs:
                async with session.get(address) as response:
                    tabs = [tab for tab in await response.json() if tab["type"] == "page"]
            async with session.ws_connect(
                tabs[0]["webSocketDebuggerUrl"], max_msg_size=0
            ) as socket:
                page = Page(socket)
                for part in ("Page", "Runtime", "Log"):
                    await page.send(f"{part}.enable")
                await page.send("Page.navigate", url=url)
                yield page
    finally:
        chromium.terminate()
        await chromium.wait()
