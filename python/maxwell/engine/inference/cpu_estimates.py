"""Estimates the CPU cost of inference jobs from a model's tensor shapes.

Before a job runs, `RESERVE_FACTOR` times the job's estimated cost is reserved from the caller's
balance. The metered cost is then charged and the remainder refunded. Deterministic mode cannot read
a clock, so it charges the estimate. The constants were measured with the digits models on one AMD
EPYC (Zen 4) core and rounded up; `report.json` records the actual cost of a run.
"""

from __future__ import annotations

from math import prod
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.proofs.verification_tiers import Tier

if TYPE_CHECKING:
    from maxwell.proofs.model import ProofModel

RESERVE_FACTOR: Final = 4
"""Multiple of the estimate reserved before a job, to allow for cold caches and slower CPUs."""
FUEL_PER_MAC: Final = 8
"""Wasm fuel charged per multiply-accumulate, equal to that of one ordinary Wasm instruction."""

_RUN_FIXED_NS: Final = 200_000
_RUN_NS_PER_KMAC: Final = 2_000
_PROVE_FIXED_NS: Final = 10_000_000
_PROVE_NS_PER_ELEMENT: Final = 1_500
_PROVE_NS_PER_MAC: Final = 8
_CHECK_FIXED_NS: Final = 1_000_000
"""Time for two signatures, one canonical encoding and two small tensor commitments."""
_COMMIT_NS_PER_ELEMENT: Final = 10
"""Time to range-check and hash (SHA-256) one input or output element."""
_VERIFY_FIXED_NS: Final = 1_500_000
_VERIFY_NS_PER_ELEMENT: Final = 100
_AUDIT_NS_PER_ELEMENT: Final = 200
_SECRET_FIXED_NS: Final = 2_000_000
_SECRET_NS_PER_WEIGHT: Final = 20
"""Time per weight to regenerate the secret vectors, paid by the job that failed its audit."""
_VERIFY_REPLY_FIXED_NS: Final = 100_000_000
_VERIFY_REPLY_NS_PER_BYTE: Final = 20
REJECTION_NS: Final = 100_000
"""CPU time for the node to parse, reject and log a submitted result without using the prover."""


def verify_reply_ns(proof_bytes: int) -> int:
    """Estimates the CPU time to verify the proof of a transformer's reply."""
    return _VERIFY_REPLY_FIXED_NS + _VERIFY_REPLY_NS_PER_BYTE * proof_bytes


class ModelDimensions(msgspec.Struct, frozen=True, kw_only=True):
    """Per-inference model dimensions used to estimate costs."""

    macs: int
    weights: int
    input_cells: int
    output_cells: int
    activations: int
    """Total elements in all tensors, including the input."""
    sums: int
    """Number of matrix product elements that a process submits for a Freivalds check (tier T1)."""

    @classmethod
    def of(cls, model: ProofModel) -> ModelDimensions:
        shapes = model.shapes()
        weighted = zip(shapes[1:], model.weights, strict=True)
        return cls(
            macs=model.macs(),
            weights=sum(weights.size for weights in model.weights if weights is not None),
            input_cells=prod(model.input_shape),
            output_cells=prod(model.output_shape),
            activations=sum(prod(shape) for shape in shapes),
            sums=sum(prod(shape) for shape, weights in weighted if weights is not None),
        )

    def run_ns(self, batch: int) -> int:
        fixed_ns = _RUN_FIXED_NS + self._commit_ns(batch)
        return fixed_ns + _RUN_NS_PER_KMAC * self.macs * batch // 1_000

    def prove_ns(self, batch: int) -> int:
        per_input_ns = _PROVE_NS_PER_ELEMENT * self.activations + _PROVE_NS_PER_MAC * self.macs
        # Opening the weight commitment costs the same for any batch size.
        return _PROVE_FIXED_NS + _PROVE_NS_PER_MAC * self.macs + per_input_ns * batch

    def check_ns(self, tier: Tier, batch: int, *, is_refused: bool = True) -> int:
        """Estimates the CPU time to verify a claim at the given tier.

        Set `is_refused` if a T1 audit failed or may fail. The estimate then includes the cost of
        regenerating the secret vectors.
        """
        fixed_ns = _CHECK_FIXED_NS + self._commit_ns(batch)
        if tier is Tier.SECRET_VECTOR:
            secret_ns = _SECRET_FIXED_NS + _SECRET_NS_PER_WEIGHT * self.weights if is_refused else 0
            audit_ns = _AUDIT_NS_PER_ELEMENT * (self.activations + self.sums) * batch
            return fixed_ns + secret_ns + audit_ns
        if tier.has_proof:
            elements = (self.input_cells + self.output_cells) * batch
            return fixed_ns + _VERIFY_FIXED_NS + _VERIFY_NS_PER_ELEMENT * elements
        return fixed_ns

    def _commit_ns(self, batch: int) -> int:
        return _COMMIT_NS_PER_ELEMENT * (self.input_cells + self.output_cells) * batch

    def infer_ns(self, tier: Tier, batch: int) -> int:
        """Estimates the CPU time to run a batch and, if the tier requires it, prove it."""
        return self.run_ns(batch) + (self.prove_ns(batch) if tier.has_proof else 0)
