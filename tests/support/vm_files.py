"""Drives a VM's file transfer without a VM."""

from __future__ import annotations

import os
import shutil
import stat
import subprocess
import tempfile
from contextlib import suppress
from pathlib import Path

import msgspec

from maxwell.runtimes.vm.disk.base_image import BaseIndex, write_base
from maxwell.runtimes.vm.files.stream import COMPLETE, Kind, Record
from maxwell.runtimes.vm.files.transfer import FileTransfer
from maxwell.runtimes.vm.spec import AGENT_PATH
from maxwell.util.file_trees.archive.directory_walk import remove_tree

LIMIT_BYTES = 1 << 20
NAMES = ("a", "b", "c", "µ \n", os.fsdecode(b"\xff\xfe"), "n" * 255)


def write_tree(root: Path, files: dict[str, str | None]) -> Path:
    """Creates files, and a directory for each None."""
    root.mkdir(parents=True, exist_ok=True)
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        if text is None:
            (root / name).mkdir(exist_ok=True)
        else:
            (root / name).write_text(text)
    return root


def read_tree(root: Path) -> dict[str, str | None]:
    """Returns a tree in the form that `write_tree` takes, with `-> TARGET` for a symlink."""

    def content(path: Path) -> str | None:
        if path.is_symlink():
            return f"-> {path.readlink()}"
        return None if path.is_dir() else path.read_text()

    return {str(path.relative_to(root)): content(path) for path in root.rglob("*")}


def snapshot(root: Path) -> dict[str, tuple]:
    """Returns everything about a tree that a transfer preserves in both directions."""
    found = {}
    for path in root.rglob("*"):
        status = path.lstat()
        details = ()
        if stat.S_ISREG(status.st_mode):
            details = (status.st_mtime_ns, path.read_bytes())
        elif stat.S_ISLNK(status.st_mode):
            details = (os.readlink(path),)
        found[str(path.relative_to(root))] = (stat.filemode(status.st_mode), *details)
    return found


def mutate(root: Path, generator, count: int) -> None:
    """Makes random changes of every kind."""
    for _ in range(count):
        entries = sorted(root.rglob("*"))
        files = [path for path in entries if path.is_file() and not path.is_symlink()]
        directories = [path for path in entries if path.is_dir() and not path.is_symlink()]
        path = generator.choice([root, *directories]) / generator.choice(NAMES)
        action = generator.randrange(10)
        if action < 6:
            remove_tree(path)
        if action < 2:
            path.write_bytes(generator.randbytes(generator.choice([0, 5, 5, 70_000])))
        elif action < 4:
            path.mkdir(generator.choice([0o755, 0o700]))
        elif action == 4:
            path.symlink_to(generator.choice([*NAMES, "/nonexistent"]))
        elif action == 6 and entries:
            with suppress(OSError):
                generator.choice(entries).rename(path)
        elif action == 7 and files:
            generator.choice(files + directories).chmod(generator.choice([0o700, 0o755]))
        elif action == 8 and files:
            os.utime(generator.choice(files), ns=(0, generator.randrange(-(10**17), 2 * 10**18)))
        elif action == 9 and files:
            path = generator.choice(files)
            status = path.stat()
            path.write_bytes(generator.randbytes(status.st_size))
            os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))


def file(path: str, text: str, mode: int = 0o644) -> bytes:
    return Record(Kind.FILE, path, mode, 10**18, len(text)).encode() + text.encode() + COMPLETE


def directory(path: str) -> bytes:
    return Record(Kind.DIRECTORY, path, 0o755).encode()


def symlink(path: str, target: str | Path) -> bytes:
    return Record(Kind.SYMLINK, path, size=len(bytes(Path(target)))).encode() + bytes(Path(target))


def deleted(path: str) -> bytes:
    return Record(Kind.DELETED, path).encode()


def change_set(*records: bytes, share: int = 0) -> bytes:
    return Record(Kind.SHARE, size=share).encode() + b"".join(records) + Record(Kind.END).encode()


def base_of(shares) -> tuple[BaseIndex, bytes]:
    """Returns the index and the content of the image that a guest would receive."""
    with tempfile.TemporaryDirectory(dir="/dev/shm") as scratch:
        path = Path(scratch, "base")
        return write_base(path, shares, (0, 0)), path.read_bytes()


def started_transfer(shares, limit_bytes: int = LIMIT_BYTES) -> FileTransfer:
    transfer = FileTransfer(shares, limit_bytes)
    transfer.record_base(base_of(shares)[0])
    return transfer


def _copy_entries(source: Path, entries, target: Path) -> None:
    target.mkdir(parents=True, exist_ok=True)
    for key, version in entries.items():
        path = os.fsdecode(key)
        if stat.S_ISDIR(version.mode):
            (target / path).mkdir(exist_ok=True)
            (target / path).chmod(version.mode & 0o777)
        else:
            shutil.copy2(source / path, target / path, follow_symlinks=False)


class Guest:
    """The real agent's file transfer, with the guest's files below `root` on the host."""

    def __init__(self, shares, root: Path, limit_bytes: int = LIMIT_BYTES) -> None:
        self.shares = [msgspec.structs.replace(s, guest=f"{root}{s.guest}") for s in shares]
        self.cwd = Path(self.shares[0].guest)
        self.transfer = FileTransfer(self.shares, limit_bytes)
        index, _ = base_of(self.shares)
        self.transfer.record_base(index)
        self._storage = write_tree(root / "storage", {"disk": None})
        for number, entries in index.copied.items():
            share = self.shares[number]
            for target in (self._storage / f"base/{number}", Path(share.guest)):
                _copy_entries(Path(share.host), entries, target)
            (self._storage / f"disk/{number}").symlink_to(share.guest)
        self._start_agent()

    def _start_agent(self) -> None:
        self._agent = subprocess.Popen(
            [AGENT_PATH, "files"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, cwd=self._storage
        )
        self._agent.stdin.writelines(self.transfer.outgoing())
        self.sync()

    def recover(self, state: bytes) -> None:
        """Replaces both sides as in the recovery of a consistent disk, and applies its changes."""
        self.close()
        self.transfer = FileTransfer(
            self.shares, LIMIT_BYTES, state, is_recovery=True, is_consistent=True
        )
        self._start_agent()

    def request_changes(self, until):
        """Yields the pieces of a change set until `until()` is true."""
        self._agent.stdin.write(b"s")
        self._agent.stdin.flush()
        while not until():
            data = self._agent.stdout.read1()
            assert data, "the agent has exited"
            yield data

    def read_changes(self) -> bytes:
        """Returns a change set without applying it."""
        data = bytearray()
        for piece in self.request_changes(until=lambda: data.endswith(Record(Kind.END).encode())):
            data.extend(piece)
        return bytes(data)

    def sync(self) -> int:
        """Applies a change set and returns its length."""
        length, before = 0, self.transfer.completed
        for data in self.request_changes(until=lambda: self.transfer.completed > before):
            length += len(data)
            self.transfer.feed(data)
        return length

    def restore(self, host: Path) -> None:
        """Continues as a new runner does, with the working directory at `host`."""
        self.shares[0] = msgspec.structs.replace(self.shares[0], host=str(host))
        self.transfer = FileTransfer(self.shares, LIMIT_BYTES, self.transfer.state())
        self._agent.stdin.write(b"u")

    def close(self) -> None:
        self.transfer.close()
        if self._agent.returncode is None:
            self._agent.communicate()
