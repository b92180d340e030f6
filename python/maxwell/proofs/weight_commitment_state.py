"""State of a commitment to secret model weights: its seed, use counter and history.

Each proof reveals part of the commitment (an opening). Only a limited number of openings is safe.

A model's digest is the hash of its first header. When a commitment runs out of openings, the
weights are committed again with fresh randomness. A link proof shows that the old and new
commitments hold the same weights. The chain of headers and links is called the lineage. Every proof
includes the lineage, so a verifier needs only the original digest. See docs/design/proofs.md.
"""

from __future__ import annotations

import os
import secrets
import tempfile
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Final, cast

from maxwell.errors import ProofError
from maxwell.proofs import canonical_cbor, native_backend
from maxwell.proofs.openings import (
    TOTAL_DEFAULT,
    TOTAL_MAX,
    TOTAL_MIN,
    FileOpenings,
    MemoryOpenings,
    refresh_reserve,
)
from maxwell.util.durability import sync_path

if TYPE_CHECKING:
    from collections.abc import Mapping

    from maxwell.proofs.openings import Openings

SEED_BYTES: Final = 32
_SHOWN_CONTEXT_BYTES_MAX: Final = 1_024
COMMITMENTS_DIR: Final = "hiding"
"""Subdirectory of a stored model that holds one directory per commitment: `0`, `1`, …"""

LINEAGE_MAX: Final = 1_024
"""Maximum number of previous commitments that a verifier accepts."""

LINEAGE_BYTES_MAX: Final = 128 * 1024 * 1024
"""Size limit for an encoded lineage: half the proof file limit. The other half covers the current
header (under 2 MiB), the input and output (2^24 padded 2-byte elements each, 64 MiB in total) and
the proof (under 2 MiB in all documented cases).
"""

Lineage = tuple[tuple[bytes, bytes], ...]
"""The header of each previous commitment, paired with its link proof to the next."""


@dataclass(frozen=True)
class HidingCommitment:
    """The current commitment of a model that hides its weights.

    Attributes:
        seed: 32 secret bytes from which all the commitment's randomness is derived.
        openings: Counter that limits how often the commitment is opened.
        lineage: Previous commitments.
    """

    seed: bytes = field(repr=False)
    openings: Openings
    lineage: Lineage = ()

    @classmethod
    def new(cls, total: int = TOTAL_DEFAULT, *, lineage: Lineage = ()) -> HidingCommitment:
        """Creates a commitment with a random seed and an in-memory counter of `total` uses.

        Raises:
            ProofError: MX1700 if `total` is out of range.
        """
        if not TOTAL_MIN <= total <= TOTAL_MAX:
            raise ProofError(
                f"invalid number of openings {total}: expected {TOTAL_MIN} to {TOTAL_MAX}"
            )
        return cls(secrets.token_bytes(SEED_BYTES), MemoryOpenings(total), lineage)

    def spend_for_proof(self) -> None:
        """Records a proof's opening. Call this before proving, even though proving may fail.

        Raises:
            ProofError: MX1716 if only the openings reserved for a refresh remain.
        """
        self.openings.spend(reserve=refresh_reserve(self.openings.total))

    def directory(self, model_dir: Path) -> Path:
        return model_dir / COMMITMENTS_DIR / str(len(self.lineage))

    def save(
        self, model_dir: Path, header: bytes, extra_files: Mapping[str, bytes] | None = None
    ) -> HidingCommitment:
        """Atomically saves the commitment in the model's directory, with owner-only permissions.

        Args:
            extra_files: Other files to save with the commitment, by name.

        Returns:
            A copy whose opening counter is backed by a file.

        Raises:
            FileExistsError: Another process saved the next commitment first.
        """
        directory = model_dir / COMMITMENTS_DIR
        directory.mkdir(mode=0o700, exist_ok=True)
        target = self.directory(model_dir)
        with tempfile.TemporaryDirectory(dir=directory, prefix=".new-") as temp_dir:
            staging = Path(temp_dir) / "commitment"
            staging.mkdir(mode=0o700)
            _write_private(staging / "seed", self.seed)
            _write_private(staging / "header.bin", header)
            _write_private(staging / "total", str(self.openings.total).encode())
            for name, data in (extra_files or {}).items():
                _write_private(staging / name, data)
            if self.lineage:
                _write_private(staging / "link.bin", self.lineage[-1][1])
            FileOpenings.create(
                staging / "openings", self.openings.total, used=self.openings.used()
            )
            sync_path(staging)
            if target.exists():
                raise FileExistsError(target)
            staging.rename(target)
        sync_path(directory)
        return replace(self, openings=FileOpenings(target / "openings", self.openings.total))

    @classmethod
    def load(cls, model_dir: Path) -> tuple[HidingCommitment, bytes]:
        """Loads a model's latest commitment and its header.

        Raises:
            ProofError: MX1715 if a file is missing or unreadable.
        """
        directory = model_dir / COMMITMENTS_DIR
        lineage: list[tuple[bytes, bytes]] = []
        try:
            count = sum(1 for entry in directory.iterdir() if entry.name.isdecimal())
            for number in range(1, count):
                before = (directory / str(number - 1) / "header.bin").read_bytes()
                lineage.append((before, (directory / str(number) / "link.bin").read_bytes()))
            newest = directory / str(count - 1)
            total = int((newest / "total").read_text())
            seed = (newest / "seed").read_bytes()
            header = (newest / "header.bin").read_bytes()
        except (OSError, ValueError) as error:
            raise ProofError(
                f"failed to read the model's commitment secrets in {directory}: {error}",
                code="MX1715",
                hint="register the model again with --zk",
            ) from error
        openings = FileOpenings(newest / "openings", total)
        return cls(seed, openings, tuple(lineage)), header


def _write_private(path: Path, data: bytes) -> None:
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    with os.fdopen(descriptor, "wb") as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())


def encode_lineage(lineage: Lineage) -> bytes:
    """Encodes a model's commitment history as canonical CBOR, or as empty bytes if it has none."""
    if not lineage:
        return b""
    return canonical_cbor.dumps([list(entry) for entry in lineage])


def decode_lineage(data: bytes) -> Lineage:
    """Parses a model's commitment history (earlier headers and link proofs) from untrusted data.

    Raises:
        ProofError: MX1706 if it is malformed.
    """
    if not data:
        return ()
    if len(data) > LINEAGE_BYTES_MAX:
        raise ProofError(
            f"commitment history is too large: {len(data):,} bytes (maximum {LINEAGE_BYTES_MAX:,})",
            code="MX1706",
        )
    malformed = ProofError("the proof's commitment history is malformed", code="MX1706")
    try:
        decoded = canonical_cbor.loads(data, levels=2)
    except ValueError as error:
        raise malformed from error
    if not isinstance(decoded, list) or not 1 <= len(cast("list[object]", decoded)) <= LINEAGE_MAX:
        raise malformed
    entries: list[tuple[bytes, bytes]] = []
    for entry in cast("list[object]", decoded):
        match entry:
            case [bytes(header), bytes(link)]:
                entries.append((header, link))
            case _:
                raise malformed
    if encode_lineage(tuple(entries)) != data:
        raise malformed
    return tuple(entries)


def lineage_bytes(model_dir: Path) -> int:
    """Bounds the size of a stored model's encoded lineage, without reading it."""
    links = (model_dir / COMMITMENTS_DIR).glob("[0-9]*/link.bin")
    # All headers of a model have the same size. CBOR adds at most 12 bytes to each entry.
    return sum(
        12 + link.stat().st_size + link.with_name("header.bin").stat().st_size for link in links
    )


def can_extend_lineage(lineage: Lineage, header: bytes) -> bool:
    """Returns whether the commitment history stays within verifier limits if `header` is added.

    This check runs before the new link proof exists, so that a failure wastes no use (opening) of
    the commitment. The size of the link is therefore estimated. Shapes and opening counts are
    unchanged, so a link is about as large as the previous link, and at most twice as large if its
    Merkle paths share no nodes.
    """
    if len(lineage) >= LINEAGE_MAX - 1:
        return False
    # The first link always fits: even for 2^26 weights it is only a few MiB.
    last = len(lineage[-1][1]) if lineage else 0
    return len(encode_lineage(lineage)) + len(header) + 2 * last + 64 <= LINEAGE_BYTES_MAX


def check_lineage(lineage: Lineage, header: bytes) -> None:
    """Verifies that every commitment up to `header` has the same weights as its predecessor.

    Raises:
        ProofError: MX1706 if a link proof is invalid.
    """
    headers = [*(entry[0] for entry in lineage), header]
    for (old, link), new in zip(lineage, headers[1:], strict=True):
        native_backend.verify_link(old, new, link)


def first_header(lineage: Lineage, header: bytes) -> bytes:
    """Returns the original header, whose digest identifies the model."""
    return lineage[0][0] if lineage else header


def check_identity(
    lineage: Lineage, header: bytes, *, expected: str, context: bytes, expected_context: bytes
) -> None:
    """Checks that a proof is for the expected model digest and context.

    Raises:
        ProofError: MX1706 if either differs, or if a link proof is invalid.
    """
    digest = native_backend.digest(first_header(lineage, header)).hex()
    if expected != digest:
        raise ProofError(
            f"the proof is for model {digest[:16]}…, expected {expected[:16]}…", code="MX1706"
        )
    if context != expected_context:
        hint = None if expected_context else "pass --context with the value that you requested"
        if hint and len(context) <= _SHOWN_CONTEXT_BYTES_MAX:
            hint += f"; to accept a proof made for another request, pass --context {context.hex()}"
        raise ProofError("the proof is bound to a different context", code="MX1706", hint=hint)
    check_lineage(lineage, header)
