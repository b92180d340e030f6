"""Verifies, saves and loads inference proofs.

A proof file is self-contained and includes the model header, so verification does not need the
model. The header must hash to the digest that the verifier expects. That digest must come from a
trusted source, never from the proof file itself.

A proof that hides its input has `input_commitment` in place of `input`. Here, an *opening* is the
secret with which an input is checked against that commitment, not a use of the weights' commitment.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

import numpy as np

from maxwell.errors import ProofError
from maxwell.proofs import native_backend, proof_file
from maxwell.proofs.html_table import html_table
from maxwell.proofs.model import VALUE_MAX, VALUE_MIN
from maxwell.proofs.model_store import ModelStore
from maxwell.proofs.profiles import hides, profile_of
from maxwell.proofs.signed_claims import commit_tensor
from maxwell.proofs.verification_tiers import Tier
from maxwell.proofs.weight_commitment_state import check_identity, decode_lineage, first_header

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from maxwell.proofs.importer import Network
    from maxwell.proofs.input_commitment_secret import InputOpening
    from maxwell.proofs.prover import Model
    from maxwell.proofs.signed_claims import Claim


@dataclass(frozen=True, eq=False, kw_only=True)
class Proof:
    """An inference and its proof.

    Attributes:
        header: Model header; see `Model.header`.
        input: Quantised input as little-endian int16, batch axis first.
        output: Quantised output, in the same encoding.
        batch: Number of inferences proved.
        context: Bytes that the proof is bound to.
        proof: Encoded proof.
        lineage: Earlier headers of a refreshed model, with proofs that its weights are unchanged
            (`maxwell.proofs.weight_commitment_state`).
        input_commitment: 32-byte commitment to a hidden input; empty if the input is public.
        opening: Secret for `input_commitment`, known only to the prover. Not saved in the file.
        network: The model's scales and names, if available. Not saved in the file.
    """

    header: bytes
    input: bytes
    output: bytes
    batch: int
    context: bytes
    proof: bytes
    lineage: bytes = b""
    input_commitment: bytes = b""
    opening: InputOpening | None = field(default=None, repr=False)
    network: Network | None = field(default=None, repr=False)

    def __getstate__(self) -> dict[str, object]:
        """Returns the state to pickle or copy, without secrets if the proof is zero-knowledge.

        The omitted fields are `network` (the weights) and `opening` (the input commitment's
        secret).
        """
        state: dict[str, object] = dict(self.__dict__)
        if self.hiding:
            state["network"] = state["opening"] = None
        return state

    @cached_property
    def digest(self) -> str:
        """The model digest: the hash of the model's first header, kept when commitments change.

        Only `verify` establishes that the current header commits to the same weights.
        """
        return native_backend.digest(first_header(decode_lineage(self.lineage), self.header)).hex()

    @property
    def hiding(self) -> bool:
        """Whether the proof hides the weights. Read from the header, which the digest covers."""
        return hides(self.header)

    @property
    def security(self) -> int:
        """The header's security level in bits. The soundness error is at most 2^-security."""
        return profile_of(self.header).security

    @property
    def hides_input(self) -> bool:
        """Whether the proof contains a commitment instead of the input."""
        return bool(self.input_commitment)

    @property
    def input_ints(self) -> NDArray[np.int16]:
        """The quantised input, of shape `(batch, elements)`.

        Raises:
            ProofError: MX1717 if the input is hidden.
        """
        if self.hides_input:
            raise ProofError(
                "the proof's input is hidden",
                code="MX1717",
                hint="call `check_input` with the input and its opening to compare them with the "
                "proof",
            )
        return np.frombuffer(self.input, "<i2").reshape(self.batch, -1)

    @property
    def output_ints(self) -> NDArray[np.int16]:
        """The quantised output, of shape `(batch, elements)`."""
        return np.frombuffer(self.output, "<i2").reshape(self.batch, -1)

    @property
    def result(self) -> NDArray[np.float32]:
        """The dequantised output, in the ONNX model's shape. Requires `network`.

        Raises:
            ProofError: MX1707 if the model's scales are unavailable.
        """
        if self.network is None:
            raise ProofError(
                "cannot dequantise the output: the proof's model is not in the local store",
                code="MX1707",
                hint="register the model, or use `output_ints`",
            )
        return self.network.to_real(self.output_ints)

    def verify(self, model: str | Model, *, context: bytes = b"") -> None:
        """Verifies the proof, raising an exception if it is invalid.

        Args:
            model: The expected model or its hexadecimal digest.
            context: Bytes that the proof must be bound to.

        Raises:
            ProofError: MX1706 if the proof is invalid or is for a different model or context.
        """
        check_identity(
            decode_lineage(self.lineage),
            self.header,
            expected=model.lower() if isinstance(model, str) else model.digest,
            context=self.context,
            expected_context=context,
        )
        if self.hides_input:
            native_backend.verify_hidden_input(
                self.header,
                commitment=self.input_commitment,
                y=self.output,
                batch=self.batch,
                context=context,
                proof=self.proof,
            )
            return
        native_backend.verify(
            self.header,
            x=self.input,
            y=self.output,
            batch=self.batch,
            context=context,
            proof=self.proof,
        )

    def check_input(self, x: NDArray[np.generic], opening: InputOpening | None = None) -> None:
        """Checks that `x` is the proof's input. Does not verify the proof itself.

        Args:
            x: The input, as floats if `network` is available and otherwise as quantised integers.
            opening: The commitment's secret. Required if the input is hidden.

        Raises:
            ProofError: MX1706 if the input or opening does not match, MX1717 if a required opening
                is missing, or MX1705 if `x` is invalid.
        """
        self._check_ints(self._to_ints(x), opening)

    def _to_ints(self, x: NDArray[np.generic]) -> NDArray[np.int16]:
        if self.network is not None:
            return self.network.to_ints(x)
        fits = x.dtype.kind in "iu" and x.size > 0 and x.size % self.batch == 0
        ints = cast("NDArray[np.integer]", x)
        if not fits or int(ints.min()) < VALUE_MIN or int(ints.max()) > VALUE_MAX:
            raise ProofError(
                f"invalid input of type {x.dtype} and shape {x.shape}: expected quantised "
                "integers, because the proof's model is not in the local store",
                code="MX1705",
                hint="register the model, or pass the quantised input",
            )
        return x.reshape(self.batch, -1).astype(np.int16)

    def _check_ints(self, ints: NDArray[np.int16], opening: InputOpening | None) -> None:
        input_bytes = native_backend.to_bytes(ints)
        if not self.hides_input:
            if input_bytes != self.input:
                raise ProofError("the proof is for a different input", code="MX1706")
            return
        if opening is None:
            raise ProofError(
                "checking a hidden input requires its opening",
                code="MX1717",
                hint="ask the prover for the opening file that `maxwell prove --hide-input` wrote "
                "next to the proof",
            )
        if (opening.commitment, opening.batch) != (self.input_commitment, self.batch):
            raise ProofError("the opening belongs to a different proof", code="MX1706")
        found = native_backend.commit_input(
            self.header, input_bytes, batch=self.batch, seed=opening.seed
        )
        if found != self.input_commitment:
            raise ProofError("the proof is for a different input", code="MX1706")

    def verify_claim(
        self,
        claim: Claim,
        *,
        x: NDArray[np.generic] | None = None,
        opening: InputOpening | None = None,
    ) -> None:
        """Verifies this proof against a claim. Use it as the `Payments.accept` callback.

        Binding a proof to the claim's digest does not show that the proof and the claim have the
        same input and output, so this also compares the commitments. A claim salts its input with
        the buyer nonce, whereas a hidden-input proof uses the prover's seed. Comparing those two
        commitments requires the input and `opening`.

        Args:
            claim: Claim to verify.
            x: The input. Required if the proof hides it.
            opening: The input commitment's secret. Required if the proof hides its input.

        Raises:
            ProofError: MX1712 if the model, input, output, batch or tier differs; MX1706 if the
                proof is invalid or bound to another claim; MX1717 if a required input or opening is
                missing.
        """
        tier = Tier.ZERO_KNOWLEDGE if self.hiding else Tier.SUCCINCT
        nonce = claim.buyer_nonce
        if self.hides_input:
            if x is None or opening is None:
                raise ProofError(
                    "cannot compare the proof's hidden input with the claim's input",
                    code="MX1717",
                    hint="pass the input and its opening, or request a proof with a public input",
                )
            ints = self._to_ints(x)
            self._check_ints(ints, opening)
        else:
            ints = self.input_ints
        comparisons = {
            "model": (bytes.fromhex(self.digest), claim.model_digest),
            "batch": (self.batch, claim.batch),
            "input": (commit_tensor(b"in", ints, nonce), claim.input_commitment),
            "output": (commit_tensor(b"out", self.output_ints, nonce), claim.output_commitment),
            "tier": (tier.value, claim.tier),
        }
        for what, (have, want) in comparisons.items():
            if have != want:
                raise ProofError(f"the proof's {what} does not match the claim", code="MX1712")
        self.verify(self.digest, context=claim.digest())

    def save(self, path: str | Path) -> None:
        """Writes the proof to a file, in canonical CBOR."""
        proof_file.write(Path(path), proof_file.encode(self.__dict__))

    @classmethod
    def load(cls, path: str | Path, store: ModelStore | None = None) -> Proof:
        """Reads a proof from an untrusted file.

        Args:
            path: Path of the proof file.
            store: Store in which to look up scales and names. Defaults to the local store.

        Raises:
            ProofError: MX1706 if the file is malformed.
        """
        return cls.from_fields(proof_file.read(Path(path)), Path(path), store)

    @classmethod
    def from_fields(
        cls, values: dict[str, object], path: Path, store: ModelStore | None = None
    ) -> Proof:
        """Builds a proof from the fields that `proof_file` parsed from `path`."""
        proof = cls(**(cast("dict[str, Any]", {"input": b""} | values)))
        if proof.hides_input and not proof.hiding:
            why = "a hidden input requires a model with hidden weights"
            raise proof_file.malformed(path, why)
        model_store = ModelStore() if store is None else store
        if proof.digest in model_store.digests():
            return replace(proof, network=model_store.load(proof.digest))
        return proof

    def _repr_html_(self) -> str:
        """Shows the proof in a notebook."""
        rows = [
            ("model", self.network.name if self.network else "not in the local store"),
            ("digest", self.digest),
            ("inferences", f"{self.batch:,}"),
            ("proof", f"{len(self.proof):,} bytes"),
            ("weights hidden", "yes" if self.hiding else "no"),
            ("security", f"{self.security} bits"),
            ("input", f"hidden: {self.input_commitment.hex()}" if self.hides_input else "public"),
            ("output", np.array2string(self.output_ints, threshold=20)),
        ]
        return html_table(rows)
