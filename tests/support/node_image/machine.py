"""An emulated machine that boots its own copy of the node image."""

from __future__ import annotations

import base64
import os
import re
import socket
import subprocess
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import msgspec

from maxwell.client.sync import SyncNode, connect_sync
from maxwell.node_image.build.partitions import BOOT_LABEL, Partition, read_partitions
from maxwell.runtimes.vm.monitors.selection import select_backend
from node_qemu import CONSOLE_NAME, LOG_NAME, qemu_command, running_qemu
from support.program import CliResult, assert_no_traceback, maxwell
from support.runtimes.vm.nested import command_server
from support.runtimes.vm.nested.outer_guest import Completed, OuterGuest

TOKEN: Final = "token0of0the0node0image0tests"
STATE_DIR: Final = "/var/lib/maxwell"
WORK_DIR: Final = "/var/lib/maxwell-work"
WAIT_S: Final = 1_200
"""Detects hangs on a loaded host. A boot takes about a minute on two idle cores."""
_API_PORT: Final = 7654
_ROOT_ACCESS_UNIT: Final = """\
[Service]
ExecStart=/usr/bin/python3 -IS /run/credentials/@system/command-server
OOMScoreAdjust=-1000
# Retry until udev has loaded the serial port's driver.
Restart=on-failure
RestartSec=2
"""


def node_config(*, node: str = "", tables: str = "") -> str:
    """Returns a maxwell.toml that requires the kernel scheduler and sets the tests' token.

    Args:
        node: additional lines for the `[node]` table.
    """
    scheduler = os.environ.get("MAXWELL_TEST_SCHEDULER", "kernel")
    return (
        f'[node]\npower = "1000W"\nscheduler = "{scheduler}"\n{node}\n'
        f'[access]\ntoken = "{TOKEN}"\n'
        f'[env]\nMAXWELL_CORE_POWER = "5 W"\n{tables}'
    )


class Machine:
    """A disk, and the QEMU process that runs it. The guest reaches only forwarded ports."""

    def __init__(self, image: Path, directory: Path, *, extra_disk_bytes: int = 0) -> None:
        self.directory = directory
        # A raw copy, because the tests edit and update it. It shares blocks where the host can.
        self.disk = directory / "node.img"
        subprocess.run(["cp", "--reflink=auto", "--sparse=always", image, self.disk], check=True)
        os.truncate(self.disk, self.disk.stat().st_size + extra_disk_bytes)
        self._running = ExitStack()
        self._qemu: subprocess.Popen[bytes] | None = None
        self._root: OuterGuest | None = None
        self._port = 0
        self.ssh_port = 0
        self._boots = 0

    def partitions(self) -> dict[str, Partition]:
        with self.disk.open("rb") as disk:
            return read_partitions(disk.fileno())

    def write_config(self, content: str | bytes, name: str = "maxwell.toml") -> None:
        """Writes a file to the boot partition of the stopped machine."""
        assert self._qemu is None
        (self.directory / name).write_bytes(
            content.encode() if isinstance(content, str) else content
        )
        partition = f"{self.disk.name}@@{self.partitions()[BOOT_LABEL].offset_bytes}"
        subprocess.run(["mcopy", "-o", "-i", partition, name, "::"], cwd=self.directory, check=True)

    def start(
        self,
        *,
        cpus: int = 2,
        icount: bool = False,
        slowdown: int = 1,
        cpu: str | None = None,
        root_access: bool = False,
        address: str = "",
        kernel_arguments: Sequence[str] = (),
        netdev_options: Sequence[str] = (),
        qemu_options: Sequence[str] = (),
    ) -> None:
        """Powers the machine on, by default with two CPUs and the host's clock. Does not wait.

        Args:
            icount: behave like one idle 1 GHz CPU, however slow or loaded the host is. With two
                CPUs, QEMU 7.2 would let a busy one starve the other.
            slowdown: run the guest's clock this many times slower than the host's.
            root_access: add the service that `run_as_root` needs. The disk is unchanged, because
                systemd receives the service from the firmware.
            address: the guest's static address, to which the ports are forwarded.
        """
        assert self._qemu is None
        self._boots += 1
        if (console := self.directory / CONSOLE_NAME).exists():
            console.rename(console.with_suffix(f".{self._boots - 1}.log"))
        with (
            socket.create_server(("127.0.0.1", 0)) as api,
            socket.create_server(("127.0.0.1", 0)) as ssh,
        ):
            self._port, self.ssh_port = api.getsockname()[1], ssh.getsockname()[1]
        ports = {self._port: _API_PORT, self.ssh_port: 22}
        forwards = [f"hostfwd=tcp:127.0.0.1:{host}-{address}:{to}" for host, to in ports.items()]
        backend = select_backend(emulate=True)
        tsc_khz = 1_000_000 if icount else backend.tsc_khz * slowdown
        command = qemu_command(
            msgspec.structs.replace(backend, tsc_khz=tsc_khz),
            self.disk,
            self.directory,
            cpus=1 if icount else cpus,
            cpu=cpu,
            kernel_arguments=kernel_arguments,
            netdev_options=[*forwards, *netdev_options],
        )
        command += ["-no-reboot", *qemu_options]
        if icount:
            command += ["-icount", "shift=0", "-rtc", "clock=vm"]
        if slowdown > 1:
            command[:0] = _slow_clock(slowdown)
        with ExitStack() as stack:
            if root_access:
                listener = stack.enter_context(socket.socket(socket.AF_UNIX))
                command += _root_access_options(listener, self.directory)
            self._qemu = self._running.enter_context(running_qemu(command, self.directory))
            if root_access:
                self._root = OuterGuest(self._running.enter_context(listener.accept()[0]), console)

    def cut_power(self) -> None:
        """Kills QEMU, so that the guest loses everything that it has not written to the disk."""
        self._running.close()
        self._qemu = self._root = None

    def await_reset(self) -> None:
        """Waits until the machine resets itself, which stops it."""
        assert self._qemu is not None
        assert self._qemu.wait(WAIT_S) == 0
        self.cut_power()

    def close(self) -> None:
        self.cut_power()
        self.disk.unlink()

    def console(self) -> str:
        """Returns the serial console's output since the last `start`."""
        path = self.directory / CONSOLE_NAME
        return path.read_text(errors="replace") if path.exists() else ""

    def await_true(self, what: str, check: Callable[[], object], poll_s: float = 0.5) -> None:
        """Polls until `check()` is true, and shows the console on a timeout or if QEMU exits."""
        assert self._qemu is not None
        deadline = time.monotonic() + WAIT_S
        while not check():
            can_wait = self._qemu.poll() is None and time.monotonic() < deadline
            assert can_wait, (
                f"gave up waiting until {what}; QEMU's exit status: {self._qemu.poll()}\n"
                f"{(self.directory / LOG_NAME).read_text()}\nconsole:\n{self.console()[-4_000:]}"
            )
            time.sleep(poll_s)

    def await_console(self, pattern: str) -> re.Match[str]:
        """Returns the first match on this boot's console, whose lines end in `\\n`."""
        expression = re.compile(pattern, re.MULTILINE)
        self.await_true(f"the console shows {pattern!r}", lambda: expression.search(self.console()))
        match = expression.search(self.console())
        assert match
        return match

    def await_node(self) -> None:
        """Waits until the node is ready, and fails as soon as it reports a failure."""
        status = self.await_console(r"^Status: +(ready|failed)\n(?s:.*?)^(Storage:|error:).*\n")
        assert status[1] == "ready", self.console()[-4_000:]

    @property
    def fingerprint(self) -> str:
        return self.await_console(r"^Fingerprint: ([0-9a-f]{64})")[1]

    @property
    def url(self) -> str:
        return f"https://127.0.0.1:{self._port}/?token={TOKEN}#sha256={self.fingerprint}"

    def connect(self) -> SyncNode:
        return connect_sync(self.url)

    def maxwell(self, *arguments: str, cwd: Path | None = None) -> CliResult:
        """Runs the host's CLI as a client of the node."""
        environ = {"MAXWELL_NODE": self.url, "COLUMNS": "1000"}
        done = maxwell(*arguments, cwd=cwd or self.directory, env=environ, timeout_s=WAIT_S)
        assert_no_traceback(done.err)
        return done

    def shell(self, script: str) -> str:
        """Runs a script as a job that must succeed, and returns its standard output."""
        options = ("--wait", "--funds", "2kJ", "--workdir", WORK_DIR)
        done = self.maxwell("submit", *options, "--", "sh", "-ec", script)
        assert done.code == 0, done.out.decode() + done.err
        return done.out.decode()

    def run_as_root(self, *argv: str, stdin: bytes = b"") -> Completed:
        assert self._root is not None, "start the machine with root_access=True"
        environ = {"PATH": "/opt/maxwell/bin:/usr/bin:/usr/sbin"}
        return self._root.run(*argv, environ=environ, stdin=stdin, cwd=Path("/"))


def _slow_clock(factor: int) -> list[str]:
    """Returns a command prefix that slows QEMU's clocks and timers, but not the TSC."""
    # faketime would run QEMU as its child, which could then survive a power cut.
    find_library = ["faketime", "-m", "-f", "+0", "printenv", "LD_PRELOAD"]
    library = subprocess.check_output(find_library, text=True).strip()
    return ["env", f"LD_PRELOAD={library}", f"FAKETIME=+0 x{1 / factor}"]


def _root_access_options(listener: socket.socket, directory: Path) -> list[str]:
    """Binds `listener`, and returns the options that connect a command server to it."""
    path = directory / "commands.sock"
    path.unlink(missing_ok=True)
    listener.bind(str(path))
    listener.listen()
    listener.settimeout(WAIT_S)
    options = ["-chardev", f"socket,id=commands,path={path}"]
    options += ["-device", "virtio-serial-pci", "-device", "virtserialport,chardev=commands"]
    for name, text in {
        "command-server": Path(command_server.__file__).read_text(),
        "systemd.extra-unit.command-server.service": _ROOT_ACCESS_UNIT,
        "systemd.unit-dropin.multi-user.target": "[Unit]\nWants=command-server.service\n",
    }.items():
        encoded = base64.b64encode(text.encode()).decode()
        options += ["-smbios", f"type=11,value=io.systemd.credential.binary:{name}={encoded}"]
    return options
