"""Assigns paid inference tasks (orders), runs the prover and pays for verified results.

A guest prepays each of three calls, and gets back what the call has not used:

- `order` assigns it an input for which a sponsor pays.
- `infer` runs an ONNX model, in the stages `run` and, if the tier needs a proof, `prove`. It
  returns the output with a *claim*, the node's signed statement of that inference.
- `deliver` submits a result for payment. Its stage is `check` for a claim or a proof, or `audit`
  for sums that the guest has computed itself.

A *tier* is a method of verification. Each stage is one job of the prover, a subprocess.

`on_event` puts a call in `_pending` and submits its first stage. `poll` passes each result to
`_advance`, which submits the next stage, or bills the call and queues its answer in `_responses`.
"""

from __future__ import annotations

import base64
import os
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.engine.core.clock import EPOCH_NS
from maxwell.engine.core.process_state import ProcessEntry
from maxwell.engine.core.subsystem_interface import Subsystem
from maxwell.engine.core.worker_protocol import InferenceRequested
from maxwell.engine.inference.claim_signer import NO_BUYER, ClaimSigner
from maxwell.engine.inference.cpu_estimates import FUEL_PER_MAC
from maxwell.engine.inference.guest_abi import (
    CALL_BYTES_MAX,
    TIER_NUMBERS,
    pack_order,
    pack_paid,
    pack_response,
    parse_delivery,
)
from maxwell.engine.inference.memory_estimates import memory_bytes_max
from maxwell.engine.inference.model_loader import RunModel, load_models
from maxwell.engine.inference.orders import NoOrder, OrderBook, payee_id
from maxwell.engine.inference.prover_client import Prover
from maxwell.engine.inference.prover_protocol import Job, JobResult
from maxwell.engine.inference.transformer_loader import load_transformers
from maxwell.engine.subsystems.inference_bill import InferenceBill, InferenceCall
from maxwell.engine.subsystems.inference_prepayment import CALL_NS_MAX, InferenceTerms, batch_max
from maxwell.engine.subsystems.reply_orders import ReplyOrders
from maxwell.errors import ConfigError, InternalError, ProofError
from maxwell.market.receipts.key import node_key
from maxwell.proofs.signed_claims import SignedClaim
from maxwell.proofs.verification_tiers import Tier

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping
    from pathlib import Path

    from maxwell.config import FleetConfig
    from maxwell.energy import EnergyModel
    from maxwell.engine.core.subsystem_interface import EngineContext
    from maxwell.engine.core.worker_protocol import CellEvent, Message
    from maxwell.engine.inference.prover_client import JobKey
    from maxwell.market.resolver_interface import ResolverState

PENDING_MAX: Final = 64
"""Limit on queued prover jobs. Further calls fail with EAGAIN."""
PENDING_BYTES_MAX: Final = 64 << 20
"""Limit on the total size of queued inputs and proofs."""
ACCOUNT_PENDING_NS_MAX: Final = 10_000_000_000
"""Limit on the estimated CPU time of an account's queued calls. One call is always allowed."""
OUTPUT_EVENT_BYTES_MAX: Final = 16 << 10
"""Larger outputs are logged only as a commitment."""
_TIERS: Final = {number: tier for tier, number in TIER_NUMBERS.items()}

_EAGAIN, _EALREADY, _EBADMSG, _EDQUOT, _EINVAL, _EIO = 6, 7, 9, 19, 28, 29
_ENOENT, _EPERM, _EPIPE, _ETIMEDOUT = 44, 63, 64, 73
_ERRNOS: Final = {
    "MX1705": _EINVAL,
    "MX1706": _EBADMSG,
    "MX1711": _EINVAL,
    "MX1712": _EPERM,
    "MX1713": _ETIMEDOUT,
    "MX1714": _EALREADY,
}
"""Maps error codes to the guest's errno, in WASI's numbering. All other errors become EIO."""
_INVALID_PROOF_CODES: Final = ("MX1706", "MX1712")
"""Errors that forfeit a stake. After a failure of the prover, the command may deliver again."""


class InferenceResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The response to a billed inference call, ready to be sent to the guest."""

    entry: ProcessEntry
    id: int
    fund_credits: int
    """The refund plus any payment, to be added to the process's balance."""
    errno: int = 0
    why: str = ""
    data: bytes = b""


class InferenceSubsystem(Subsystem):
    """Handles guest calls that fetch an inference order, run a model or submit a result.

    Args:
        fleet: the validated configuration, including models.
        model: converts CPU time to energy.
        model_dir: a private directory for model files.
        environ: the prover's environment.
        secret: derives 32 bytes from the seed in deterministic mode; None uses random bytes.
        is_cancelled: returns whether the user has cancelled, to abort waiting for the prover.

    Raises:
        MaxwellError: a model or an order's inputs are invalid.
    """

    event_types = (InferenceRequested,)

    def __init__(
        self,
        engine: EngineContext,
        fleet: FleetConfig,
        model: EnergyModel,
        *,
        model_dir: Path,
        environ: Mapping[str, str],
        secret: Callable[[str], bytes] | None,
        is_cancelled: Callable[[], bool] = bool,
    ) -> None:
        def entropy(purpose: str) -> bytes:
            return os.urandom(32) if secret is None else secret(purpose)

        self._engine = engine
        self._virtual = secret is not None
        self._is_cancelled = is_cancelled
        self._ledger = engine.economy.ledger
        self._bill = InferenceBill(engine, model)
        self._journal = engine.journal
        self._entropy = entropy
        self._infer_count = 0
        memory_bytes = memory_bytes_max()
        self._transformers = load_transformers(
            fleet.models, fleet.base_dir, engine.journal.on_progress
        )
        networks = [config for config in fleet.models if config.name not in self._transformers]
        self._models = load_models(networks, fleet.base_dir, model_dir, bytes_max=memory_bytes)
        all_models = {**self._models, **self._transformers}
        if self._virtual and any(run_model.hiding for run_model in self._models.values()):
            raise ConfigError(
                "a model with hidden weights cannot be used in a deterministic run",
                code="MX1009",
                hint="disable weight hiding or deterministic mode; hiding requires randomness "
                "that does not come from the seed",
            )
        self._by_digest = {run_model.digest: run_model for run_model in self._models.values()}
        self._claim_signer = ClaimSigner(
            node_key(), entropy=entropy, interval_ppm=model.relative_interval_ppm
        )
        for run_model in self._models.values():
            if batch_max(run_model) == 0:
                raise ConfigError(
                    f"model {run_model.name!r}: a single inference exceeds the per-call limits",
                    code="MX1731",
                    hint="use a smaller model; an inference and its proof are limited to "
                    f"{CALL_BYTES_MAX:,} bytes of data, an estimated {CALL_NS_MAX // 10**9} "
                    f"s of CPU time and {run_model.job_bytes_max >> 20:,} MiB of memory",
                )
        self._orders = OrderBook(
            fleet.rewards,
            self._ledger,
            all_models,
            base_dir=fleet.base_dir,
            cluster_id=self._claim_signer.cluster_id,
            node_key=self._claim_signer.node_key,
            entropy=entropy,
        )
        self.warnings = tuple(self._orders.warnings)
        self._pending: dict[JobKey, InferenceCall] = {}
        self._responses: list[InferenceResponse] = []
        self._callbacks: dict[int, Callable[[InferenceResponse], None]] = {}
        """The receivers of the responses to commands' pending calls, by pid."""
        self.terms = InferenceTerms(all_models, self._orders, model)
        for process in fleet.processes:
            self.terms.check_workload(process)
        self.replies = ReplyOrders(engine, self._orders, self._claim_signer, entropy=entropy)
        self.prover = Prover(model_dir, list(self._by_digest), environ, memory_bytes=memory_bytes)

    @property
    def charged_uj(self) -> int:
        return self._bill.charged_uj

    @property
    def poll_fd(self) -> int | None:
        return self.prover.fileno()

    def transformer_directory(self, name: str) -> Path | None:
        """Returns a transformer's directory in the model store; None for any other name."""
        model = self._transformers.get(name)
        return None if model is None else model.stored.files.directory

    def is_reply_order(self, entry: ProcessEntry) -> bool:
        """Returns whether a process holds an order for a language model's reply."""
        issued = self._orders.assigned_order(entry.pid)
        return issued is not None and issued.reply is not None

    def memories(self) -> Iterator[tuple[str, ResolverState]]:
        """Yields the name and payment history of each `proof` reward."""
        return self._orders.memories()

    def close(self) -> None:
        self.prover.close()

    def on_start(self) -> None:
        """Logs a `model` event for each loaded model, and the warnings about prompt files."""
        for text in self.warnings:
            self._engine.warn(text)
        for model in self._models.values():
            self._journal.event(
                "model",
                0,
                model=model.name,
                digest=model.digest,
                macs=model.shapes.macs,
                input_cells=model.shapes.input_cells,
                output_cells=model.shapes.output_cells,
                hiding=model.hiding,
            )
        for name, transformer in self._transformers.items():
            sizes = {"macs": 0, "input_cells": 0, "output_cells": 0}
            digest, hiding = transformer.digest, transformer.hiding
            self._journal.event("model", 0, model=name, digest=digest, **sizes, hiding=hiding)

    def spawn_fields(self, entry: ProcessEntry) -> Message:
        """Returns the allowed models, the call limits and the energy to reserve per call."""
        return {"inference_terms": self.terms.for_process(entry)}

    # Guest calls.

    def on_event(self, entry: ProcessEntry, event: CellEvent) -> None:
        """Reserves a call's prepayment and dispatches the call."""
        if not isinstance(event, InferenceRequested):
            raise InternalError(f"unexpected event for inference: {event!r}")
        slice_id = self._engine.settle(entry).slices
        self._ledger.hold_request(entry.pid, event.credits)
        if event.call == "order":
            self._issue_order(entry, event)
        elif event.call == "infer":
            self._infer(entry, event, slice_id)
        else:
            self._deliver(entry, event, slice_id)

    def submit(
        self,
        entry: ProcessEntry,
        event: InferenceRequested,
        on_response: Callable[[InferenceResponse], None],
    ) -> None:
        """Starts a command's prepaid call. The response goes to `on_response`, not to a worker."""
        self._callbacks[entry.pid] = on_response
        self.on_event(entry, event)
        self._send_responses()

    def _issue_order(self, entry: ProcessEntry, event: InferenceRequested) -> None:
        reward = entry.config.rewards[event.number]
        expires_ns = self._orders.options_of(reward).expires_ns
        epochs = -(-expires_ns // EPOCH_NS)
        try:
            issued = self._orders.issue(
                entry.pid,
                self._claim_signer.process_id(entry.pid),
                reward,
                payee=payee_id(entry.config.account),
                epoch=self._engine.epoch,
                epochs=epochs,
            )
        except NoOrder as unavailable:
            errno = (
                _EDQUOT if unavailable.is_unpaid else _EPIPE if unavailable.is_final else _EAGAIN
            )
            self._respond(entry, event, errno=errno)
            return
        self._journal.event(
            "order",
            self._engine.clock.elapsed_ns,
            process=entry.name,
            reward=reward,
            order=issued.number,
            model=issued.model.name,
            tier=issued.tier.value,
            batch=issued.batch,
            price_credits=issued.price_credits,
            expires_ns=self._engine.clock.elapsed_ns + epochs * EPOCH_NS,
        )
        data = pack_order(issued, left_ns=epochs * EPOCH_NS)
        self._respond(entry, event, data=data)

    def _infer(self, entry: ProcessEntry, event: InferenceRequested, slice_id: int) -> None:
        issued = self._orders.assigned_order(entry.pid)
        if event.number >= 0 and (issued is None or issued.number != event.number):
            self._respond(entry, event, errno=_ENOENT)
            return
        if event.number < 0:  # The inference is for the guest itself, and not for an order.
            issued = None
        model = self._by_digest[event.model]
        self._infer_count += 1
        self._submit_job(
            InferenceCall(
                entry=entry,
                event=event,
                slice_id=slice_id,
                # The nonce must predate the inference: use the order's, or generate one.
                nonce=issued.order.nonce if issued else self._entropy(f"run {self._infer_count}"),
                model=model,
                tier=_TIERS[event.tier],
                batch=len(event.data) // (2 * model.shapes.input_cells),
                issued=issued,
            ),
            Job(
                kind="run",
                digest=model.digest,
                input=event.data,
                batch=len(event.data) // (2 * model.shapes.input_cells),
                buyer_nonce=issued.order.buyer_nonce if issued else NO_BUYER,
            ),
        )

    def _deliver(self, entry: ProcessEntry, event: InferenceRequested, slice_id: int) -> None:
        issued = self._orders.assigned_order(entry.pid)
        if issued is None or issued.number != event.number:
            fee = self._bill.reject_unknown_order(entry, event)
            self._respond(entry, event, errno=_ENOENT, fee=fee)
            return
        call = InferenceCall(
            entry=entry,
            event=event,
            slice_id=slice_id,
            nonce=issued.order.nonce,
            model=issued.model,
            tier=issued.tier,
            batch=issued.batch,
            issued=issued,
            stage="check",
        )
        if not isinstance(issued.model, RunModel):  # The order is for a transformer's reply.
            try:
                job = self.replies.verification_job(entry, issued, event.data)
            except ProofError as error:
                self._reject_malformed(call, error.code, error.message)
            else:
                self._submit_job(call, job)
            return
        job = Job(
            kind="check",
            digest=issued.model.digest,
            input=issued.input,
            batch=issued.batch,
            buyer_nonce=issued.order.buyer_nonce,
            order=issued.order,
        )
        if issued.tier is Tier.SECRET_VECTOR:
            call.stage = "audit"
            if len(event.data) != 8 * issued.model.shapes.sums * issued.batch:
                reason = f"{len(event.data)} bytes of sums for a batch of {issued.batch}"
                self._reject_malformed(call, "MX1706", reason)
                return
            self._submit_job(call, msgspec.structs.replace(job, kind="audit", sums=event.data))
            return
        delivery = parse_delivery(event.data)
        try:
            if delivery is None:
                raise ProofError("not an answer of `infer`", code="MX1711")
            call.signed = SignedClaim.decode(delivery.claim)
        except ProofError as error:
            self._reject_malformed(call, error.code, error.message)
            return
        call.output = delivery.output
        self._submit_job(
            call,
            msgspec.structs.replace(
                job, output=delivery.output, claim=delivery.claim, proof=delivery.proof
            ),
        )

    def _submit_job(self, call: InferenceCall, job: Job) -> None:
        account = call.entry.config.account
        queued_bytes = sum(len(other.event.data) for other in self._pending.values())
        account_calls = [o for o in self._pending.values() if o.entry.config.account == account]
        busy_ns = sum(other.estimated_ns for other in account_calls)
        full = len(self._pending) >= PENDING_MAX or (
            len(account_calls) > 0 and busy_ns + call.estimated_ns > ACCOUNT_PENDING_NS_MAX
        )
        if full or queued_bytes + len(call.event.data) > PENDING_BYTES_MAX:
            self._respond(call.entry, call.event, errno=_EAGAIN)
            return
        key = (call.entry.pid, call.event.id)
        self._pending[key] = call
        call.epoch = self._engine.epoch
        if call.event.call == "deliver" and call.issued is not None:
            # Delivered on time, so the order must not expire during verification.
            call.issued.is_checked = True
        self.prover.submit(key, job, lane=account)

    # Prover results.

    def poll(self) -> None:
        if self._virtual:
            self._drain()
        for key, result in self.prover.take_results():
            call = self._pending.get(key)
            if call is not None:
                self._advance(key, call, result)
        self._send_responses()

    def _send_responses(self) -> None:
        ready, self._responses = self._responses, []
        for response in ready:
            entry = response.entry
            if entry.is_alive:
                # Fund first, since the guest may spend the credits as soon as it resumes.
                self._engine.fund(entry, response.fund_credits)
                if on_response := self._callbacks.pop(entry.pid, None):
                    on_response(response)
                    continue
                fields = {"id": response.id, "errno": response.errno, "data": response.data}
                self._engine.send(entry, {"op": "answer", "pid": entry.pid, **fields})

    def _drain(self) -> None:
        """Waits for all pending calls and settles them in request order.

        This makes deterministic runs independent of prover speed. After an interrupt, the remaining
        calls are billed at their estimated cost when their process exits.
        """
        for key in list(self._pending):
            while (call := self._pending.get(key)) is not None:
                result = self.prover.wait(key, is_cancelled=self._is_cancelled)
                if result is None:
                    return
                self._advance(key, call, result)

    def _advance(self, key: JobKey, call: InferenceCall, result: JobResult) -> None:
        energy_uj = self._bill.meter(call, result)
        if result.code:
            del self._pending[key]
            self._fail(call, result.code, result.why)
            if call.event.call == "deliver" and result.code in _INVALID_PROOF_CODES:
                self.replies.reject_proof(call.entry)
        elif call.stage == "run":
            self._on_run_complete(key, call, result)
        elif call.stage == "prove":
            del self._pending[key]
            self._complete_inference(call, result.proof)
        elif not isinstance(call.model, RunModel):  # The proof of a transformer's reply is valid.
            del self._pending[key]
            paid, stake = self.replies.pay(call.entry, epoch=call.epoch, is_proved=True)
            self._settle_call(call, data=pack_paid(paid, b""), paid=paid + stake)
        else:
            del self._pending[key]
            if call.stage == "audit":
                self._make_claim(call, result, energy_uj)
            self._pay(call)

    def _on_run_complete(self, key: JobKey, call: InferenceCall, result: JobResult) -> None:
        self._make_claim(call, result, call.run_uj)
        if not call.tier.has_proof:
            del self._pending[key]
            self._complete_inference(call, b"")
            return
        assert call.claim is not None
        call.stage = "prove"
        self.prover.submit(
            key,
            Job(
                kind="prove",
                digest=call.model.digest,
                input=call.event.data,
                batch=call.batch,
                buyer_nonce=call.claim.buyer_nonce,
                context=call.claim.digest(),
            ),
            lane=call.entry.config.account,
            first=True,
        )

    def _make_claim(self, call: InferenceCall, result: JobResult, energy_uj: int) -> None:
        issued = call.issued
        call.output = result.output
        call.claim, call.signed = self._claim_signer.claim(
            call.entry.pid,
            tier=call.tier,
            nonce=call.nonce,
            buyer_nonce=issued.order.buyer_nonce if issued else NO_BUYER,
            model_digest=bytes.fromhex(call.model.digest),
            batch=call.batch,
            commitments=(result.input_commitment, result.output_commitment),
            slice_id=call.slice_id,
            epoch=self._engine.epoch,
            expires_epoch=issued.order.expires_epoch if issued else self._engine.epoch,
            fuel=FUEL_PER_MAC * call.macs,
            energy_uj=energy_uj,
            price_ppm=issued.order.price_ppm if issued else 0,
            payee=payee_id(call.entry.config.account),
        )

    def _complete_inference(self, call: InferenceCall, proof: bytes) -> None:
        assert call.signed is not None
        entry = call.entry
        entry.inference.count += call.batch
        entry.inference.macs += call.macs
        data = pack_response(output=call.output, claim=call.signed.encode(), proof=proof)
        self._settle_call(call, data=data)

    def _pay(self, call: InferenceCall) -> None:
        entry, issued, signed = call.entry, call.issued, call.signed
        assert issued is not None
        assert signed is not None
        # An order cannot expire or be reassigned during verification.
        assert self._orders.assigned_order(entry.pid) is issued
        try:
            verified = signed.check().digest()
            payment = self._orders.pay(entry.pid, signed, verified=verified, epoch=call.epoch)
        except ProofError as error:
            self._fail(call, error.code, error.message)
            return
        claim = payment.claim
        entry.earnings.results += 1
        entry.inference.claims_paid += 1
        entry.earnings.credits += payment.credits
        small = len(call.output) <= OUTPUT_EVENT_BYTES_MAX
        self._journal.event(
            "inference_paid",
            self._engine.clock.elapsed_ns,
            process=entry.name,
            reward=issued.reward,
            order=issued.number,
            model=issued.model.name,
            tier=issued.tier.value,
            batch=issued.batch,
            macs=call.macs,
            paid_credits=payment.credits,
            claim=claim.digest().hex(),
            nullifier=claim.nullifier.hex(),
            output_commitment=claim.output_commitment.hex(),
            output=base64.b64encode(call.output).decode() if small else "",
        )
        output = call.output if issued.tier is Tier.SECRET_VECTOR else b""
        self._settle_call(call, data=pack_paid(payment.credits, output), paid=payment.credits)

    # Responses and billing.

    def _reject_malformed(self, call: InferenceCall, code: str, reason: str) -> None:
        """Rejects a malformed inference result before verification, and charges a fee."""
        call.fee_credits = self._bill.fee(call.event)
        self._fail(call, code, reason)

    def _fail(self, call: InferenceCall, code: str, reason: str) -> None:
        entry, issued = call.entry, call.issued
        if call.event.call == "deliver":
            entry.inference.claims_refused += 1
            if issued is not None:
                issued.is_checked = False
            reward = issued.reward if issued else ""
            self._bill.log_rejected_claim(entry, reward, call.event.number, code, reason)
        self._settle_call(call, errno=_ERRNOS.get(code, _EIO), why=reason)

    def _settle_call(
        self,
        call: InferenceCall,
        *,
        errno: int = 0,
        why: str = "",
        data: bytes = b"",
        paid: int = 0,
    ) -> None:
        refund = call.event.credits - self._bill.charge(call, errno, why)
        self._responses.append(
            InferenceResponse(
                entry=call.entry,
                id=call.event.id,
                fund_credits=refund + paid,
                errno=errno,
                why=why,
                data=data,
            )
        )

    def _respond(
        self,
        entry: ProcessEntry,
        event: InferenceRequested,
        *,
        errno: int = 0,
        data: bytes = b"",
        fee: int = 0,
    ) -> None:
        """Answers a call that the prover has not worked on. It costs only `fee`."""
        self._ledger.settle_inference(entry.pid, event.credits, burned=0, premium=fee)
        refund = event.credits - fee
        self._responses.append(
            InferenceResponse(entry=entry, id=event.id, fund_credits=refund, errno=errno, data=data)
        )

    # Expiry and process exit.

    def on_epoch(self) -> None:
        """Expires the inference orders whose results were not submitted in time."""
        self._orders.expire(self._engine.epoch)

    def before_exit(self, entry: ProcessEntry) -> None:
        """Bills an exiting process's pending inference calls before its balance is refunded.

        Completed jobs are billed as metered and running jobs at their estimated cost. Queued jobs
        are free, except in deterministic mode.
        """
        self._orders.release(entry.pid)
        self._callbacks.pop(entry.pid, None)
        self._bill.flush_rejections(entry)
        for key in [key for key in self._pending if key[0] == entry.pid]:
            call = self._pending.pop(key)
            # Bill an estimate instead of blocking. Deterministic mode always does so, because
            # whether a job has started depends on timing.
            result, is_running = self.prover.cancel(key)
            if is_running or self._virtual:
                result = JobResult(cpu_ns=self._bill.estimate_cpu_ns(call))
            if result is not None:
                self._bill.meter(call, result)
            self._bill.charge(call, _EIO, "its process ended")

    def forget(self, entry: ProcessEntry) -> None:
        """Discards an exited process's signing key and its history of inference orders."""
        self._claim_signer.discard_key(entry.pid)
        self._orders.forget(entry.pid)
