"""The SHA-256 Merkle tree over a batch of receipts (RFC 9162, section 2.1).

One signature covers a batch, and an inclusion path proves that a receipt belongs to it. A tree with
n leaves has n - 1 interior nodes and paths of about log2 n hashes.
"""

from __future__ import annotations

from hashlib import sha256
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Sequence

_LEAF: Final = b"\0"
_NODE: Final = b"\1"


def leaf_hash(data: bytes) -> bytes:
    return sha256(_LEAF + data).digest()


def _level_above(level: list[bytes]) -> list[bytes]:
    """Promotes an unpaired last node, which keeps the largest power-of-two subtree on the left."""
    paired = [sha256(_NODE + level[i] + level[i + 1]).digest() for i in range(0, len(level) - 1, 2)]
    return paired + level[len(paired) * 2 :]


def merkle_root(leaves: Sequence[bytes]) -> bytes:
    """Returns the Merkle root of the leaf hashes. An empty tree hashes the empty string."""
    if not leaves:
        return sha256().digest()
    level = list(leaves)
    while len(level) > 1:
        level = _level_above(level)
    return level[0]


def inclusion_path(leaves: Sequence[bytes], index: int) -> list[bytes]:
    """Returns the inclusion path of `leaves[index]`: its sibling hashes from the leaf up."""
    level, path = list(leaves), list[bytes]()
    while len(level) > 1:
        sibling = index ^ 1
        if sibling < len(level):
            path.append(level[sibling])
        level = _level_above(level)
        index //= 2
    return path


def root_from_path(leaf: bytes, index: int, size: int, path: Sequence[bytes]) -> bytes | None:
    """Computes the root from an inclusion path (RFC 9162, section 2.1.3.2); None if invalid.

    Args:
        leaf: the leaf hash.
        index: the leaf's zero-based position.
        size: the number of leaves in the tree.
        path: the inclusion path, as returned by `inclusion_path`.
    """
    if not 0 <= index < size:
        return None
    node, last, found = index, size - 1, leaf
    for sibling in path:
        if last == 0:
            return None
        if node & 1 or node == last:
            found = sha256(_NODE + sibling + found).digest()
            while not node & 1 and node:
                node >>= 1
                last >>= 1
        else:
            found = sha256(_NODE + found + sibling).digest()
        node >>= 1
        last >>= 1
    return found if last == 0 else None
