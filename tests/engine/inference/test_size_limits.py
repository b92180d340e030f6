"""Tests that guest and model data cannot exceed the node's parser and IPC limits."""

from __future__ import annotations

import msgspec
import pytest

from maxwell.engine.cells.handle import batches_of
from maxwell.engine.core.worker_protocol import FRAME_BYTES_MAX, Message, encode_frame
from maxwell.engine.inference.cpu_estimates import ModelDimensions
from maxwell.engine.inference.guest_abi import CALL_BYTES_MAX
from maxwell.engine.inference.model_loader import RunModel
from maxwell.engine.subsystems.inference_jobs import CALL_NS_MAX, batch_max
from maxwell.errors import ProofError
from maxwell.proofs.optional_imports import import_optional
from maxwell.proofs.signed_claims import SignedClaim
from maxwell.proofs.verification_tiers import Tier
from support.engine.inference.fleet_helpers import network


@pytest.mark.parametrize(
    "key", [1 << 15_000, (1, 2), 1.5, None], ids=["huge", "pair", "real", "none"]
)
def test_claim_with_non_string_key_is_rejected(key: object) -> None:
    """Regression test: formatting a huge integer key raised an uncaught exception."""
    data = import_optional("cbor2").dumps({key: 1})
    with pytest.raises(ProofError) as refused:
        SignedClaim.decode(data)
    assert refused.value.code == "MX1711"


def test_claim_with_huge_integer_is_rejected() -> None:
    data = import_optional("cbor2").dumps({"claim": 1 << 14_000, "signature": b""})
    with pytest.raises(ProofError) as refused:
        SignedClaim.decode(data)
    assert refused.value.code == "MX1711"


def test_response_batches_fit_frame_limit() -> None:
    sizes = [7 << 20, CALL_BYTES_MAX, 1, CALL_BYTES_MAX, 8 << 20, 8 << 20]
    messages: list[Message] = [{"data": bytes(size)} for size in sizes]
    batches = list(batches_of(messages))
    assert [len(m["data"]) for batch in batches for m in batch if isinstance(m["data"], bytes)] == (
        sizes
    )
    assert all(len(encode_frame(batch)) < FRAME_BYTES_MAX for batch in batches)


@pytest.mark.parametrize(
    ("changes", "bound"),
    [
        ({"input_cells": 65_536}, CALL_BYTES_MAX // 131_072),
        ({"output_cells": 1 << 20}, CALL_BYTES_MAX // (1 << 21)),
        ({"input_cells": 1 << 24}, 0),
        ({"macs": 1 << 40}, 0),
    ],
)
def test_batches_are_bounded_by_pipes_and_prover(changes: dict[str, int], bound: int) -> None:
    shapes = msgspec.structs.replace(ModelDimensions.of(network().proof_model), **changes)
    model = RunModel(
        name="m", digest="0" * 64, hiding=False, batch_max=512, shapes=shapes, network=network()
    )
    assert batch_max(model) == bound
    assert bound == 0 or shapes.infer_ns(Tier.SUCCINCT, bound) <= CALL_NS_MAX
