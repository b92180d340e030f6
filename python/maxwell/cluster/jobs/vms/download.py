"""Downloads a large file from a peer with bounded memory, disk space and time."""

from __future__ import annotations

import asyncio
import hashlib
import os
import shutil
from typing import TYPE_CHECKING, BinaryIO, Final

from nats.errors import Error as NatsError

from maxwell.cluster.jobs.peer_files import UNREACHABLE
from maxwell.cluster.jobs.workdir_transfer import FREE_BYTES_MIN
from maxwell.errors import NodeError
from maxwell.runtimes.vm.disk.sparse import Unpacker
from maxwell.util.user_file_io import size_text

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.cluster.transport.relay import Relay

STALL_TIMEOUT_S: Final = 20.0
"""Equal to a lease, after which the sender's jobs are paused anyway."""
BASE_TIMEOUT_S: Final = 60.0
BYTES_PER_S_MIN: Final = 2 << 20
"""The slowest transfer that completes, about 17 Mbit/s."""


def transfer_timeout_s(size_bytes: int) -> float:
    return BASE_TIMEOUT_S + size_bytes / BYTES_PER_S_MIN


def require_space(directory: Path, size_bytes: int) -> None:
    """Raises MX2035 unless the file system has room for `size_bytes` and a safety margin."""
    free_bytes = shutil.disk_usage(directory).free
    if size_bytes > free_bytes - FREE_BYTES_MIN:
        raise NodeError(
            f"not enough disk space for {size_text(size_bytes)} in {directory}",
            code="MX2035",
            hint="free some space on that node",
        )


async def download(
    relay: Relay,
    node: str,
    path: str,
    target: Path,
    *,
    size_bytes: int,
    digest: str,
    unpacked_bytes: int = 0,
) -> None:
    """Writes a peer's response to a new private file. The caller deletes it on failure.

    If `unpacked_bytes` is not 0, the response is a packed sparse file of that size.

    Raises:
        NodeError: MX2031 if the peer stalls or is too slow, MX2032 if the content is wrong.
        OSError: the file cannot be written.
    """
    hasher, length = hashlib.sha256(), 0

    def write(file: BinaryIO, chunk: bytes) -> None:
        hasher.update(chunk)
        if unpacked_bytes:
            unpacker.feed(chunk)
        elif chunk.count(0) == len(chunk):  # Unused guest memory becomes a hole.
            file.seek(len(chunk), os.SEEK_CUR)
        else:
            file.write(chunk)

    def finish(file: BinaryIO) -> None:
        unpacker.finish() if unpacked_bytes else file.truncate()
        os.fsync(file.fileno())

    with open(os.open(target, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:  # noqa: ASYNC230
        unpacker = Unpacker(file, unpacked_bytes)
        try:
            async with asyncio.timeout(transfer_timeout_s(size_bytes)):
                _, chunks = await relay.stream(node, path)
                while chunk := await asyncio.wait_for(anext(chunks, b""), STALL_TIMEOUT_S):
                    length += len(chunk)
                    if length > size_bytes:
                        break
                    await asyncio.to_thread(write, file, chunk)
        except (TimeoutError, NatsError) as error:
            raise NodeError(
                f"the transfer from node {node} timed out after {length:,} of {size_bytes:,} bytes",
                code=UNREACHABLE,
            ) from error
        if length != size_bytes or f"sha256:{hasher.hexdigest()}" != digest:
            raise NodeError(
                f"the file {target.name} from node {node} does not match its size or digest",
                code="MX2032",
            )
        await asyncio.to_thread(finish, file)
