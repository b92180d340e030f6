"""Assigns inference requests (orders) to processes and pays for verified results from escrow.

The sponsor determines an order's model, input, buyer nonce and tier. A process holds one order at a
time. The node adds its own nonce when it issues the order, before the inference runs. The price is
fixed per reply or derived from the model's shapes, never from the claim. Each combination of model,
input and buyer nonce is paid once, whichever process delivers it; see `Payments`.

An order is requeued when it expires, or when the assigned process returns it or exits. A process
gets at most three attempts at an order, so repeated failures cannot starve other processes. An
order delivered on time stays assigned until verification finishes, however long that takes. The
order's price is reserved in the escrow and is unavailable to the sponsor's other rewards.

The same calls and entropy always produce the same orders and payments.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

import msgspec
import numpy as np

from maxwell.config.proof_reward_options import ProofOptions, is_proof, parse_proof
from maxwell.config.reply_reward_options import ReplyOptions, parse_replies, pays_for_replies
from maxwell.config.schema import RewardConfig
from maxwell.engine.inference.model_loader import RunModel
from maxwell.engine.inference.order_queue import OrderQueue
from maxwell.engine.inference.reply_requests import ReplyRequest, load_requests
from maxwell.engine.inference.transformer_loader import RunTransformer
from maxwell.errors import ConfigError, InternalError, ProofError
from maxwell.proofs.native_backend import to_bytes
from maxwell.proofs.npy_reader import load_array, load_npz_array
from maxwell.proofs.signed_claims import Claim, Order, Payments, commit_tensor, commit_tokens
from maxwell.proofs.verification_tiers import Tier

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping
    from pathlib import Path

    from numpy.typing import NDArray

    from maxwell.market.ledger import Ledger
    from maxwell.market.resolver_interface import ResolverState
    from maxwell.proofs.signed_claims import SignedClaim

MACS_PER_PAYMENT: Final = 1_000_000
"""Number of multiplications that a reward's `pays` amount buys."""
INPUT_BYTES_MAX: Final = 64 << 20
"""Size limit for all inputs of one reward."""


class NoOrder(Exception):
    """Raised and handled inside the node when no inference request is available for a process.

    Attributes:
        is_final: The process will receive no more orders, even if some are requeued.
        is_unpaid: The sponsor's escrow cannot cover the price of an order.
    """

    def __init__(self, *, is_final: bool, is_unpaid: bool = False) -> None:
        super().__init__("no inference order is available")
        self.is_final = is_final
        self.is_unpaid = is_unpaid


class ReplyTerms(msgspec.Struct, frozen=True):
    """The parts of an order that apply only to a language model's reply."""

    model: RunTransformer
    options: ReplyOptions
    request: ReplyRequest


class IssuedOrder(msgspec.Struct, kw_only=True):
    """A sponsor's inference request (order) that has been assigned to a process."""

    number: int
    reward: str
    sponsor: str
    model: RunModel | RunTransformer
    tier: Tier
    batch: int
    input: bytes
    """Input tensor as little-endian int16, or the result of `ReplyRequest.encode`."""
    place: int
    """Index of the order in its reward, which goes through its inputs once in each *round*."""
    price_credits: int
    order: Order
    reply: ReplyTerms | None = None
    nullifier: bytes = b""
    """Hash that prevents paying for this inference twice; empty until the order is paid."""
    is_checked: bool = False
    """Whether a submitted result is being verified, during which the order cannot expire."""


class Payment(msgspec.Struct, frozen=True, kw_only=True):
    """A claim that was paid."""

    claim: Claim
    credits: int


class _Reward(msgspec.Struct, frozen=True, kw_only=True):
    config: RewardConfig
    options: ProofOptions | ReplyOptions
    model: RunModel | RunTransformer
    batch: int
    price_credits: int
    queue: OrderQueue
    replies: Sequence[ReplyTerms] = ()
    """The terms of each order in one round; empty for an ONNX model."""
    largest_reply: ReplyTerms | None = None

    def commit_input(self, data: bytes, nonce: bytes) -> bytes:
        if self.replies:
            return commit_tokens(b"in", data, nonce)
        return commit_tensor(b"in", np.frombuffer(data, "<i2").reshape(self.batch, -1), nonce)


class OrderBook:
    """Tracks a fleet's inference requests (orders), their assignments and their payments.

    `issue` assigns an order and reserves its price. `pay` pays that price and sets the order's
    `nullifier`, which marks it as paid. `release` ends the assignment, and requeues it if unpaid.

    Args:
        rewards: The fleet's rewards. Those that do not pay for inferences are ignored.
        ledger: Ledger that holds the sponsors' escrows.
        cluster_id, node_key: The 32-byte values that claims must contain.
        entropy: Returns 32 bytes for a purpose label. They are unpredictable, except in
            deterministic mode.

    Attributes:
        on_requeue: Called with the PID and the reason when a process loses an unpaid order.
        warnings: Prompt files that look like another format.

    Raises:
        ProofError: MX1705 if inputs are unreadable or do not match their model.
        ConfigError: MX1731 if a model and tier are incompatible; MX1755 if a prompt is invalid;
            MX1757 if a model is of the wrong kind for its reward.
    """

    def __init__(
        self,
        rewards: Iterable[RewardConfig],
        ledger: Ledger,
        models: Mapping[str, RunModel | RunTransformer],
        *,
        base_dir: Path,
        cluster_id: bytes,
        node_key: bytes,
        entropy: Callable[[str], bytes],
    ) -> None:
        self._ledger = ledger
        self._cluster_id = cluster_id
        self._node_key = node_key
        self._entropy = entropy
        self._payments = Payments()
        self._rewards: dict[str, _Reward] = {}
        self._assigned: dict[int, IssuedOrder] = {}
        self._issued = 0
        self.on_requeue: Callable[[int, str], None] = lambda pid, reason: None
        self.warnings: list[str] = []
        for config in rewards:
            if is_proof(config.resolver):
                self._rewards[config.name] = _load_reward(
                    config, models, base_dir, self.warnings.append
                )

    def model_of(self, reward: str) -> RunModel | RunTransformer | None:
        """Returns the model of a reward that pays for inferences."""
        found = self._rewards.get(reward)
        return None if found is None else found.model

    def tier_of(self, reward: str) -> Tier:
        return Tier(self._rewards[reward].options.tier)

    def batch_of(self, reward: str) -> int:
        """Returns the number of inputs in each of a reward's orders."""
        return self._rewards[reward].batch

    def options_of(self, reward: str) -> ProofOptions | ReplyOptions:
        return self._rewards[reward].options

    def largest_reply(self, reward: str) -> ReplyTerms | None:
        """Returns the terms of a reward's longest order; None for an ONNX model."""
        return self._rewards[reward].largest_reply

    def memories(self) -> Iterator[tuple[str, ResolverState]]:
        """Yields each reward's name and its record of paid inference requests."""
        for name, reward in self._rewards.items():
            yield name, reward.queue

    def forget(self, pid: int) -> None:
        for reward in self._rewards.values():
            reward.queue.forget(pid)

    def assigned_order(self, pid: int) -> IssuedOrder | None:
        """Returns the inference request assigned to a process, whether paid or unpaid."""
        return self._assigned.get(pid)

    def issue(
        self, pid: int, process_id: bytes, reward: str, *, payee: bytes, epoch: int, epochs: int
    ) -> IssuedOrder:
        """Assigns a process its next inference request, requeueing any unfinished request.

        Args:
            process_id: Hash of the process's public key.
            payee: ID of the process's account.
            epochs: Number of further epochs for which the order is valid.

        Raises:
            NoOrder: No order is available, or the escrow cannot cover another one.
        """
        self.release(pid, "the process took another order")
        found, tier = self._rewards[reward], self.tier_of(reward)
        queue, sponsor, price_credits = found.queue, found.config.sponsor, found.price_credits
        if self._ledger.sponsor_balance(sponsor) < max(1, price_credits):
            raise NoOrder(is_final=True, is_unpaid=True)
        if self._ledger.free_balance(sponsor) < price_credits:
            # Funds may be released if other processes fail to deliver their orders.
            raise NoOrder(is_final=queue.is_exhausted(pid))
        index = queue.take(pid)
        if index is None:
            raise NoOrder(is_final=queue.is_exhausted(pid))
        self._ledger.promise(sponsor, price_credits)
        self._issued += 1
        data = queue.batches[index % len(queue.batches)]
        if index not in queue.commitments:
            nonce = self._entropy(f"buyer {reward} {index}")
            queue.commitments[index] = nonce, found.commit_input(data, nonce)
        buyer_nonce, input_commitment = queue.commitments[index]
        issued = IssuedOrder(
            number=self._issued,
            reward=reward,
            sponsor=sponsor,
            model=found.model,
            tier=tier,
            batch=found.batch,
            input=data,
            place=index,
            price_credits=price_credits,
            reply=found.replies[index % len(found.replies)] if found.replies else None,
            order=Order(
                cluster_id=self._cluster_id,
                node_key=self._node_key,
                process_id=process_id,
                nonce=self._entropy(f"order {self._issued}"),
                buyer_nonce=buyer_nonce,
                model_digest=bytes.fromhex(found.model.digest),
                input_commitment=input_commitment,
                batch=found.batch,
                tier=tier,
                # Credits per million multiplications equal ppm of a credit per multiplication.
                price_ppm=found.config.pays_credits,
                payee=payee,
                expires_epoch=epoch + epochs,
            ),
        )
        self._assigned[pid] = issued
        return issued

    def pay(self, pid: int, signed: SignedClaim, *, verified: bytes, epoch: int) -> Payment:
        """Pays a claim after checking that it matches the process's inference request.

        Args:
            pid: Process assigned to the request. It must still be funded in the ledger.
            verified: Digest of the claim whose proof was verified. No other claim counts as
                verified.
            epoch: Epoch in which the claim was submitted.

        Raises:
            ProofError: MX1711 to MX1714 or MX1706, as for `Payments.accept`. Nothing is paid.
        """
        issued = self._assigned[pid]

        def verify(claim: Claim) -> None:
            if claim.digest() != verified:
                raise ProofError("the proof of this claim was not verified", code="MX1706")

        claim = self._payments.accept(signed, issued.order, epoch=epoch, verify=verify)
        # The order stays assigned until the process takes another, to detect duplicate claims.
        issued.nullifier = claim.nullifier
        self._rewards[issued.reward].queue.mark_paid(pid, issued.place)
        paid = self._ledger.reward(pid, issued.sponsor, issued.price_credits, promised=True)
        if paid != issued.price_credits:
            raise InternalError(
                f"paid {paid} credits for order {issued.number}, expected {issued.price_credits}",
                code="MX1302",
            )
        return Payment(claim=claim, credits=paid)

    def release(self, pid: int, reason: str = "the process exited") -> None:
        issued = self._assigned.pop(pid, None)
        if issued is None:
            return
        if issued.nullifier:
            # The order is no longer assigned, so no further claim can match it.
            self._payments.forget(issued.nullifier)
        else:
            self._ledger.release(issued.sponsor, issued.price_credits)
            self._rewards[issued.reward].queue.requeue(pid, issued.place)
            self.on_requeue(pid, reason)

    def expire(self, epoch: int) -> None:
        """Requeues inference requests that were not completed by their deadline."""
        late = [
            pid
            for pid, issued in self._assigned.items()
            if not (issued.nullifier or issued.is_checked) and epoch > issued.order.expires_epoch
        ]
        for pid in late:
            self.release(pid, "the order expired")


def payee_id(account: str) -> bytes:
    """Returns the account ID used in claims: a domain-separated SHA-256 of the name."""
    return hashlib.sha256(b"maxwell payee v1\0" + account.encode()).digest()


def _load_reward(
    config: RewardConfig,
    models: Mapping[str, RunModel | RunTransformer],
    base_dir: Path,
    warn: Callable[[str], None],
) -> _Reward:
    label = f"reward {config.name!r}"
    model = models[str(config.options["model"])]
    if isinstance(model, RunTransformer) != pays_for_replies(config.options):
        kind, key = "an ONNX model", "inputs"
        if isinstance(model, RunTransformer):
            kind, key = "a transformer", "prompts"
        raise ConfigError(
            f"{label}: model {model.name!r} is {kind}, which requires `{key}`",
            code="MX1757",
            hint="use `inputs` for an ONNX model, and `prompts` for a language model",
        )
    if isinstance(model, RunModel):
        return _load_tensor_reward(config, model, base_dir, label)
    options = parse_replies(config.options, pays_credits=config.pays_credits, what=label)
    _check_hiding(Tier(options.tier), model, label)
    requests = load_requests(options, model, base_dir, label, warn)
    largest = max(requests, key=lambda request: len(request.tokens) + request.max_tokens)
    return _Reward(
        config=config,
        options=options,
        model=model,
        batch=1,
        price_credits=config.pays_credits,
        queue=OrderQueue(model.digest, [request.encode() for request in requests], options.rounds),
        replies=[ReplyTerms(model, options, request) for request in requests],
        largest_reply=ReplyTerms(model, options, largest),
    )


def _check_hiding(tier: Tier, model: RunModel | RunTransformer, label: str) -> None:
    if (tier is Tier.ZERO_KNOWLEDGE) != model.hiding and tier.has_proof:
        raise ConfigError(
            f"{label}: tier {tier.value} is incompatible with model {model.name!r}, which "
            f"{'hides' if model.hiding else 'does not hide'} its weights",
            code="MX1731",
            hint="set `hiding = true` in [[model]] for tier T4, or `hiding = false` for tier T3",
        )


def _load_tensor_reward(
    config: RewardConfig, model: RunModel, base_dir: Path, label: str
) -> _Reward:
    options = parse_proof(config.options, what=label)
    _check_hiding(Tier(options.tier), model, label)
    if options.batch > model.batch_max:
        raise ConfigError(
            f"{label}: batch size {options.batch} exceeds the maximum of {model.batch_max} for "
            f"model {model.name!r}",
            code="MX1731",
            hint="lower `batch`, or raise `batch_max` in [[model]]",
        )
    ints = model.network.to_ints(read_inputs(base_dir / options.inputs, options.array, label))
    batch_count = len(ints) // options.batch
    if batch_count == 0:
        raise ProofError(
            f"{label}: {len(ints)} inputs are too few for a batch of {options.batch}",
            code="MX1705",
            hint="lower `batch`, or provide more inputs",
        )
    parts = np.split(ints[: batch_count * options.batch], batch_count)
    macs = model.shapes.macs * options.batch
    return _Reward(
        config=config,
        options=options,
        model=model,
        batch=options.batch,
        price_credits=-(-config.pays_credits * macs // MACS_PER_PAYMENT),
        queue=OrderQueue(model.digest, [to_bytes(part) for part in parts], options.rounds),
    )


def read_inputs(path: Path, array: str, label: str) -> NDArray[np.generic]:
    """Reads a reward's inputs from a `.npy` file or one array of an `.npz` file.

    Raises:
        ProofError: MX1705 if the inputs are unreadable or too large.
    """
    if not array:
        return load_array(path, bytes_max=INPUT_BYTES_MAX)
    try:
        return load_npz_array(path, array, bytes_max=INPUT_BYTES_MAX)
    except ProofError as error:
        raise ProofError(f"{label}: {error.message}", code=error.code, hint=error.hint) from error
