"""Copies shares into a guest and applies the change sets that it sends back."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

import msgspec

from maxwell.errors import VmError
from maxwell.util.write_back.baseline import Baseline
from maxwell.util.write_back.report import NOT_COPIED, Report
from maxwell.vm.files.change_applier import ChangeApplier
from maxwell.vm.files.copy_in import CHUNK_BYTES, encode_shares
from maxwell.vm.files.share_tree import originals
from maxwell.vm.files.stream import ChangeParser
from maxwell.vm.files.write_policy import share_writer

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from maxwell.util.write_back.writer import WriteBack
    from maxwell.vm.spec import Share


class FileTransfer:
    """The host's side of a VM's file transfers.

    Args:
        shares: the result of `plan_shares`.
        limit_bytes: the most file content in one change set. Deletions are applied last, so all
            change sets together may occupy twice as much.
        state: the result of `state()` when resuming a checkpoint. The shares must be in the same
            order, but may be copies at other host paths that preserve modification times.

    Raises:
        VmError: MX2105 if the state is invalid.
    """

    def __init__(
        self, shares: Sequence[Share], limit_bytes: int, state: bytes | None = None
    ) -> None:
        self._shares = shares
        self._limit_bytes = limit_bytes
        self._baselines = [
            Baseline(root=os.fsencode(share.host), patterns=share.patterns) for share in shares
        ]
        if state:
            self._baselines = _decode_state(state, shares)
        self._report = Report()
        writers: dict[int, WriteBack] = {}
        for index in originals(shares).values():
            share, baseline = shares[index], self._baselines[index]
            if not share.read_only:
                writers[index] = share_writer(share, baseline, self._report)
        self._applier = ChangeApplier(writers, limit_bytes)
        self._parser = ChangeParser(self._applier)
        self._error: VmError | None = None

    @property
    def completed(self) -> int:
        """The number of change sets that this object has received completely."""
        return self._applier.completed

    def outgoing(self) -> Iterator[bytes]:
        """Yields the stream for the guest in chunks of at most 64 KiB.

        Raises:
            VmError: MX2107 if a directory cannot be read or is too large.
        """

        def skip(path: str, error: OSError) -> None:
            self._report.add(NOT_COPIED, str(error.strerror), path)

        buffer = bytearray()
        for piece in encode_shares(self._shares, self._baselines, self._limit_bytes, skip):
            buffer += piece
            while len(buffer) >= CHUNK_BYTES:
                yield bytes(buffer[:CHUNK_BYTES])
                del buffer[:CHUNK_BYTES]
        if buffer:
            yield bytes(buffer)

    def feed(self, data: bytes) -> None:
        """Applies the next bytes from the guest.

        Raises:
            VmError: MX2107 if the stream is invalid or exceeds a limit. Later calls raise the same
                error.
        """
        if self._error is not None:
            raise self._error
        try:
            self._parser.feed(data)
        except VmError as error:
            self._error = error
            self.close()
            raise

    def take_failure(self) -> str:
        """Returns why a change set since the last call was not written completely, or `""`.

        Its other files were written, but nothing was deleted. Repeating all changes retries it.
        """
        failure, self._applier.failure = self._applier.failure, ""
        return failure

    def take_warnings(self) -> list[str]:
        """Returns the warnings since the last call."""
        return self._report.take()

    def state(self) -> bytes:
        """Returns the state for a checkpoint. Call it only between change sets."""
        return msgspec.msgpack.encode(self._baselines)

    def close(self) -> None:
        """Discards an unfinished file."""
        self._applier.discard_file()


def _decode_state(state: bytes, shares: Sequence[Share]) -> list[Baseline]:
    try:
        baselines = msgspec.msgpack.decode(state, type=list[Baseline])
    except msgspec.DecodeError as error:
        problem = str(error)
    else:
        if len(baselines) == len(shares):
            for share, baseline in zip(shares, baselines, strict=True):
                baseline.resume(share.host)
            return baselines
        problem = f"it has {len(baselines)} directories, but the job has {len(shares)}"
    raise VmError(
        f"invalid list of files in the checkpoint: {problem}",
        code="MX2105",
        hint="start the job again",
    )
