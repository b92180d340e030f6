"""Carries out USER and WORKDIR steps without a VM, where the image's files decide their result."""

from __future__ import annotations

import stat
import tarfile
from pathlib import PurePosixPath
from typing import TYPE_CHECKING, Final

from maxwell.errors import ConfigError
from maxwell.runtimes.vm.images.delta import open_image
from maxwell.runtimes.vm.images.erofs_inodes import Inodes
from maxwell.runtimes.vm.images.layer_cache import read_layer
from maxwell.runtimes.vm.images.layered_tree import LayeredTree
from maxwell.runtimes.vm.images.users import SANDBOX_HOME, resolve_user, with_sandbox_user

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from maxwell.node.e2b.build_plan import Action
    from maxwell.runtimes.vm.images.layer_cache import Layer
    from maxwell.runtimes.vm.images.users import Account

_ACCOUNT_BYTES_MAX: Final = 1 << 20
_GUEST_DIRECTORIES: Final = ("/dev", "/proc", "/run", "/sys", SANDBOX_HOME)
"""A sandbox may have other files in these than its image has."""


class _NeedsVmError(Exception):
    """Only the agent can carry out a step, or report why it fails."""


def run_on_host(
    base: Path, layers: Sequence[Layer], actions: Sequence[Action], directory: Path
) -> list[Layer] | None:
    """Returns a layer for each new working directory, or None if the actions need a VM. Blocks."""
    added: list[Layer] = []
    with open_image(base) as content:
        tree = LayeredTree(Inodes(content), (layer.path for layer in layers))
        try:
            passwd, group = _read(tree, "/etc/passwd"), _read(tree, "/etc/group")
            accounts = with_sandbox_user(passwd, group)
            for action in actions:
                *workdir, user = action.command[3:]
                if not all(user.split(":")):
                    return None
                owner = resolve_user(user, *accounts)
                if workdir == [SANDBOX_HOME] and accounts != (passwd, group):
                    continue  # Each sandbox creates it together with the user.
                if workdir and (data := _directory_layer(tree, workdir[0], owner)):
                    path = directory / f"workdir-{len(added)}"
                    path.write_bytes(data)
                    added.append(read_layer(path))
                    tree.add_layer(path)
        except (_NeedsVmError, ConfigError):
            return None
    return added


def _read(tree: LayeredTree, path: str) -> bytes:
    file = tree.find(path)
    if file is None or not stat.S_ISREG(file.mode) or file.size_bytes > _ACCOUNT_BYTES_MAX:
        raise _NeedsVmError
    return b"".join(tree.parts(file))


def _directory_layer(tree: LayeredTree, text: str, owner: Account) -> bytes:
    """Returns a layer that creates a directory, or nothing if it exists."""
    if (file := tree.find(text)) and stat.S_ISDIR(file.mode):
        return b""
    path, data = PurePosixPath("/", text.lstrip("/")), b""
    is_long = len(f".{path}".encode()) >= tarfile.LENGTH_NAME
    if is_long or "/.wh." in text or any(map(path.is_relative_to, _GUEST_DIRECTORIES)):
        raise _NeedsVmError
    for part in [*reversed(path.parents[:-1]), path]:
        member = tarfile.TarInfo(f".{part}")
        member.uid, member.gid, member.mode = owner.uid, owner.gid, 0o755
        member.mtime = tree.root.modified_unix_s  # Equal builds give equal images.
        if file := tree.find(str(part)):
            if not stat.S_ISDIR(file.mode):
                raise _NeedsVmError
            member.uid, member.gid, member.mode = file.uid, file.gid, file.mode
            member.mtime = file.modified_unix_s
        data += _directory_header(member)
    return data + bytes(2 * tarfile.BLOCKSIZE)


def _directory_header(member: tarfile.TarInfo) -> bytes:
    """Encodes a directory as the agent does. `tarfile` would add a slash to its name."""
    header = bytearray(member.tobuf(tarfile.GNU_FORMAT))
    header[148:157] = b" " * 8 + tarfile.DIRTYPE
    header[148:155] = b"%06o\0" % sum(header)
    return bytes(header)
