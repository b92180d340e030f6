"""Tracks completed preparation steps so that they rerun only when their inputs change."""

from __future__ import annotations

import hashlib
import json
import subprocess
import sys
from contextlib import suppress
from typing import TYPE_CHECKING

from maxwell.errors import ModuleError
from maxwell.util.user_file_io import put_file

if TYPE_CHECKING:
    from pathlib import Path


class PrepareError(ModuleError):
    """An input of the example fleet could not be prepared."""

    default_code = "MX1109"
    exit_code = 1


def log_progress(step: str, message: str) -> None:
    sys.stderr.write(f"prepare {step:8} {message}\n")
    sys.stderr.flush()


def digest(*parts: bytes) -> str:
    """Returns the SHA-256 of the parts, each prefixed with its length."""
    hasher = hashlib.sha256()
    for part in parts:
        hasher.update(len(part).to_bytes(8, "little"))
        hasher.update(part)
    return hasher.hexdigest()


class StepCache:
    """Records the input hash and output sizes of each completed step."""

    def __init__(self, root: Path, *, force: bool) -> None:
        self.root = root
        self.path = root / "prepared.json"
        self.force = force
        self.done: dict[str, dict[str, str]] = {}
        if self.path.is_file():
            with suppress(ValueError):
                self.done = json.loads(self.path.read_text(encoding="utf-8"))

    def is_fresh(self, step: str, inputs: str, outputs: list[Path]) -> bool:
        """Returns whether the step ran on these inputs and its output sizes are unchanged."""
        recorded = self.done.get(step, {})
        if self.force or recorded.get("inputs") != inputs:
            return False
        return all(path.is_file() and recorded.get(path.name) == _size(path) for path in outputs)

    def finish(self, step: str, inputs: str, outputs: list[Path]) -> None:
        """Records that the step is done."""
        self.done[step] = {"inputs": inputs, **{path.name: _size(path) for path in outputs}}
        write_atomically(self.path, json.dumps(self.done, indent=1).encode() + b"\n")


def _size(path: Path) -> str:
    return str(path.stat().st_size)


def write_atomically(path: Path, data: bytes) -> None:
    """Writes a file atomically, creating its parent directories."""
    path.parent.mkdir(parents=True, exist_ok=True)
    put_file(path, data)


def run_command(command: list[str], *, timeout_s: int, what: str, hint: str | None = None) -> None:
    """Runs a command that must succeed.

    Raises:
        PrepareError: The command failed or timed out. Failures include the last lines of output.
    """
    try:
        # Callers run only this interpreter, pip or Maxwell, with trusted paths.
        result = subprocess.run(  # noqa: S603
            command,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=timeout_s,
            check=False,
        )
    except subprocess.TimeoutExpired as error:
        raise PrepareError(f"{what} timed out after {timeout_s} s", hint=hint) from error
    if result.returncode != 0:
        lines = (result.stderr.strip() or result.stdout.strip()).splitlines()[-12:]
        raise PrepareError(
            f"{what} failed with code {result.returncode}\n" + "\n".join(lines), hint=hint
        )
