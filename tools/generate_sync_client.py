"""Generates the synchronous modules of `maxwell.client` from their asyncio counterparts."""

from __future__ import annotations

import argparse
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

import unasync

ROOT: Final = Path(__file__).resolve().parents[1]
CLIENT: Final = ROOT / "python/maxwell/client"
MODULES: Final = (
    ("aio.py", "sync.py", "The synchronous client for the daemon: `maxwell.connect_sync()`."),
    ("exec_aio.py", "exec_sync.py", "Runs a command inside a job, with the synchronous client."),
)
"""Each source, with the name and the docstring of its translation."""
HEADER: Final = '# Generated from {} by tools/generate_sync_client.py. Do not edit.\n"""{}"""\n'
NAMES: Final = {
    "AbstractAsyncContextManager": "AbstractContextManager",
    "ClientResponse": "HTTPResponse",
    "aio": "sync",
    "aiohttp": "http.client",
    "connect": "connect_sync",
    "exec_aio": "exec_sync",
    "run_async": "run",
    "transport_aio": "transport_sync",
}
"""Identifiers to replace. unasync itself turns `AsyncNode` into `SyncNode`, and so on."""
PHRASES: Final = {
    "An asyncio client": "A synchronous client",
    "an asyncio client": "a synchronous client",
    "Other tasks": "Other threads",
    "`async with`": "`with`",
    "`asyncio.subprocess.Process`": "`subprocess.Popen`",
}
"""Text to replace afterwards, mostly in docstrings, which unasync leaves unchanged."""


def generate(source: Path, target: Path, docstring: str) -> str:
    """Returns the formatted code of a synchronous module."""
    with TemporaryDirectory() as directory:
        rule = unasync.Rule(str(CLIENT), directory, NAMES)
        unasync.unasync_files([str(source)], [rule])  # pyright: ignore[reportUnknownMemberType]
        _docstring, code = Path(directory, source.name).read_text("utf-8").split('"""\n', 1)
    for old, new in PHRASES.items():
        code = code.replace(old, new)
    # The fixes sort imports, and introduce forms such as `yield from` that async code cannot use.
    code = _ruff(
        HEADER.format(source.name, docstring) + code,
        target,
        "check",
        "--fix-only",
        "--unsafe-fixes",
    )
    for line in code.splitlines():
        if "async" in line.lower():
            sys.exit(f"error: cannot translate {line.strip()!r}; extend NAMES or PHRASES")
    return _ruff(code, target, "format")


def _ruff(code: str, target: Path, *arguments: str) -> str:
    argv = [sys.executable, "-m", "ruff", *arguments, "--quiet", "--stdin-filename", str(target)]
    return subprocess.check_output(argv, input=code, encoding="utf-8", cwd=ROOT)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--check", action="store_true", help="only check that the files are current"
    )
    is_check = parser.parse_args().check
    for source, name, docstring in MODULES:
        target = CLIENT / name
        code = generate(CLIENT / source, target, docstring)
        if not is_check:
            target.write_text(code, "utf-8")
        elif target.read_text("utf-8") != code:
            sys.exit(
                f"error: {target.relative_to(ROOT)} does not match {source}\n\n"
                f"hint: edit only {source}, then run .venv/bin/python tools/{Path(__file__).name}"
            )


if __name__ == "__main__":
    main()
