"""Prover subprocess: `python -m maxwell.engine.inference.prover_main FD BYTES DIRECTORY DIGEST...`.

Each node has one prover, which runs models and creates and verifies proofs outside the workloads'
time slices. Because the prover is a separate process, its CPU time measures the cost directly, and
a crash does not affect the node. A memory limit protects the host. The process exits when its
socket closes.

`Worker._execute` branches on a job's kind. It runs a model on the input `x` to get the output `y`,
proves such a run (`prove`), checks a guest's own matrix products (`audit`), or verifies a claim
(`check`) or a language model's reply (`verify_reply`). A *header* is a commitment to the weights.
"""

from __future__ import annotations

import os
import resource
import signal
import socket
import sys
import time
from math import prod
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec
import numpy as np
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from maxwell.engine.inference.claim_signer import ClaimSigner
from maxwell.engine.inference.prover_protocol import Job, JobResult, receive, send
from maxwell.engine.inference.reply_requests import pack_tokens
from maxwell.errors import MaxwellError, ProofError
from maxwell.proofs import native_backend, semantics
from maxwell.proofs.freivalds_check import SecretVectors, sums_of
from maxwell.proofs.model_store import ModelStore
from maxwell.proofs.prover import Model
from maxwell.proofs.signed_claims import SignedClaim, check_order, commit_tensor
from maxwell.proofs.transformers.proof import TransformerProof
from maxwell.proofs.verification_tiers import Tier

if TYPE_CHECKING:
    from collections.abc import Sequence

    from numpy.typing import NDArray

    from maxwell.proofs.importer import Network
    from maxwell.proofs.proof import Proof
    from maxwell.proofs.signed_claims import Claim

RECENT_HEADERS_MAX: Final = 4
"""Number of recent weight commitments that a proof may use. Inference requests expire sooner."""


class _LoadedModel:
    """A loaded model and the secret vectors used to audit it."""

    def __init__(self, store: ModelStore, digest: str) -> None:
        self._store = store
        self.model = Model.stored(digest, store)
        self.network: Network = self.model.network
        self._secret = SecretVectors(self.network.proof_model)

    def tensor(self, data: bytes, batch: int) -> NDArray[np.int16]:
        """Decodes an input tensor; raises MX1705 for a wrong size or out-of-range values."""
        shape = self.network.proof_model.input_shape
        if len(data) != 2 * batch * prod(shape):
            raise ProofError(f"{len(data)} bytes of input for a batch of {batch}", code="MX1705")
        x = np.frombuffer(data, "<i2").reshape(batch, *shape).astype(np.int16)
        return semantics.check_input(self.network.proof_model, x)

    def sums(self, data: bytes, batch: int) -> list[NDArray[np.int64]]:
        """Splits a guest's sums (accumulators) into one tensor for each layer that has weights."""
        model = self.network.proof_model
        weighted = zip(model.shapes()[1:], model.weights, strict=True)
        shapes = [(batch, *shape) for shape, weights in weighted if weights is not None]
        if len(data) != 8 * sum(prod(shape) for shape in shapes):
            raise ProofError(f"{len(data)} bytes of sums for a batch of {batch}", code="MX1706")
        flat = np.frombuffer(data, "<i8").astype(np.int64)
        ends = np.cumsum([prod(shape) for shape in shapes])
        parts = np.split(flat, ends[:-1])
        return [part.reshape(shape) for part, shape in zip(parts, shapes, strict=True)]

    def prove(self, x: NDArray[np.int16], context: bytes) -> Proof:
        """Proves an inference, first replacing the weight commitment if it has no proofs left."""
        try:
            return self._refresh_and_prove(x, context)
        except ProofError as error:
            if error.code not in {"MX1715", "MX1716"}:
                raise
            # A concurrent `maxwell model refresh` may have created a newer commitment.
            newest = Model.stored(self.model.digest, self._store)
            if newest.header == self.model.header:
                raise
            self.model = newest
        return self._refresh_and_prove(x, context)

    def _refresh_and_prove(self, x: NDArray[np.int16], context: bytes) -> Proof:
        if self.model.proofs_left == 0:
            self.model.refresh(keep_last=True)
        return self.model.prove_ints(x, context=context)

    def verify(self, *, x: bytes, y: bytes, batch: int, context: bytes, proof: bytes) -> None:
        """Verifies a proof against the current or a recent commitment; raises MX1706 if invalid."""
        headers = self.model.headers[:RECENT_HEADERS_MAX]
        for header in headers:
            try:
                native_backend.verify(header, x=x, y=y, batch=batch, context=context, proof=proof)
            except ProofError:
                if header == headers[-1]:
                    raise
            else:
                return

    def audit(self, x: NDArray[np.int16], sums: Sequence[NDArray[np.int64]]) -> NDArray[np.int16]:
        """Checks submitted matrix products against secret vectors and returns the model output.

        A failed check leaks information about the vectors, so they are regenerated at this job's
        expense.
        """
        try:
            return self._secret.audit(x, sums)
        except ProofError:
            self._secret = SecretVectors(self.network.proof_model)
            raise


class Worker:
    """Executes prover jobs on the given models from a model store."""

    def __init__(self, store: ModelStore, digests: Sequence[str]) -> None:
        self._models = {digest: _LoadedModel(store, digest) for digest in digests}

    def warm_up(self) -> None:
        """Exercises each code path once so that no guest is billed for first-use overhead."""
        for loaded in self._models.values():
            model = loaded.network.proof_model
            x = np.zeros((1, *model.input_shape), np.int16)
            loaded.model.run_ints(x)
            loaded.audit(x, sums_of(model, x))
            # Use a throwaway commitment to save the real model's openings for paid jobs.
            warmup_model = loaded.model
            if warmup_model.hiding:
                warmup_model = Model(loaded.network, hiding=True, security=warmup_model.security)
            warmup_model.prove_ints(x).verify(warmup_model)
            created = _dummy_claim(bytes.fromhex(loaded.model.digest))
            SignedClaim.decode(created.encode()).check()

    def execute(self, job: Job) -> JobResult:
        """Executes a job, returning any error in the result instead of raising it."""
        begin_ns = time.process_time_ns()
        try:
            result = self._execute(job)
        except MaxwellError as error:
            result = JobResult(cpu_ns=0, code=error.code, why=error.message[:300])
        except MemoryError as error:
            result = JobResult(cpu_ns=0, code="MX1732", why=f"no memory for it: {error}"[:300])
        except Exception as error:
            # A bug in one job must not terminate the worker.
            result = JobResult(
                cpu_ns=0, code="MX1900", why=f"{type(error).__name__}: {error}"[:300]
            )
        return msgspec.structs.replace(result, cpu_ns=time.process_time_ns() - begin_ns)

    def _execute(self, job: Job) -> JobResult:
        if job.kind == "verify_reply":
            verify_reply(job)
            return JobResult(cpu_ns=0)
        loaded = self._models[job.digest]
        x = loaded.tensor(job.input, job.batch)
        if job.kind == "check":
            _check(job, loaded)
            return JobResult(cpu_ns=0)
        if job.kind == "prove":
            created = loaded.prove(x, job.context)
            return JobResult(cpu_ns=0, output=created.output, proof=created.proof)
        if job.kind == "audit":
            y = loaded.audit(x, loaded.sums(job.sums, job.batch))
        else:
            y = loaded.model.run_ints(x).reshape(job.batch, -1)
        return JobResult(
            cpu_ns=0,
            output=native_backend.to_bytes(y),
            input_commitment=commit_tensor(b"in", x, job.buyer_nonce),
            output_commitment=commit_tensor(b"out", y, job.buyer_nonce),
        )


def _dummy_claim(model_digest: bytes) -> SignedClaim:
    """Creates a dummy claim signed with throwaway keys."""
    signer = ClaimSigner(
        Ed25519PrivateKey.generate(), entropy=lambda _: os.urandom(32), interval_ppm=0
    )
    _, signed = signer.claim(
        0,
        tier=Tier.HOST,
        nonce=bytes(32),
        buyer_nonce=bytes(32),
        model_digest=model_digest,
        batch=1,
        commitments=(bytes(32), bytes(32)),
        slice_id=0,
        epoch=0,
        expires_epoch=0,
        fuel=0,
        energy_uj=0,
        price_ppm=0,
        payee=bytes(32),
    )
    return signed


def _check(job: Job, loaded: _LoadedModel) -> None:
    """Verifies a claim's encoding, signatures, order, output commitment and proof."""
    claim: Claim = SignedClaim.decode(job.claim).check()
    assert job.order is not None
    check_order(claim, job.order)
    elements = prod(loaded.network.proof_model.output_shape)
    if len(job.output) != 2 * job.batch * elements:
        raise ProofError("an output of another size than the model's", code="MX1712")
    y = np.frombuffer(job.output, "<i2").reshape(job.batch, -1)
    if commit_tensor(b"out", y, claim.buyer_nonce) != claim.output_commitment:
        raise ProofError("another output than the claim's", code="MX1712")
    if Tier(claim.tier).has_proof:
        loaded.verify(
            x=job.input,
            y=job.output,
            batch=job.batch,
            context=claim.digest(),
            proof=job.proof,
        )


def main(arguments: list[str]) -> int:
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    descriptor, memory_bytes, store_dir, *digests = arguments
    # Limit writable memory, not address space: numpy and the prover map more than they use.
    resource.setrlimit(resource.RLIMIT_DATA, (int(memory_bytes), int(memory_bytes)))
    decoder = msgspec.msgpack.Decoder(Job)
    with socket.socket(fileno=int(descriptor)) as pipe:
        worker = Worker(ModelStore(Path(store_dir)), digests)
        worker.warm_up()
        while True:
            try:
                job = receive(pipe, decoder)
            except OSError, ValueError:
                return 0
            send(pipe, worker.execute(job))


def verify_reply(job: Job) -> None:
    """Verifies a proof file against the order's model and prompt, and the committed reply.

    Raises:
        ProofError: MX1712 if the proof states another prompt, token limit or reply; MX1706 if it is
            invalid, or is for another model or claim.
    """
    try:
        proof = TransformerProof.from_bytes(job.proof)
        # Compare the statement first, which costs far less than verification.
        if pack_tokens((proof.max_tokens, *proof.prompt_tokens)) != job.input:
            raise ProofError("the proof is for another prompt or token limit", code="MX1712")
        if pack_tokens(proof.reply_tokens) != job.output:
            raise ProofError("the proof is for another reply than the committed one", code="MX1712")
        proof.verify(job.digest, context=job.context)
    except ProofError as error:
        if error.code == "MX1712":
            raise
        raise ProofError(error.message, code="MX1706") from error


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
