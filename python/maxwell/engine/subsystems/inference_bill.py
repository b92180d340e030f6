"""Bills the prover's CPU time against what a call has prepaid; `inference_jobs` has the calls."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from maxwell.engine.core.process_state import ProcessEntry
from maxwell.engine.core.worker_protocol import InferenceRequested
from maxwell.engine.inference.cpu_estimates import REJECTION_NS, verify_reply_ns
from maxwell.engine.inference.model_loader import RunModel
from maxwell.engine.inference.orders import IssuedOrder
from maxwell.engine.inference.transformer_loader import RunTransformer
from maxwell.proofs.signed_claims import Claim, SignedClaim
from maxwell.proofs.verification_tiers import Tier

if TYPE_CHECKING:
    from maxwell.energy import EnergyModel
    from maxwell.engine.core.subsystem_interface import EngineContext
    from maxwell.engine.inference.prover_protocol import JobResult


class InferenceCall(msgspec.Struct, kw_only=True):
    """The state of a pending inference call."""

    entry: ProcessEntry
    event: InferenceRequested
    slice_id: int
    nonce: bytes
    model: RunModel | RunTransformer
    tier: Tier
    batch: int
    issued: IssuedOrder | None = None  # The sponsor's order that the call serves, if any.
    stage: str = "run"  # `run` and then `prove` for an inference; `check` or `audit` for a result.
    epoch: int = 0
    """The epoch in which the call was made."""
    cpu_ns: int = 0
    run_uj: int = 0
    proof_uj: int = 0
    fee_credits: int = 0
    """Fee for a result rejected before verification, paid to the node's shared pool."""
    output: bytes = b""
    signed: SignedClaim | None = None
    claim: Claim | None = None

    @property
    def macs(self) -> int:
        """The call's multiplications; 0 for a transformer, which the node does not run."""
        return self.model.shapes.macs * self.batch if isinstance(self.model, RunModel) else 0

    @property
    def estimated_ns(self) -> int:
        """The estimated CPU time of all the call's stages."""
        if isinstance(self.model, RunTransformer):
            return verify_reply_ns(len(self.event.data))
        if self.event.call == "infer":
            return self.model.shapes.infer_ns(self.tier, self.batch)
        return self.model.shapes.check_ns(self.tier, self.batch)


class _UnknownDeliveries(msgspec.Struct, kw_only=True):
    """Counts the results that a process submitted for inference orders it was not assigned."""

    count: int = 0
    unlogged: int = 0
    """Deliveries not yet logged. An event is written when the count reaches a power of two."""
    unlogged_credits: int = 0


class InferenceBill:
    """Meters, charges and logs inference calls. `charged_uj` is the energy billed for all."""

    def __init__(self, engine: EngineContext, energy: EnergyModel) -> None:
        self._engine = engine
        self._energy = energy
        self._unknown_deliveries: dict[int, _UnknownDeliveries] = {}
        self.charged_uj = 0

    def meter(self, call: InferenceCall, done: JobResult) -> int:
        """Adds a prover job's CPU time and energy to its call; returns the energy in µJ."""
        cpu_ns = (
            self.estimate_cpu_ns(call, done.code) if self._engine.clock.is_virtual else done.cpu_ns
        )
        energy_uj = self._energy.cpu_energy_uj(cpu_ns)
        call.cpu_ns += cpu_ns
        if call.stage == "run":
            call.run_uj += energy_uj
        else:
            call.proof_uj += energy_uj
        return energy_uj

    def estimate_cpu_ns(self, call: InferenceCall, code: str = "") -> int:
        """Estimates the CPU time of a call's current stage from the model's tensor shapes.

        `code` is the rejection's error code, if any. A failed audit costs more, because the
        verifier must replace its secret vector.
        """
        if isinstance(call.model, RunTransformer):
            return call.estimated_ns
        shapes, batch = call.model.shapes, call.batch
        is_refused = code == "MX1706"
        return {
            "run": shapes.run_ns(batch),
            "prove": shapes.prove_ns(batch),
            "check": shapes.check_ns(call.tier, batch),
            "audit": shapes.check_ns(call.tier, batch, is_refused=is_refused),
        }[call.stage]

    def fee(self, event: InferenceRequested) -> int:
        """Returns the fee for a submitted inference result that is rejected before verification.

        The work counts as system energy, so the fee goes to the node's shared pool (the commons).
        """
        energy_uj = self._energy.cpu_energy_uj(REJECTION_NS)
        fee = -(-energy_uj * max(1_000_000, event.price_ppm) // 1_000_000)
        return min(fee, event.credits)

    def reject_unknown_order(self, entry: ProcessEntry, event: InferenceRequested) -> int:
        """Records a result for an order that the process does not hold, and returns the fee."""
        fee = self.fee(event)
        entry.inference.claims_refused += 1
        entry.bill.host_premium_credits += fee
        deliveries = self._unknown_deliveries.setdefault(entry.pid, _UnknownDeliveries())
        deliveries.count += 1
        deliveries.unlogged += 1
        deliveries.unlogged_credits += fee
        if deliveries.count.bit_count() == 1:
            self._log_unknown_orders(entry, deliveries, event.number)
        return fee

    def flush_rejections(self, entry: ProcessEntry) -> None:
        """Logs any rejected inference results of an exiting process that are not yet logged."""
        deliveries = self._unknown_deliveries.pop(entry.pid, None)
        if deliveries is not None and deliveries.unlogged:
            self._log_unknown_orders(entry, deliveries, -1)

    def _log_unknown_orders(
        self, entry: ProcessEntry, deliveries: _UnknownDeliveries, number: int
    ) -> None:
        self.log_rejected_claim(
            entry,
            "",
            number,
            "MX1712",
            "the process has no such order",
            count=deliveries.unlogged,
            charged=deliveries.unlogged_credits,
        )
        deliveries.unlogged = deliveries.unlogged_credits = 0

    def log_rejected_claim(
        self,
        entry: ProcessEntry,
        reward: str,
        number: int,
        code: str,
        reason: str,
        *,
        count: int = 1,
        charged: int = 0,
    ) -> None:
        self._engine.journal.event(
            "refused_claim",
            self._engine.clock.elapsed_ns,
            process=entry.name,
            reward=reward,
            order=number,
            code=code,
            why=reason,
            count=count,
            charged_credits=charged,
        )

    def charge(self, call: InferenceCall, errno: int, reason: str) -> int:
        """Bills and logs an inference call that has ended; returns the credits charged.

        The prepayment caps the charge. One credit per µJ is burned, and the rest is a premium.
        """
        entry, event = call.entry, call.event
        energy_uj = call.run_uj + call.proof_uj
        charge = -(-energy_uj * max(1_000_000, event.price_ppm) // 1_000_000)
        charged = min(charge + call.fee_credits, event.credits)
        burned = min(energy_uj, charged)
        self._engine.economy.ledger.settle_inference(
            entry.pid, event.credits, burned=burned, premium=charged - burned
        )
        self.charged_uj += energy_uj
        entry.inference.run_uj += call.run_uj
        entry.inference.proof_uj += call.proof_uj
        entry.inference.uncollected_uj += energy_uj - burned
        entry.bill.host_premium_credits += charged - burned
        self._engine.journal.event(
            "inference",
            self._engine.clock.elapsed_ns,
            process=entry.name,
            call=event.call,
            model=call.model.name,
            tier=call.tier.value,
            order=event.number,
            batch=call.batch,
            macs=call.macs,
            cpu_ns=call.cpu_ns,
            run_uj=call.run_uj,
            proof_uj=call.proof_uj,
            uncollected_uj=energy_uj - burned,
            charged_credits=charged,
            errno=errno,
            why=reason,
        )
        return charged
