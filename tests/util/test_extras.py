"""Tests the pip and uv install commands suggested for missing optional packages."""

from __future__ import annotations

import subprocess
import sys

import pytest

from maxwell.util.install_hints import extra_command
from support.guests import REPOSITORY


@pytest.mark.parametrize(("extra", "package"), [("lab", "wasmtime"), ("proofs", "onnx")])
def test_extra_expands_to_its_packages(extra: str, package: str) -> None:
    command = extra_command(extra)
    assert command.startswith(f"{sys.executable} -m pip install ")
    assert f"'{package}>=" in command
    assert "maxwell" not in command.partition(" install ")[2]


def test_install_command_uses_uv_without_pip() -> None:
    """`python -S` hides site-packages, which makes pip unavailable."""
    code = (
        "from maxwell.util.install_hints import install_command; print(install_command('a b', 'c'))"
    )
    result = subprocess.run(
        [sys.executable, "-S", "-c", code],
        env={"PYTHONPATH": str(REPOSITORY / "python")},
        capture_output=True,
        text=True,
        check=True,
    )
    assert result.stdout == f"uv pip install --python {sys.executable} 'a b' c\n"
