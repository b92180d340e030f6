"""Maxwell never imports modules that sandboxed code left in the working directory."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from support.program import HANG_S

pytestmark = pytest.mark.no_fork_server

PLANTED = "open({}, 'w').close(); raise ImportError('planted')"
RUNS = {
    "a module, compiled": pytest.param(("samples:hello.wasm",), marks=pytest.mark.slow),
    "a command": ("--", "true"),
    "a command that may call models": ("--spend-max", "1 USD", "--", "true"),
    "a confined command": ("--confine", "--", "true"),
}


@pytest.mark.parametrize("args", RUNS.values(), ids=RUNS)
def test_working_directory_modules_are_not_imported(args: tuple[str, ...], tmp_path: Path) -> None:
    work, marker = tmp_path / "work", tmp_path / "mark"
    work.mkdir()
    packages = {"click", "maxwell", "msgspec", "numpy", "sitecustomize", "usercustomize"}
    for name in packages | sys.stdlib_module_names:
        (work / f"{name}.py").write_text(PLANTED.format(repr(str(marker))))
    result = subprocess.run(
        [sys.executable, "-P", "-m", "maxwell", "run", *args],
        cwd=work,
        env={
            **os.environ,
            "MAXWELL_CACHE_DIR": str(tmp_path / "cache"),
            "OPENAI_BASE_URL": "http://127.0.0.1:9/v1",
        },
        capture_output=True,
        text=True,
        timeout=HANG_S,
        check=False,
    )
    assert not marker.exists(), result.stderr
    assert result.returncode == 0 or "MX1061" in result.stderr, result.stderr
