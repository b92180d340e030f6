"""Boots an imported container image that has nothing but a shell."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from cli.conftest import Maxwell
from support.program import HANG_S
from vm.images.samples import docker_archive

pytestmark = [pytest.mark.extended, pytest.mark.native]


def test_imported_image_runs_with_its_environment_and_cannot_be_removed_meanwhile(
    vm_environment: Path, store: Path, maxwell: Maxwell, here: Path
) -> None:
    shutil.copytree(vm_environment / "kernels", store / "kernels")
    libraries = re.findall(r"/\S+", subprocess.check_output(["ldd", "/bin/sh"], text=True))
    files = {"/opt/bin/shell": "/bin/sh", **{path: path for path in libraries}}
    layer = [(name[1:], 0o755, Path(path).read_bytes()) for name, path in files.items()]
    docker_archive(here / "shell.tar", [layer], env=["PATH=/opt/bin", "GREETING=hello"])
    assert maxwell("image", "import", "shell.tar").code == 0

    (here / "work").mkdir()
    argv = [sys.executable, "-m", "maxwell", "run", "--image", "shell", "--budget", "10kJ", "--"]
    argv += ["shell", "-c", 'echo "$GREETING"; read -r line; echo "$line"']
    pipe = subprocess.PIPE
    with subprocess.Popen(argv, cwd=here / "work", stdin=pipe, stdout=pipe, text=True) as run:
        assert run.stdout is not None
        assert run.stdout.readline() == "hello\n"
        assert "used by a running VM" in maxwell("image", "rm", "shell").err
        assert list(store.glob("templates/*-*")) != []
        assert maxwell("image", "rm", "--force", "shell").code == 0
        assert list(store.glob("templates/*-*")) == []
        assert run.communicate("still running\n", HANG_S)[0] == "still running\n"
    assert run.returncode == 0
