"""An emulated Arm64 machine without a network, on which pip has installed the wheel."""

import base64
import shlex
import shutil
import socket
import subprocess
import time
import zipfile
from contextlib import contextmanager
from pathlib import Path

from maxwell.node_image.build.interpreter import PYTHON
from support.arm64.prepare import ENVIRONMENT, SITE_PACKAGES, SYSTEM, compile_bytecode
from support.guests import REPOSITORY
from support.runtimes.vm.nested.outer_guest import OuterGuest
from support.runtimes.vm.nested.root_disk import find_program

HOME = "/home/ada"
CHECKOUT = "/opt/checkout"
"""Has the tests and their data, but none of Maxwell's source."""
_CHECKOUT_PARTS = ("tests", "examples", "guests", "vectors", "build/guests", "pyproject.toml")
_ENVIRON = {"PATH": f"{ENVIRONMENT}/bin:/usr/bin", "HOME": HOME, "OPENBLAS_NUM_THREADS": "1"}
_AS_USER = ("setpriv", "--reuid=1000", "--regid=1000", "--clear-groups")
_SET_UP = f"""
    {PYTHON} -m venv --without-pip {ENVIRONMENT}
    ln -s {SITE_PACKAGES}/bin/nats-server {ENVIRONMENT}/bin
    {PYTHON} -m pip --python {ENVIRONMENT} install \\
        --quiet --no-cache-dir --no-index --no-deps --no-compile /opt/*.whl
    chmod 1777 /tmp /var/tmp
    chown -R ada: {HOME} {CHECKOUT}
"""


class Machine:
    """Runs an unprivileged user's shell commands."""

    def __init__(self, guest):
        self._guest = guest

    def run(self, script, *, stdin=b"", as_root=False):
        argv = (*(() if as_root else _AS_USER), "bash", "-ec", script)
        return self._guest.run(*argv, environ=_ENVIRON, stdin=stdin, cwd=Path(HOME))

    def output(self, script, **options):
        status, output = self.run(script, **options)
        assert status == 0, (script, output)
        return output

    def upload(self, directory):
        """Copies a directory into the home directory."""
        archive = subprocess.check_output(["tar", "-cC", directory.parent, directory.name])
        self.output("tar -x --touch", stdin=archive)

    def download(self, name, parent):
        archive = base64.b64decode(self.output(f"tar -c {shlex.quote(name)} | base64 -w0"))
        subprocess.run(["tar", "-xC", parent], input=archive, check=True)
        return parent / name


def build_disk(disk, wheel):
    root = disk.with_suffix(".tree")
    subprocess.run(["cp", "--archive", SYSTEM / "root", root], check=True)
    shutil.copy(wheel, root / "opt")
    shutil.copy(REPOSITORY / "tests/support/runtimes/vm/nested/command_server.py", root / "opt")
    (checkout := root / CHECKOUT.lstrip("/")).mkdir()
    copy = ["cp", "--archive", "--parents", *_CHECKOUT_PARTS, checkout]
    subprocess.run(copy, cwd=REPOSITORY, check=True)
    # pip replaces these sources and keeps their bytecode, which is checked against their hashes.
    site = root / SITE_PACKAGES.lstrip("/")
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(site, [name for name in archive.namelist() if name.endswith(".py")])
    compile_bytecode("--invalidation-mode", "checked-hash", site / "maxwell")
    options = ("-q", "-O", "^has_journal", "-E", "lazy_itable_init=1", "-d", root)
    subprocess.run([find_program("mkfs.ext4"), *options, disk, "8G"], check=True)
    shutil.rmtree(root)


@contextmanager
def boot(disk, page_size, console):
    """Boots a throwaway copy of a disk, and kills the machine on exit.

    Its clock counts instructions, so that leases and timeouts do not depend on the host's load.
    """
    channel, guest_end = socket.socketpair()
    options = f"""
        -M virt -cpu neoverse-n1 -m 4096 -accel tcg,tb-size=1024 -icount shift=0 -rtc clock=vm
        -nodefaults -display none -no-reboot -nic none -serial stdio -snapshot
        -global virtio-mmio.force-legacy=false -device virtio-blk-device,drive=root
        -device virtio-serial-device
        -chardev socket,id=commands,fd={guest_end.fileno()} -device virtserialport,chardev=commands
    """.split()
    options += ("-drive", f"if=none,id=root,format=raw,file={disk}")
    options += ("-kernel", SYSTEM / page_size / "kernel")
    options += ("-initrd", SYSTEM / page_size / "initramfs")
    options += ("-append", "console=ttyAMA0 quiet panic=-1 mitigations=off")
    with channel, console.open("wb") as log:
        with guest_end:
            qemu = subprocess.Popen(
                [find_program("qemu-system-aarch64"), *options],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                pass_fds=[guest_end.fileno()],
            )
        try:
            machine = Machine(OuterGuest(channel, console))
            machine.output(_SET_UP, as_root=True)
            machine.output(f"date -s @{int(time.time())}", as_root=True)
            yield machine
        finally:
            qemu.kill()
            qemu.wait()
