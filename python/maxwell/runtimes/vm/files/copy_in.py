"""Tells the guest where to mount the shares of its base, and which paths to leave out."""

from __future__ import annotations

import os
from pathlib import PurePath
from typing import TYPE_CHECKING

from maxwell.runtimes.vm.files.share_tree import originals, relative_paths
from maxwell.runtimes.vm.files.stream import Kind, Record
from maxwell.util.file_trees.archive.ignore_rules import IgnoreRules

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from maxwell.runtimes.vm.spec import Share
    from maxwell.util.file_trees.write_back.baseline import Baseline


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
