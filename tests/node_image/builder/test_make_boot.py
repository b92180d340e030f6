"""Tests the tool behind `make boot`."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

import boot_node
from maxwell.errors import VmError
from maxwell.node_image.build.builder import build_node_image
from maxwell.node_image.build.output import locked_image

FINGERPRINT = "5f" * 32
TIMEOUT_S = 600


@pytest.mark.parametrize(
    ("status", "address", "expected"),
    [
        ("ready", "https://10.0.2.15:7654", FINGERPRINT),
        ("ready", "none; waiting for a network with DHCP", None),
        ("starting", "https://10.0.2.15:7654", None),
    ],
    ids=["ready", "no-address", "starting"],
)
def test_waits_for_a_ready_node_with_an_address(
    status: str, address: str, expected: str | None
) -> None:
    console = f"Status:      failed\r\nStatus:      {status}\r\nAddress:     {address}\r\n"
    console += f"Fingerprint: {FINGERPRINT}\r\n"
    assert boot_node.ready_fingerprint(boot_node.latest_status(console)) == expected


@pytest.mark.slow
@pytest.mark.timeout(boot_node.BOOT_TIMEOUT_S + 3 * TIMEOUT_S)
@pytest.mark.usefixtures("vm_environment")
def test_printed_command_reaches_the_node(tmp_path: Path) -> None:
    image = tmp_path / "boot, dir/node.img"
    argv = [sys.executable, boot_node.__file__, "--directory", image.parent]
    with subprocess.Popen(argv, stdout=subprocess.PIPE, text=True) as tool:
        try:
            assert tool.stdout is not None
            command = "".join(tool.stdout.readline() for _ in range(3))
            assert " submit " in command
            output = subprocess.check_output(["/bin/sh", "-ec", command], timeout=TIMEOUT_S)
            assert output.startswith(b"Linux maxwell-")
            assert output.endswith(b"hello, world\n")
            with pytest.raises(VmError, match="in use by a running VM"):
                build_node_image(image, existing="update")
            os.kill(tool.pid, signal.SIGTERM)
            assert tool.wait(TIMEOUT_S) == 0
        finally:
            tool.kill()
    with locked_image(image):  # QEMU has exited
        image.unlink()


def test_child_does_not_outlive_a_killed_launcher(tmp_path: Path) -> None:
    # The shell stands in for QEMU: it kills the launcher, and holds the pipe while it runs.
    script = """
import pathlib, sys
from node_qemu import running_qemu
directory = pathlib.Path(sys.argv[1])
command = ["/bin/sh", "-c", 'exec 3>"$0"; kill -KILL $PPID; exec sleep 600', f"{directory}/pipe"]
with running_qemu(command, directory) as process:
    process.wait()
"""
    os.mkfifo(tmp_path / "pipe")
    tools = Path(boot_node.__file__).parent
    with subprocess.Popen([sys.executable, "-c", script, tmp_path], cwd=tools) as launcher:
        assert (tmp_path / "pipe").read_bytes() == b""
    assert launcher.returncode == -signal.SIGKILL
