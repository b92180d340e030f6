"""Counters that limit how often a commitment to secret weights is used (opened).

Each proof reveals a few values of the encoded weights. Random masking protects the weights for only
`total` openings. An opening is therefore recorded before it happens, so a crash wastes an opening
instead of leaking information.

All copies of a commitment must share one counter. Never restore these files from a backup or copy a
seed to another machine. Proving on several machines requires a shared `Openings` implementation,
such as one backed by the ledger.
"""

from __future__ import annotations

import fcntl
import os
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final, Protocol

from maxwell.errors import ProofError
from maxwell.units import format_count

if TYPE_CHECKING:
    from collections.abc import Generator
    from pathlib import Path

TOTAL_DEFAULT: Final = 16
"""Default uses of a weight commitment: 14 proofs, one refresh and one retry of the refresh."""

TOTAL_TRANSFORMER_DEFAULT: Final = 64
"""The default for transformers, whose commitments take seconds to replace."""

TOTAL_MIN: Final = 3
"""Minimum uses of a weight commitment: a link to its predecessor, a proof and a refresh."""

TOTAL_MAX: Final = 256
"""Maximum uses of a weight commitment that the native prover supports."""


class Openings(Protocol):
    """Counts the uses (openings) of a weight commitment. Too many uses would leak the weights."""

    @property
    def total(self) -> int:
        """The number of times the weight commitment may be used for proofs and refreshes."""
        ...

    def used(self) -> int:
        """Returns how many uses of the weight commitment have been recorded."""
        ...

    def spend(self, *, reserve: int) -> None:
        """Durably records one use (opening) of the weight commitment. Call this before the use.

        Args:
            reserve: Number of openings that must remain afterwards.

        Raises:
            ProofError: MX1716 if too few openings remain. The count is unchanged.
        """
        ...


def refresh_reserve(total: int) -> int:
    """Returns how many of a weight commitment's uses (openings) are reserved for replacing it.

    Replacing the commitment (a refresh) spends an opening before anything is saved. A second
    opening is reserved so that a full disk or a crash does not leave the model unusable. With only
    three openings there is no spare.
    """
    return 1 if total == TOTAL_MIN else 2


def proofs_left(openings: Openings) -> int:
    """Returns how many more proofs a weight commitment allows before it must be replaced."""
    return max(0, openings.total - openings.used() - refresh_reserve(openings.total))


def format_proofs_left(count: int) -> str:
    return f"{format_count(count, 'proof')} left"


def check_proof_allowed(openings: Openings, digest: str) -> None:
    """Raises MX1716 if a weight commitment allows no more proofs. Spends nothing."""
    _check(openings.used(), openings.total, refresh_reserve(openings.total), digest)


def opened_before(openings: Openings) -> int:
    """Returns how often a weight commitment has been used, to initialise the native prover.

    If the counter is unreadable, returns the limit, so that no further proofs are made.
    """
    try:
        return min(openings.total, openings.used())
    except ProofError:
        return openings.total


class MemoryOpenings:
    """An in-memory use counter for a weight commitment that only this process holds.

    Args:
        total: Total number of openings allowed.
    """

    def __init__(self, total: int) -> None:
        self.total = total
        self._used = 0

    def used(self) -> int:
        return self._used

    def spend(self, *, reserve: int) -> None:
        _check(self._used, self.total, reserve)
        self._used += 1


class FileOpenings:
    """A use counter for a weight commitment, stored in a file that all local processes share.

    Before each use (opening), one byte is appended under a lock and fsynced. A one-byte write
    cannot be torn. A missing file counts as exhausted, because restarting the count could leak the
    weights.

    Args:
        path: Path of the counter file.
        total: Total number of openings allowed.
    """

    def __init__(self, path: Path, total: int) -> None:
        self.path = path
        self.total = total

    @classmethod
    def create(cls, path: Path, total: int, *, used: int = 0) -> FileOpenings:
        """Creates the counter file for a new commitment, with owner-only permissions."""
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        try:
            os.write(descriptor, b"." * used)
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
        return cls(path, total)

    def used(self) -> int:
        with self._opened(os.O_RDONLY) as descriptor:
            return os.fstat(descriptor).st_size

    def spend(self, *, reserve: int) -> None:
        """Durably records one use of the commitment; raises MX1715 if the file is unusable."""
        with self._opened(os.O_WRONLY | os.O_APPEND) as descriptor:
            fcntl.flock(descriptor, fcntl.LOCK_EX)
            _check(os.fstat(descriptor).st_size, self.total, reserve)
            if os.write(descriptor, b".") != 1:
                raise OSError("nothing was written")
            os.fsync(descriptor)

    @contextmanager
    def _opened(self, flags: int) -> Generator[int]:
        try:
            descriptor = os.open(self.path, flags | os.O_CLOEXEC)
            try:
                yield descriptor
            finally:
                os.close(descriptor)
        except OSError as error:
            raise ProofError(
                f"failed to access the opening counter {self.path}: {error.strerror or error}",
                code="MX1715",
                hint="register the model again with --zk; proving requires the counter",
            ) from error


def _check(used: int, total: int, reserve: int, digest: str = "DIGEST") -> None:
    if used + 1 + reserve > total:
        raise ProofError(
            f"the weight commitment has used {used} of its {total} openings"
            + ("; the rest are reserved for a refresh" if used < total else ""),
            code="MX1716",
            hint=f"run `maxwell model refresh {digest[:16]}` to renew the commitment"
            if used < total
            else "register the model again with --zk; no openings are left for a refresh",
        )
