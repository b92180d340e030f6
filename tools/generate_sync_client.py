"""Generates `maxwell/client/sync.py` from `maxwell/client/aio.py`."""

from __future__ import annotations

import argparse
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

import unasync

ROOT: Final = Path(__file__).resolve().parents[1]
SOURCE: Final = ROOT / "python/maxwell/client/aio.py"
TARGET: Final = SOURCE.with_name("sync.py")
HEADER: Final = '''\
# Generated from aio.py by tools/generate_sync_client.py. Do not edit.
"""The synchronous client for the daemon: `maxwell.connect_sync()`."""
'''
NAMES: Final = {
    "AbstractAsyncContextManager": "AbstractContextManager",
    "ClientResponse": "HTTPResponse",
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
    "`async with`": "`with`",
    "`asyncio.subprocess.Process`": "`subprocess.Popen`",
}
"""Text to replace afterwards, mostly in docstrings, which unasync leaves unchanged."""


def generate() -> str:
    """Returns the formatted source of the synchronous client."""
    with TemporaryDirectory() as directory:
        rule = unasync.Rule(str(SOURCE.parent), directory, NAMES)
        unasync.unasync_files([str(SOURCE)], [rule])  # pyright: ignore[reportUnknownMemberType]
        _docstring, code = Path(directory, SOURCE.name).read_text("utf-8").split('"""\n', 1)
    for old, new in PHRASES.items():
        code = code.replace(old, new)
    # The fixes sort imports, and introduce forms such as `yield from` that async code cannot use.
    code = _ruff(HEADER + code, "check", "--fix-only", "--unsafe-fixes")
    for line in code.splitlines():
        if "async" in line.lower():
            sys.exit(f"error: cannot translate {line.strip()!r}; extend NAMES or PHRASES")
    return _ruff(code, "format")


def _ruff(code: str, *arguments: str) -> str:
    argv = [sys.executable, "-m", "ruff", *arguments, "--quiet", "--stdin-filename", str(TARGET)]
    return subprocess.check_output(argv, input=code, encoding="utf-8", cwd=ROOT)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="only check that the file is current")
    if not parser.parse_args().check:
        TARGET.write_text(generate(), "utf-8")
    elif TARGET.read_text("utf-8") != generate():
        sys.exit(
            f"error: {TARGET.relative_to(ROOT)} does not match {SOURCE.name}\n\n"
            f"hint: edit only {SOURCE.name}, then run .venv/bin/python tools/{Path(__file__).name}"
        )


if __name__ == "__main__":
    main()
