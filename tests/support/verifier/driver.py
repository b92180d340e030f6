"""Operates the verifier page in headless Chromium, for tests and the benchmark."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from contextlib import AsyncExitStack, contextmanager
from pathlib import Path

from support.node.browser import Page, open_page

PAGE = Path(__file__).resolve().parents[3] / "build/verifier/index.html"
ACCEPTED = {"verified", "expected", "unknown"}

# Resolves to the next result: its state, its duration, and the text of each element by ID.
WATCH = """void (window.result = new Promise(resolve => {
  const status = document.getElementById("status");
  let start;
  new MutationObserver((_, observer) => {
    start ??= performance.now();
    if (status.dataset.state === "busy") return;
    observer.disconnect();
    const texts = [...document.querySelectorAll("main [id]")].map(n => [n.id, n.textContent]);
    resolve({...Object.fromEntries(texts), ...status.dataset, ms: performance.now() - start});
  }).observe(status, {attributes: true});
}))"""


class Verifier:
    """A tab that shows the verifier page."""

    def __init__(self, runner: asyncio.Runner, page: Page, directory: Path) -> None:
        self.wait = runner.run
        self.page = page
        self.file = directory / "chosen.proof"

    def run(self, script: str):
        return self.wait(self.page.run(script))

    def send(self, method: str, **params):
        return self.wait(self.page.send(method, **params))

    def load(self, path: Path = PAGE) -> None:
        self.run("window.isOld = true")
        self.send("Page.navigate", url=path.as_uri())
        self.wait(self.page.wait_until("!window.isOld && document.readyState === 'complete'"))

    def check(self, proof: bytes | Path, *, model="", prompt="", context="") -> dict:
        """Fills in the form, chooses a file and returns the result."""
        if isinstance(proof, bytes):
            self.file.write_bytes(proof)
            proof = self.file
        values = {"model": model, "prompt": prompt, "context": context}
        script = f"""
            for (const [name, value] of Object.entries({json.dumps(values)}))
                document.getElementById("expected-" + name).value = value;
            {WATCH}; document.getElementById("file")"""
        chooser = self.send("Runtime.evaluate", expression=script)["result"]["objectId"]
        self.send("DOM.setFileInputFiles", files=[str(proof)], objectId=chooser)
        return self.run("result")

    def drop(self, *paths: Path) -> dict:
        """Drops files on the page and returns the result."""
        self.run(WATCH)
        data = {"items": [], "files": [str(path) for path in paths], "dragOperationsMask": 1}
        for kind in ("dragEnter", "dragOver", "drop"):
            self.send("Input.dispatchDragEvent", type=kind, x=20, y=20, data=data)
        return self.run("result")


@contextmanager
def open_verifier(directory: Path, program: str = "chromium") -> Iterator[Verifier]:
    """Starts a browser with a new profile and loads the page."""
    assert PAGE.exists(), "run `make verifier` first"
    stack = AsyncExitStack()
    with asyncio.Runner() as runner:
        browser = open_page(program, directory / "profile", "about:blank")
        try:
            verifier = Verifier(runner, runner.run(stack.enter_async_context(browser)), directory)
            verifier.load()
            yield verifier
        finally:
            runner.run(stack.aclose())
