"""Publicly verifiable proofs that a model produced a given output from a given input.

    proof = prove("digits_mlp.onnx", images)
    proof.verify(digest)
    print(proof.result.argmax(axis=1))

A model is a float or quantised ONNX file that uses only supported operators. It is converted to
exact integer arithmetic, and the proof covers that integer model. `TransformerModel` does the
same for language models and text encoders. Exports are imported lazily.

Registering a model makes a *commitment*: a Merkle root that binds the prover to the weights. The
public *header* holds it with the architecture, and the first header's hash is the model's *digest*.
A *hiding* model keeps its weights secret, which limits its proofs; see `commitment_refresh`.

An operation computes integer sums (*accumulators*), *requantises* each with a multiplier and a
shift to a value q, and looks q up in a table. A *grid* is a tensor's scale and integer range.

Sponsors audit whole replies rather than sampled layers, because one forged layer is enough to
choose the output.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.util.lazy import lazy_names

if TYPE_CHECKING:
    from maxwell.proofs.freivalds_check import SecretVectors
    from maxwell.proofs.importer import Network, load_onnx
    from maxwell.proofs.input_commitment_secret import InputOpening
    from maxwell.proofs.model import ProofModel
    from maxwell.proofs.model_store import ModelStore
    from maxwell.proofs.proof import Proof
    from maxwell.proofs.prover import Model, prove
    from maxwell.proofs.quantisation_calibration import Options
    from maxwell.proofs.signed_claims import Claim, MeterStatement, Order, Payments, SignedClaim
    from maxwell.proofs.transformers.model import TransformerModel
    from maxwell.proofs.transformers.proof import TransformerProof
    from maxwell.proofs.transformers.text_codec import TextCodec
    from maxwell.proofs.verification_tiers import Tier

_LAZY_EXPORTS: Final = {
    "maxwell.proofs.quantisation_calibration": ("Options",),
    "maxwell.proofs.signed_claims": ("Claim", "MeterStatement", "Order", "Payments", "SignedClaim"),
    "maxwell.proofs.importer": ("Network", "load_onnx"),
    "maxwell.proofs.input_commitment_secret": ("InputOpening",),
    "maxwell.proofs.model": ("ProofModel",),
    "maxwell.proofs.proof": ("Proof",),
    "maxwell.proofs.prover": ("Model", "prove"),
    "maxwell.proofs.freivalds_check": ("SecretVectors",),
    "maxwell.proofs.model_store": ("ModelStore",),
    "maxwell.proofs.verification_tiers": ("Tier",),
    "maxwell.proofs.transformers.model": ("TransformerModel",),
    "maxwell.proofs.transformers.proof": ("TransformerProof",),
    "maxwell.proofs.transformers.text_codec": ("TextCodec",),
}
__getattr__, __dir__ = lazy_names(__name__, _LAZY_EXPORTS)

__all__ = [
    "Claim",
    "InputOpening",
    "MeterStatement",
    "Model",
    "ModelStore",
    "Network",
    "Options",
    "Order",
    "Payments",
    "Proof",
    "ProofModel",
    "SecretVectors",
    "SignedClaim",
    "TextCodec",
    "Tier",
    "TransformerModel",
    "TransformerProof",
    "load_onnx",
    "prove",
]
