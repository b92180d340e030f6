"""Runs a real registry on loopback, and the tools that copy images to it."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.guests import REPOSITORY
from support.program import await_true


@pytest.fixture
def registry(here: Path) -> Iterator[str]:
    """The address of a registry on loopback."""
    executable = shutil.which("docker-registry") or REPOSITORY / "build/bin/docker-registry"
    assert Path(executable).exists(), "run `make test-vm-setup`"
    storage = {"filesystem": {"rootdirectory": str(here / "registry")}}
    config = {"version": "0.1", "storage": storage, "http": {"addr": "127.0.0.1:0"}}
    (here / "registry.yml").write_text(json.dumps(config))
    log = here / "registry.log"
    argv = [executable, "serve", here / "registry.yml"]
    with log.open("wb") as file, subprocess.Popen(argv, stdout=file, stderr=file) as process:
        try:
            pattern = re.compile(r"listening on (127\.0\.0\.1:\d+)")
            await_true("the registry", lambda: pattern.search(log.read_text()), while_runs=process)
            yield pattern.findall(log.read_text())[0]
        finally:
            process.kill()


def skopeo_copy(*arguments: str) -> None:
    subprocess.run(["skopeo", "copy", "--quiet", *arguments], check=True)


def run_in_sandbox(options: list[str], script: str) -> str:
    """Runs a shell script as a user without capabilities; `$0` is the Python interpreter."""
    argv = ["bwrap", "--unshare-user", "--uid", "1000", "--cap-drop", "ALL", "--dev-bind", "/", "/"]
    argv += [*options, "sh", "-c", f"exec 2>&1; {script}", sys.executable]
    return subprocess.run(argv, stdout=subprocess.PIPE, text=True, check=False).stdout
