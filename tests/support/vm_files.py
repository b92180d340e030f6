"""Drives a VM's file transfer without a VM."""

from __future__ import annotations

import os
import stat
import subprocess
from pathlib import Path

import msgspec

from maxwell.vm.files.stream import COMPLETE, Kind, Record
from maxwell.vm.files.transfer import FileTransfer
from maxwell.vm.spec import AGENT_PATH

LIMIT_BYTES = 1 << 20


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


class Guest:
    """The real agent's file transfer, with the guest's files below `root` on the host."""

    def __init__(self, shares, root: Path, limit_bytes: int = LIMIT_BYTES) -> None:
        self.shares = [msgspec.structs.replace(s, guest=f"{root}{s.guest}") for s in shares]
        self.cwd = Path(self.shares[0].guest)
        self.transfer = FileTransfer(self.shares, limit_bytes)
        self._agent = subprocess.Popen(
            [AGENT_PATH, "files"], stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )
        self._agent.stdin.writelines(self.transfer.outgoing())
        self.sync()

    def request_changes(self, until):
        """Yields the pieces of a change set until `until()` is true."""
        self._agent.stdin.write(b"s")
        self._agent.stdin.flush()
        while not until():
            data = self._agent.stdout.read1()
            assert data, "the agent has exited"
            yield data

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
        self._agent.communicate()
