"""Builds the node image, boots it in QEMU and prints commands that reach it (`make boot`)."""

from __future__ import annotations

import argparse
import os
import re
import secrets
import shlex
import signal
import socket
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from maxwell.cli.ui.console import print_maxwell_error
from maxwell.errors import MaxwellError, VmError
from maxwell.node_image.build.builder import build_node_image
from maxwell.node_image.build.config_files import TEMPLATE
from maxwell.node_image.runtime.config import load_config
from maxwell.node_image.runtime.layout import CONFIG_FILE
from maxwell.runtimes.vm.monitors.selection import MONITOR_VARIABLE, select_backend
from node_qemu import (
    CONSOLE_NAME,
    LOG_NAME,
    power_off,
    qemu_command,
    running_qemu,
)

if TYPE_CHECKING:
    from subprocess import Popen

BOOT_TIMEOUT_S: Final = 1200
"""Twice the daemon's own limit. An emulated first boot takes a few minutes on a loaded host."""
SHUTDOWN_TIMEOUT_S: Final = 120
PROGRESS_S: Final = 20
GUEST_ADDRESS: Final = "10.0.2.15"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--directory", type=Path, default=Path("build/boot"), help="for the disk")
    parser.add_argument("--port", type=int, default=0, help="on 127.0.0.1; default: any free port")
    parser.add_argument("--cpus", type=int, default=2)
    parser.add_argument("--memory-mib", type=int, default=2048)
    parser.add_argument("--network", action="store_true", help="allow outbound connections")
    options = parser.parse_args()
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    try:
        boot(options)
    except MaxwellError as error:
        print_maxwell_error(error)
        return error.exit_code
    except KeyboardInterrupt:
        return 130
    return 0


def boot(options: argparse.Namespace) -> None:
    directory: Path = options.directory
    image, config_path = directory / "node.img", directory / CONFIG_FILE
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    if not config_path.exists():
        access = f'\n[access]\ntoken = "{secrets.token_hex(24)}"\n'
        config_path.touch(mode=0o600)
        config_path.write_text(TEMPLATE.read_text().replace("\n[access]\n", access, 1))
    config = load_config(config_path)
    if not config.token:
        raise VmError(f"{config_path} sets no token", code="MX2214", hint="set token in [access]")
    hosts = [address.partition("/")[0] for address in config.host.addresses]
    if (hosts and GUEST_ADDRESS not in hosts) or config.listen not in ("", GUEST_ADDRESS):
        raise VmError(
            f"{config_path} sets an address that QEMU does not forward",
            code="MX2214",
            hint=f"remove address and listen, or use {GUEST_ADDRESS}",
        )
    port = free_port(options.port)
    existing = "update" if image.exists() else "refuse"
    build_node_image(image, existing=existing, config=config_path, progress=report)
    if os.environ.get(MONITOR_VARIABLE, "") in ("", "auto", "firecracker"):
        os.environ[MONITOR_VARIABLE] = "qemu"  # Firecracker cannot boot a UEFI disk
    backend = select_backend(progress=report)
    ssh_port = free_port(0) if config.host.ssh_keys else None
    command = qemu_command(
        backend,
        image,
        directory,
        ports={port: config.port} | ({ssh_port: 22} if ssh_port else {}),
        cpus=options.cpus,
        memory_mib=options.memory_mib,
        isolated=not options.network,
    )
    (directory / CONSOLE_NAME).write_bytes(b"")
    report(f"booting with {backend.description}; the console is in {directory / CONSOLE_NAME}")
    with running_qemu(command, directory) as qemu:
        fingerprint = wait_until_ready(qemu, directory)
        url = f"https://127.0.0.1:{port}/?token={config.token}#sha256={fingerprint}"
        try:
            report("the addresses on the console are internal to QEMU, which forwards 127.0.0.1")
            report("the node is ready, and Ctrl-C shuts it down; in another terminal, run:")
            print("\n".join(example_commands(url, ssh_port)), flush=True)
            if qemu.wait() != 0:
                raise exit_error(directory)
        except KeyboardInterrupt:
            with suppress(OSError):  # the terminal may have closed
                report("shutting down; press Ctrl-C again to cut the power")
            if not power_off(qemu, SHUTDOWN_TIMEOUT_S):
                raise VmError(
                    f"the node did not shut down in {SHUTDOWN_TIMEOUT_S} s, so its power was cut",
                    code="MX2214",
                    hint=f"it recovers at the next boot; see {directory / CONSOLE_NAME}",
                ) from None


def example_commands(url: str, ssh_port: int | None) -> list[str]:
    submit = shlex.join([str(Path(sys.executable).with_name("maxwell")), "submit", "--wait"])
    return [
        f"export MAXWELL_NODE={shlex.quote(url)}",
        f"{submit} --workdir /var/lib/maxwell-work -- uname -a",
        f"{submit} samples:hello.wasm",
        *([f"ssh -p {ssh_port} root@127.0.0.1"] if ssh_port else []),
    ]


def wait_until_ready(qemu: Popen[bytes], directory: Path) -> str:
    """Returns the certificate's fingerprint once the console shows a reachable node."""
    console = directory / CONSOLE_NAME
    started = reported = time.monotonic()
    status = ""
    while time.monotonic() < started + BOOT_TIMEOUT_S and not status.startswith("failed"):
        time.sleep(0.5)
        if qemu.poll() is not None:
            raise exit_error(directory)
        status = latest_status(console.read_text(errors="replace"))
        if fingerprint := ready_fingerprint(status):
            return fingerprint
        if time.monotonic() >= reported + PROGRESS_S:
            reported = time.monotonic()
            report(f"waiting for {'the node' if status else 'Linux'}: {reported - started:.0f} s")
    time.sleep(1)  # lets the console finish printing the error
    status = latest_status(console.read_text(errors="replace"))
    raise VmError(
        f"the node did not start: {status or 'its console shows no status'}",
        code="MX2214",
        hint=f"see {console}",
    )


def latest_status(console: str) -> str:
    """Returns the console's text after its last `Status:`."""
    _, found, status = console.rpartition("Status:")
    return status.strip() if found else ""


def ready_fingerprint(status: str) -> str | None:
    match = re.match(
        r"ready\s+Address: +https://\d.*?Fingerprint: ([0-9a-f]{64})", status, re.DOTALL
    )
    return match[1] if match else None


def free_port(port: int) -> int:
    """Returns `port` if it is free, or any free port for 0."""
    try:
        with socket.create_server(("127.0.0.1", port)) as server:
            return server.getsockname()[1]
    except (OSError, OverflowError) as error:
        raise VmError(
            f"cannot use port {port}: {error}", code="MX2214", hint="omit --port to use a free one"
        ) from None


def exit_error(directory: Path) -> VmError:
    output = (directory / LOG_NAME).read_text(errors="replace").strip()
    return VmError(
        f"QEMU exited: {output or 'it printed no error'}",
        code="MX2214",
        hint=f"see {directory / CONSOLE_NAME}",
    )


def report(step: str) -> None:
    print(step, file=sys.stderr, flush=True)


if __name__ == "__main__":
    sys.exit(main())
