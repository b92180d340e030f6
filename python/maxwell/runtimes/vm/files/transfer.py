"""Describes the shares to a guest and applies the change sets that it sends back.

Each share has a `Baseline`: the versions of its entries that the guest received (`copied`) or has
sent back (`written`). A host file of any other version is a conflict, and is not overwritten.
A missing host entry counts as deleted by the user, unless the baseline lists it as `absent`.
"""

from __future__ import annotations

import os
from pathlib import PurePath
from typing import TYPE_CHECKING

import msgspec

from maxwell.errors import VmError
from maxwell.runtimes.vm.files.change_applier import ChangeApplier, Missing
from maxwell.runtimes.vm.files.share_tree import originals, relative_paths
from maxwell.runtimes.vm.files.stream import ChangeParser, Kind, Record
from maxwell.runtimes.vm.files.write_policy import share_writer
from maxwell.util.file_trees.archive.ignore_rules import IgnoreRules
from maxwell.util.file_trees.write_back.baseline import Baseline
from maxwell.util.file_trees.write_back.report import NOT_COPIED, Report

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from maxwell.runtimes.vm.disk.base_image import BaseIndex
    from maxwell.runtimes.vm.spec import Share
    from maxwell.util.file_trees.write_back.writer import WriteBack


class FileTransfer:
    """The host's side of a VM's file transfers.

    Args:
        shares: the result of `plan_shares`.
        limit_bytes: the most file content in one change set. Deletions are applied last, so all
            change sets together may occupy twice as much.
        state: the result of `state()` when resuming a checkpoint. The shares must be in the same
            order, but may be copies at other host paths that preserve modification times.
        is_recovery: whether a new guest repeats all changes, of which `state` may lack some.
        is_consistent: whether a recovery's disk is known to have all of the command's writes.
            If not, no host entry is replaced or deleted.

    Raises:
        VmError: MX2105 if the state is invalid.
    """

    def __init__(
        self,
        shares: Sequence[Share],
        limit_bytes: int,
        state: bytes | None = None,
        *,
        is_recovery: bool = False,
        is_consistent: bool = False,
    ) -> None:
        self._shares = shares
        self._limit_bytes = limit_bytes
        self._baselines = [
            Baseline(root=os.fsencode(share.host), patterns=share.patterns) for share in shares
        ]
        if state:
            self._baselines = _decode_state(state, shares)
        # The paths that a recovery's guest must send again. The loop below adds others to `absent`.
        self._repeated = [
            x.written.keys() | x.absent if is_recovery else () for x in self._baselines
        ]
        for share, baseline in zip(shares, self._baselines, strict=True):
            if is_recovery:
                _prepare_recovery(baseline, share)
            baseline.resume(share.host)
        self._report = Report()
        writers: dict[int, WriteBack] = {}
        trees = {host: self._baselines[index] for host, index in originals(shares).items()}
        for index in originals(shares).values():
            share, baseline = shares[index], self._baselines[index]
            if not share.read_only:
                writer = writers[index] = share_writer(share, baseline, self._report)
                if is_recovery:
                    writer.policy = writer.policy._replace(
                        reuses_conflict_copies=True,
                        keeps_originals=not is_consistent,
                        applies_deletions=is_consistent,
                    )
                writer.filter.trees = trees
        self._applier = ChangeApplier(shares, writers, limit_bytes, is_recovery=is_recovery)
        self._parser = ChangeParser(self._applier)
        self._error: VmError | None = None

    @property
    def completed(self) -> int:
        """The number of change sets that this object has received completely and flushed."""
        return self._applier.completed

    @property
    def is_disk_synced(self) -> bool:
        """Whether the guest has flushed its disk for the change set that was requested last."""
        return self._applier.is_disk_synced

    def record_base(self, index: BaseIndex) -> None:
        """Takes the baselines of a new guest from its base."""
        for number, copied in index.copied.items():
            self._baselines[number].copied = copied
        for path, _, reason in index.skipped:
            self._report.add(NOT_COPIED, reason, os.fsdecode(path))

    def outgoing(self) -> Iterator[bytes]:
        """Yields the stream for a new guest."""
        return encode_shares(self._shares, self._baselines, self._repeated, self._limit_bytes)

    def expect_changes(self) -> None:
        """Notes that a change set has been requested, whose files are not known yet."""
        self._applier.pending.is_listed = self._applier.is_disk_synced = False

    def missing(self) -> Missing:
        """Returns the files that the current or last change set has not delivered."""
        return self._applier.pending.missing()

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

        Its other files were written, but nothing was deleted unless only the flush failed.
        Repeating all changes retries it.
        """
        failure, self._applier.failure = self._applier.failure, ""
        return failure

    def take_warnings(self) -> list[str]:
        return self._report.take()

    def state(self) -> bytes:
        """Returns the state for a checkpoint. Call it only between change sets."""
        return msgspec.msgpack.encode(self._baselines)

    def close(self) -> None:
        self._applier.discard_file()


def _prepare_recovery(baseline: Baseline, share: Share) -> None:
    # A result may be missing because of a power failure, rather than because the user deleted it.
    baseline.absent |= baseline.written.keys() - baseline.copied.keys()
    if baseline.root != os.fsencode(share.host):
        baseline.absent |= baseline.copied.keys()


def _decode_state(state: bytes, shares: Sequence[Share]) -> list[Baseline]:
    try:
        baselines = msgspec.msgpack.decode(state, type=list[Baseline])
    except msgspec.DecodeError as error:
        problem = str(error)
    else:
        if len(baselines) == len(shares):
            return baselines
        problem = f"it has {len(baselines)} directories, but the job has {len(shares)}"
    raise VmError(
        f"invalid list of files in the checkpoint: {problem}",
        code="MX2105",
        hint="start the job again",
    )


def encode_shares(
    shares: Sequence[Share],
    baselines: Sequence[Baseline],
    repeated: Sequence[Iterable[bytes]],
    limit_bytes: int,
) -> Iterator[bytes]:
    """Yields the records for the guest. `repeated` has the paths that it must send again."""
    first = originals(shares)
    # An outer share is mounted before the shares inside it.
    for index in sorted(first.values(), key=lambda index: PurePath(shares[index].guest).parts):
        share = shares[index]
        kind = Kind.READ_ONLY_SHARE if share.read_only else Kind.SHARE
        yield Record(kind, share.guest, size=index).encode()
        yield from _encode_share(share, baselines[index])
        yield from (Record(Kind.SENT, os.fsdecode(path)).encode() for path in repeated[index])
    for index, share in enumerate(shares):
        if first[share.host] != index:
            target = os.fsencode(shares[first[share.host]].guest)
            yield Record(Kind.ALIAS, share.guest, size=len(target)).encode() + target
    yield Record(Kind.END, size=limit_bytes).encode()


def _encode_share(share: Share, baseline: Baseline) -> Iterator[bytes]:
    for path in relative_paths(share, share.excluded):
        yield Record(Kind.EXCLUDED, path).encode()
    for pattern in IgnoreRules(baseline.patterns).literal_directories():
        yield Record(Kind.IGNORED, pattern).encode()
    for host_path, content in share.replaced:
        path = os.path.relpath(host_path, share.host)
        if "/" not in path or baseline.versions(os.path.dirname(path)):
            yield Record(Kind.REPLACED, path, size=len(content)).encode() + content
