"""Boots an imported container image that has nothing but a shell."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from support.cli.invocation import Maxwell
from support.program import HANG_S
from support.runtimes.vm.images.accounts import ACCOUNT_FILES
from support.runtimes.vm.images.samples import docker_archive, shell_layer

pytestmark = [pytest.mark.slow, pytest.mark.native, pytest.mark.tier("ci")]

ENTRY_SCRIPT = """
while read -r key value; do case $key in Uid:|Groups:) echo $value; esac; done < /proc/self/status
echo "$0 $HOME $PWD $LANG" > /dev/stdout
echo private > "$HOME/new"
test ! -w /etc/group
maxwell guest status > /dev/null
echo changed >> "$WORK/old"
echo created > "$WORK/new"
"""


def test_imported_image_runs_with_its_settings_and_cannot_be_removed_meanwhile(
    vm_environment: Path, store: Path, maxwell: Maxwell, here: Path
) -> None:
    shutil.copytree(vm_environment / "kernels", store / "kernels")
    docker_archive(
        here / "shell.tar",
        [[*ACCOUNT_FILES, *shell_layer(), ("home/app", 0o700, None, {"uid": 1000})]],
        env=["PATH=/opt/bin", "GREETING=hello", "LANG=de_DE.UTF-8", f"WORK={here}/work"],
        Entrypoint=["shell", "-ec", ENTRY_SCRIPT],
        Cmd=["argument"],
        User="app",
        WorkingDir="/srv/missing",
    )
    assert maxwell("image", "import", "shell.tar").code == 0

    (here / "work").mkdir()
    argv = [sys.executable, "-m", "maxwell", "run", "--image", "shell", "--budget", "10kJ"]
    (here / "work/old").touch(0o600)
    environ = {**os.environ, "LANG": "C.UTF-8"}
    output = subprocess.check_output(argv, cwd=here / "work", env=environ, umask=0o077, text=True)
    assert output == "1000 1000 1000 1000\n29 100\nargument /home/app /srv/missing de_DE.UTF-8\n"
    assert [(here / "work" / x).read_text() for x in ("old", "new")] == ["changed\n", "created\n"]

    argv += ["--", "shell", "-c", 'echo "$GREETING $HOME $PWD"; read -r line; echo "$line"']
    pipe = subprocess.PIPE
    with subprocess.Popen(argv, cwd=here / "work", stdin=pipe, stdout=pipe, text=True) as run:
        assert run.stdout is not None
        assert run.stdout.readline() == f"hello /root {here}/work\n"
        assert "used by a running VM" in maxwell("image", "rm", "shell").err
        assert list(store.glob("templates/*-*")) != []
        assert maxwell("image", "rm", "--force", "shell").code == 0
        assert list(store.glob("templates/*-*")) == []
        assert run.communicate("still running\n", HANG_S)[0] == "still running\n"
    assert run.returncode == 0
