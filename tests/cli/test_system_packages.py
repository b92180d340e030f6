"""Tests that `.ci/system-packages` removes a conflicting package only in CI."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

from support.guests import REPOSITORY

CONFLICT = "Remv qemu-utils [1:10.0.2+ds-2+deb13u1~bpo12+1]"


@pytest.mark.parametrize(
    ("simulation", "ci", "message", "installation"),
    [
        ("", "", "installing: qemu-system-x86", "qemu-system-x86 --no-remove\n"),
        (CONFLICT, "true", "removing conflicting packages: qemu-utils", "qemu-system-x86\n"),
        (CONFLICT, "", "error: installing qemu-system-x86 would remove: qemu-utils", ""),
    ],
)
def test_conflicts(
    tmp_path: Path, simulation: str, ci: str, message: str, installation: str
) -> None:
    log = tmp_path / "log"
    log.touch()
    scripts = {
        "id": "echo 0",
        "apt-get": f'case "$*" in --simulate*) echo "{simulation}";; *-y*) echo "$*" >{log};; esac',
    }
    for name, script in scripts.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
    for name in ("awk", "bash"):
        (tmp_path / name).symlink_to(str(shutil.which(name)))
    result = subprocess.run(
        [REPOSITORY / ".ci/system-packages", "qemu"],
        env={"PATH": str(tmp_path), "CI": ci},
        capture_output=True,
        text=True,
        check=False,
    )
    assert message in result.stderr
    assert log.read_text().partition(" install ")[2] == installation
    assert (result.returncode == 0) == bool(installation)
