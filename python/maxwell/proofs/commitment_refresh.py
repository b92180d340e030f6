"""Replaces the commitment of a model that hides its weights, without changing its digest.

Each proof *opens* the commitment: it reveals a few encoded weights, masked by randomness from a
secret seed. The masks last for a fixed number of openings, after which proofs would leak weights. A
*refresh* therefore commits to the same weights with a new seed. A *link* proof, which opens both
commitments, shows that the weights are unchanged, and the *lineage* lists all earlier headers and
links. The digest stays, because a new one would have to reach every verifier, and would let an
inference be paid for again.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from maxwell.errors import ProofError
from maxwell.proofs import native_backend
from maxwell.proofs.openings import refresh_reserve
from maxwell.proofs.weight_commitment_state import (
    HidingCommitment,
    can_extend_lineage,
    encode_lineage,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from pathlib import Path

    from maxwell.proofs.native_backend import Prover


def refresh_commitment[ProverT: Prover](
    old: HidingCommitment | None,
    prover: ProverT,
    *,
    commit: Callable[[HidingCommitment], ProverT],
    directory: Path | None,
    keep_last: bool,
    extra_files: Callable[[ProverT], Mapping[str, bytes]] | None = None,
) -> tuple[HidingCommitment, ProverT]:
    """Commits with a new seed, links the two commitments and saves the new one.

    Args:
        old: The current commitment, or None if the model does not hide its weights.
        prover: The native prover for `old`.
        commit: Commits to the same weights with another seed.
        directory: The model's directory, or None if the model is not stored.
        keep_last: Fail instead of using the last opening of `old`.
        extra_files: Returns other files to save with the new commitment.

    Raises:
        ProofError: MX1700 for a non-hiding model; MX1716 if no openings are left or the refresh
            limit is reached; MX1715 if the store is not writable or another process refreshed
            the model first.
    """
    if old is None:
        raise ProofError("only a model with hidden weights can be refreshed")
    if not can_extend_lineage(old.lineage, prover.header):
        raise ProofError(
            f"refresh limit reached: the model has {len(old.lineage) + 1:,} commitments and "
            f"{len(encode_lineage(old.lineage)):,} bytes of history, and verifiers accept no more",
            code="MX1716",
            hint="register the model again with --zk, and raise --openings to refresh less often",
        )
    total = old.openings.total
    new = HidingCommitment.new(total)
    newer = commit(new)
    # Record the link's two openings first, so that a crash can only waste them.
    old.openings.spend(reserve=refresh_reserve(total) - 1 if keep_last else 0)
    new.openings.spend(reserve=0)
    link = native_backend.link(prover, newer)
    new = replace(new, lineage=(*old.lineage, (prover.header, link)))
    if directory is None:
        return new, newer
    try:
        saved = new.save(directory, newer.header, extra_files(newer) if extra_files else None)
    except OSError as error:
        raise ProofError(
            f"failed to write the refreshed commitment to {directory}: {error.strerror or error}",
            code="MX1715",
            hint="ignore this error if another process has already refreshed the model",
        ) from error
    return saved, newer
