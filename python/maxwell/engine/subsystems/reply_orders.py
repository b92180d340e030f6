"""Pays commands for language model replies that they compute and prove themselves.

An *order* is a prompt whose reply a sponsor pays for. A command first commits to its reply, and the
node signs a *claim* that binds the reply to the order. At tier T2 (random audits) the node then
locks a stake and draws whether the reply must be proved; at T3 and T4 it always must. The proof is
valid only for the claim's digest, its `context`. A locked stake is returned only with a payment,
which sets the order's `nullifier`. Every other end of the order forfeits it to the sponsor.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from maxwell.engine.core.clock import EPOCH_NS
from maxwell.engine.inference.prover_protocol import Job
from maxwell.engine.inference.reply_requests import REPLY_PROOF_BYTES_MAX, pack_tokens
from maxwell.engine.subsystems.guest_api.messages import ApiError
from maxwell.errors import ProofError
from maxwell.proofs.signed_claims import TRANSFORMER_SEMANTICS, commit_tokens
from maxwell.records.reply_record import count_reply
from maxwell.units import PPM

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.subsystem_interface import EngineContext
    from maxwell.engine.inference.claim_signer import ClaimSigner
    from maxwell.engine.inference.orders import IssuedOrder, OrderBook, ReplyTerms
    from maxwell.engine.subsystems.guest_api.messages import Json
    from maxwell.proofs.signed_claims import Claim, SignedClaim


@dataclass(frozen=True)
class _Commitment:
    """A reply that has been neither paid nor abandoned."""

    entry: ProcessEntry
    issued: IssuedOrder
    terms: ReplyTerms
    reply: tuple[int, ...]
    claim: Claim
    signed: SignedClaim


def is_drawn(entropy: bytes, probability_ppm: int) -> bool:
    """Returns True with the given probability. The bias of 32 random bytes is below 2^-236."""
    return int.from_bytes(entropy) % PPM < probability_ppm


def _check_deliverable(terms: ReplyTerms, reply_length: int) -> None:
    """Raises `ApiError` if the proof would be too large; refreshing a commitment enlarges it."""
    model = terms.model.stored
    try:
        model.check_proof_size(len(terms.request.tokens), reply_length, REPLY_PROOF_BYTES_MAX)
    except ProofError as error:
        message = f"model {terms.model.name!r}: {error.message}; the sponsor must {error.hint}"
        raise ApiError("too_large", message) from error


class ReplyOrders:
    """Tracks committed replies and their stakes.

    Args:
        orders: the order book, whose `on_requeue` this class sets.
        entropy: returns 32 bytes that no command can predict.
    """

    def __init__(
        self,
        engine: EngineContext,
        orders: OrderBook,
        signer: ClaimSigner,
        *,
        entropy: Callable[[str], bytes],
    ) -> None:
        self._engine = engine
        self._ledger = engine.economy.ledger
        self._orders = orders
        self._signer = signer
        self._entropy = entropy
        self._committed: dict[int, _Commitment] = {}
        orders.on_requeue = self._abandon

    def order_fields(self, entry: ProcessEntry) -> Json:
        """Returns the fields that an order for a reply adds; empty for any other order."""
        issued = self._orders.assigned_order(entry.pid)
        if issued is None or (terms := issued.reply) is None:
            return {}
        return {
            "prompt_tokens": terms.request.tokens,
            "max_tokens": terms.request.max_tokens,
            "audit_probability_ppm": terms.options.audit_probability_ppm,
            "stake_credits": terms.options.stake_credits,
            "proof_bytes_max": REPLY_PROOF_BYTES_MAX,
        }

    def check_reward(self, reward: str) -> int:
        """Returns the stake of a reward's orders; raises `ApiError` if they cannot be delivered."""
        if (terms := self._orders.largest_reply(reward)) is None:
            return 0
        _check_deliverable(terms, terms.request.max_tokens)
        return terms.options.stake_credits

    def check_no_stake(self, entry: ProcessEntry) -> None:
        """Raises `ApiError` if taking another order would forfeit a stake."""
        pending = self._committed.get(entry.pid)
        if pending is not None and pending.terms.options.stake_credits:
            message = f"order {pending.issued.number} requires a proof before the next order"
            raise ApiError("proof_pending", message)

    def stake_due(self, entry: ProcessEntry, number: int, reply: Sequence[int]) -> int:
        """Returns the credits to withdraw for `commit`; raises `ApiError` if it would fail."""
        _, terms = self._check_commit(entry, number, reply)
        if entry.pid in self._committed:
            return 0
        _check_deliverable(terms, len(reply))
        return terms.options.stake_credits

    def commit(self, entry: ProcessEntry, number: int, reply: Sequence[int], stake: int) -> Json:
        """Records a reply, locks its stake and then draws whether it must be proved.

        `stake` has been withdrawn from the command's balance. Repeating a commitment that awaits
        its proof returns the same response, without another draw.

        Raises:
            ApiError: the order expired during the withdrawal, or the stake could not be persisted.
                The stake is refunded.
        """
        engine = self._engine
        self._ledger.hold_request(entry.pid, stake)
        try:
            issued, terms = self._check_commit(entry, number, reply)
            # The stake must survive a crash before the command can learn the outcome of the draw.
            if stake and not engine.commit():
                raise ApiError("busy", "the node cannot write to its state database")
        except ApiError:
            self._ledger.settle_request(entry.pid, stake, 0)
            engine.fund(entry, stake)
            raise
        pending, is_required = self._committed.get(entry.pid), True
        if pending is None:
            pending = self._committed[entry.pid] = self._sign(entry, issued, terms, tuple(reply))
            probability_ppm = terms.options.audit_probability_ppm
            is_required = is_drawn(self._entropy(f"audit {issued.number}"), probability_ppm)
            self._log(
                "reply_committed",
                pending,
                claim=pending.claim.digest().hex(),
                stake_credits=stake,
                audit_probability_ppm=probability_ppm,
                proof_required=is_required,
            )
        paid = 0
        if not is_required:
            paid, refund = self.pay(entry, epoch=engine.epoch, is_proved=False)
            engine.fund(entry, paid + refund)
        return {
            "order": issued.number,
            "proof_required": is_required,
            "context": pending.claim.digest().hex(),
            "paid_credits": paid,
            "expires_in_ns": (issued.order.expires_epoch - engine.epoch) * EPOCH_NS,
        }

    def _check_commit(
        self, entry: ProcessEntry, number: int, reply: Sequence[int]
    ) -> tuple[IssuedOrder, ReplyTerms]:
        issued = self._orders.assigned_order(entry.pid)
        if issued is None or issued.number != number:
            raise ApiError("no_order", "the command does not hold this order")
        if (terms := issued.reply) is None:
            raise ApiError("invalid_request", "the order is for an ONNX model; use /v1/deliver")
        if issued.nullifier:
            raise ApiError("rejected", "the reply has already been paid for")
        if self._engine.epoch > issued.order.expires_epoch:
            raise ApiError("expired", "the order has expired")
        pending = self._committed.get(entry.pid)
        if pending is not None and pending.reply != tuple(reply):
            raise ApiError("rejected", "the command has already committed to another reply")
        try:
            terms.model.stored.check_reply(reply, terms.request.max_tokens)
        except ProofError as error:
            raise ApiError("invalid_request", error.message) from error
        return issued, terms

    def _sign(
        self, entry: ProcessEntry, issued: IssuedOrder, terms: ReplyTerms, reply: tuple[int, ...]
    ) -> _Commitment:
        order = issued.order
        output = commit_tokens(b"out", pack_tokens(reply), order.buyer_nonce)
        claim, signed = self._signer.claim(
            entry.pid,
            tier=issued.tier,
            nonce=order.nonce,
            buyer_nonce=order.buyer_nonce,
            model_digest=order.model_digest,
            batch=1,
            commitments=(order.input_commitment, output),
            slice_id=self._engine.settle(entry).slices,
            epoch=self._engine.epoch,
            expires_epoch=order.expires_epoch,
            # The node did not run the model. The command's own usage is in its receipts.
            fuel=0,
            energy_uj=0,
            price_ppm=order.price_ppm,
            payee=order.payee,
            semantics=TRANSFORMER_SEMANTICS,
        )
        return _Commitment(entry, issued, terms, reply, claim, signed)

    def verification_job(self, entry: ProcessEntry, issued: IssuedOrder, proof: bytes) -> Job:
        """Returns the prover job that verifies the proof of a committed reply.

        Raises:
            ProofError: MX1714 if the order is paid; MX1713 if it has expired; MX1711 if no
                reply is committed.
        """
        if issued.nullifier:
            raise ProofError("the reply has already been paid for", code="MX1714")
        if self._engine.epoch > issued.order.expires_epoch:
            raise ProofError("the order has expired", code="MX1713")
        pending = self._committed.get(entry.pid)
        if pending is None:
            raise ProofError("no reply is committed; call /v1/commit first", code="MX1711")
        return Job(
            kind="verify_reply",
            digest=issued.model.digest,
            input=issued.input,
            batch=1,
            buyer_nonce=issued.order.buyer_nonce,
            context=pending.claim.digest(),
            output=pack_tokens(pending.reply),
            proof=proof,
        )

    def pay(self, entry: ProcessEntry, *, epoch: int, is_proved: bool) -> tuple[int, int]:
        """Pays for a committed reply and unlocks its stake.

        Returns:
            The payment and the stake. The caller adds both to the command's balance.
        """
        pending = self._committed[entry.pid]
        claim, terms = pending.claim, pending.terms
        verified = claim.digest() if is_proved else b""
        paid = self._orders.pay(entry.pid, pending.signed, verified=verified, epoch=epoch).credits
        del self._committed[entry.pid]
        self._ledger.settle_request(entry.pid, terms.options.stake_credits, 0)
        entry.earnings.results += 1
        entry.inference.claims_paid += 1
        entry.earnings.credits += paid
        probability_ppm = terms.options.audit_probability_ppm
        verification = "proved" if is_proved else "audited"
        entry.inference.replies = count_reply(
            entry.inference.replies, verification, probability_ppm
        )
        stored, prompt = terms.model.stored, terms.request.prompt
        has_ended = pending.reply[-1] in stored.architecture.end_tokens
        text_tokens = pending.reply[:-1] if has_ended else pending.reply
        self._log(
            "reply_paid",
            pending,
            model=terms.model.name,
            digest=terms.model.digest,
            tier=pending.issued.tier.value,
            verification=verification,
            audit_probability_ppm=probability_ppm,
            paid_credits=paid,
            claim=claim.digest().hex(),
            nullifier=claim.nullifier.hex(),
            line=prompt.line,
            prompt=prompt.text or prompt.messages[-1]["content"],
            reply=stored.codec.decode(text_tokens),
            reply_with_special_tokens=stored.codec.decode_all(text_tokens),
            reply_tokens=pending.reply,
            stop_reason="end_token" if has_ended else "max_tokens",
        )
        return paid, terms.options.stake_credits

    def reject_proof(self, entry: ProcessEntry) -> None:
        """Ends a staked order after an invalid proof. Without a stake, the command may retry."""
        pending = self._committed.get(entry.pid)
        if pending is not None and pending.terms.options.stake_credits:
            self._orders.release(entry.pid, "the proof was invalid")

    def _abandon(self, pid: int, reason: str) -> None:
        pending = self._committed.pop(pid, None)
        if pending is None or not (stake := pending.terms.options.stake_credits):
            return
        entry, probability_ppm = pending.entry, pending.terms.options.audit_probability_ppm
        self._ledger.settle_request(pid, stake, 0)
        self._ledger.forfeit(pid, pending.issued.sponsor, stake)
        entry.earnings.stake_lost_credits += stake
        entry.inference.replies = count_reply(entry.inference.replies, "failed", probability_ppm)
        self._log("stake_forfeited", pending, lost_credits=stake, why=reason)

    def _log(self, event: str, pending: _Commitment, **fields: object) -> None:
        self._engine.journal.event(
            event,
            self._engine.clock.elapsed_ns,
            process=pending.entry.name,
            reward=pending.issued.reward,
            order=pending.issued.number,
            **fields,
        )
