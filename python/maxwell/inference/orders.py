"""Assigns inference requests (orders) to processes and pays for verified results from escrow.

The sponsor determines an order's model, input, buyer nonce and tier. A process holds one order at a
time. The node adds its own nonce when it issues the order, before the inference runs. The price is
derived from the model's shapes, never from the claim. Each combination of model, input and buyer
nonce is paid once, whichever process delivers it; see `maxwell.proofs.signed_claims.Payments`.

An order is requeued when it expires, or when the assigned process returns it or exits. A process
gets at most three attempts at an order, so repeated failures cannot starve other processes. An
order delivered on time stays assigned until verification finishes, however long that takes. The
order's price is reserved in the escrow and is unavailable to the sponsor's other rewards.

The same calls and entropy always produce the same orders and payments.
"""

from __future__ import annotations

import hashlib
from collections import Counter, deque
from typing import TYPE_CHECKING, Final

import msgspec
import numpy as np

from maxwell.config.proof_reward_options import is_proof, parse_proof
from maxwell.errors import ConfigError, InternalError, ProofError
from maxwell.inference.model_loader import RunModel
from maxwell.market.result_verifier_interface import ResolverState
from maxwell.proofs.native_backend import to_bytes
from maxwell.proofs.npy_reader import load_array, load_npz_array
from maxwell.proofs.signed_claims import Claim, Order, Payments, commit_tensor
from maxwell.proofs.verification_tiers import Tier

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
    from pathlib import Path

    from numpy.typing import NDArray

    from maxwell.config.proof_reward_options import ProofOptions
    from maxwell.config.schema import RewardConfig
    from maxwell.market.ledger import Ledger
    from maxwell.proofs.signed_claims import SignedClaim

MACS_PER_PAYMENT: Final = 1_000_000
"""Number of multiplications that a reward's `pays` amount buys."""
ATTEMPTS_MAX: Final = 3
"""Maximum number of times that one process is assigned the same inference request."""
SCAN_MAX: Final = 32
"""Maximum requeued inference requests scanned per call; the next call continues the scan."""
UNDELIVERED_MAX: Final = SCAN_MAX * ATTEMPTS_MAX
"""Consecutive unfinished inference requests after which a process is excluded from a reward."""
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


class IssuedOrder(msgspec.Struct, kw_only=True):
    """A sponsor's inference request (order) that has been assigned to a process."""

    number: int
    reward: str
    sponsor: str
    model: RunModel
    tier: Tier
    batch: int
    input: bytes
    """Input tensor as little-endian int16."""
    place: int
    """Index of the order within its reward."""
    price_credits: int
    """Price derived from the model's shapes."""
    order: Order
    nullifier: bytes = b""
    """Hash that prevents paying for this inference twice; empty until the order is paid."""
    is_checked: bool = False
    """Whether a submitted result is being verified, during which the order cannot expire."""


class Payment(msgspec.Struct, frozen=True, kw_only=True):
    """A claim that was paid."""

    claim: Claim
    credits: int
    """The order's price."""


class _RewardQueue(ResolverState):
    """Queues one reward's unassigned inference requests (orders) and counts failed attempts."""

    def __init__(self, config: RewardConfig, options: ProofOptions, model: RunModel) -> None:
        super().__init__()
        self.config = config
        self.options = options
        self.model = model
        self.tier = Tier(options.tier)
        self.batches: Sequence[bytes] = ()
        self.commitments: dict[int, tuple[bytes, bytes]] = {}
        """Buyer nonce and input commitment, keyed by order index."""
        self.requeued: deque[int] = deque()
        self.attempts: dict[int, dict[int, int]] = {}
        """Attempts at each undelivered order, keyed by order index and then PID."""
        self.exhausted: Counter[int] = Counter()
        """Number of undelivered orders for which each process has no attempts left."""
        self.undelivered: Counter[int] = Counter()
        """Number of orders each process has returned since it was last paid."""
        self.next = 0
        self.paid = 0
        self._attempted: dict[int, set[int]] = {}
        """Indices of the undelivered orders each process has attempted."""
        self._keys: list[str] = []
        """Content-based batch keys, stable across restarts even if the input file changes."""
        self._previously_paid: set[int] = set()
        """Indices of orders paid before the node restarted."""

    def recall(self, known: Mapping[str, str]) -> None:
        """Restores from persisted state which inference requests have already been paid."""
        counts: Counter[bytes] = Counter()
        for data in self.batches:
            digest = hashlib.sha256(bytes.fromhex(self.model.digest) + data).digest()
            counts[digest] += 1
            self._keys.append(f"{digest.hex()}:{counts[digest]}")
        if known:
            self._previously_paid = {
                index for index in range(self.count) if self._key(index) in known
            }
            self.paid = len(self._previously_paid)

    def _key(self, index: int) -> str:
        round_index, batch = divmod(index, len(self.batches))
        return f"{self._keys[batch]}:{round_index}"

    def forget(self, process: int | str) -> None:
        """Discards the state of an exited process."""
        pid = int(process)
        for index in self._attempted.pop(pid, ()):
            self.attempts.get(index, {}).pop(pid, None)
        self.exhausted.pop(pid, None)
        self.undelivered.pop(pid, None)

    @property
    def count(self) -> int:
        return len(self.batches) * self.options.rounds

    def take(self, pid: int) -> int | None:
        """Assigns an inference request; returns its index, or None if a bounded scan finds none."""
        if self.undelivered[pid] >= UNDELIVERED_MAX:
            return None
        index = self._take_requeued(pid)
        if index is None:
            while self.next in self._previously_paid:
                self._previously_paid.remove(self.next)
                self.next += 1
            if self.next >= self.count:
                return None
            index, self.next = self.next, self.next + 1
        tries = self.attempts.setdefault(index, {})
        tries[pid] = tries.get(pid, 0) + 1
        self._attempted.setdefault(pid, set()).add(index)
        self.exhausted[pid] += tries[pid] == ATTEMPTS_MAX
        return index

    def _take_requeued(self, pid: int) -> int | None:
        for _ in range(min(SCAN_MAX, len(self.requeued))):
            index = self.requeued.popleft()
            if self.attempts[index].get(pid, 0) < ATTEMPTS_MAX:
                return index
            self.requeued.append(index)
        return None

    def is_exhausted(self, pid: int) -> bool:
        """Returns whether this reward has no more inference requests to give to an idle process."""
        left = self.count - self.paid - self.exhausted[pid]
        return left == 0 or self.undelivered[pid] >= UNDELIVERED_MAX

    def requeue(self, pid: int, place: int) -> None:
        """Requeues an inference request that the process did not complete."""
        self.requeued.append(place)
        self.undelivered[pid] += 1

    def mark_paid(self, pid: int, place: int) -> None:
        """Records that process `pid` was paid for the inference request at index `place`."""
        self.paid += 1
        self.undelivered.pop(pid, None)
        self.commitments.pop(place, None)
        for other, tries in self.attempts.pop(place).items():
            self.exhausted[other] -= tries == ATTEMPTS_MAX
            self._attempted[other].discard(place)
        if self._keys:
            self._record_change(self._key(place), "")

    @property
    def price_credits(self) -> int:
        macs = self.model.shapes.macs * self.options.batch
        return -(-self.config.pays_credits * macs // MACS_PER_PAYMENT)


class OrderBook:
    """Tracks a fleet's inference requests (orders), their assignments and their payments.

    Args:
        rewards: The fleet's rewards. Those that do not pay for inferences are ignored.
        ledger: Ledger that holds the sponsors' escrows.
        models: Models keyed by name.
        base_dir: Base directory for input paths.
        cluster_id, node_key: The 32-byte values that claims must contain.
        entropy: Returns 32 bytes for a purpose label. They are unpredictable, except in
            deterministic mode.

    Raises:
        ProofError: MX1705 if inputs are unreadable or do not match their model.
        ConfigError: MX1731 if a model and tier are incompatible.
    """

    def __init__(
        self,
        rewards: Iterable[RewardConfig],
        ledger: Ledger,
        models: Mapping[str, RunModel],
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
        self._rewards: dict[str, _RewardQueue] = {}
        self._assigned: dict[int, IssuedOrder] = {}
        self._issued = 0
        for config in rewards:
            if is_proof(config.resolver):
                self._rewards[config.name] = _load_reward(config, models, base_dir)

    def model_of(self, reward: str) -> RunModel | None:
        """Returns the model of a reward that pays for inferences."""
        found = self._rewards.get(reward)
        return None if found is None else found.model

    def tier_of(self, reward: str) -> Tier:
        """Returns the verification tier that a reward requires."""
        return self._rewards[reward].tier

    def options_of(self, reward: str) -> ProofOptions:
        return self._rewards[reward].options

    def memories(self) -> Iterator[tuple[str, ResolverState]]:
        """Yields each reward's name and its record of paid inference requests."""
        yield from self._rewards.items()

    def forget(self, pid: int) -> None:
        """Discards the state of an exited process."""
        for reward in self._rewards.values():
            reward.forget(pid)

    def assigned_order(self, pid: int) -> IssuedOrder | None:
        """Returns the inference request assigned to a process, whether paid or unpaid."""
        return self._assigned.get(pid)

    def issue(
        self, pid: int, process_id: bytes, reward: str, *, payee: bytes, epoch: int, epochs: int
    ) -> IssuedOrder:
        """Assigns a process its next inference request, requeueing any unfinished request.

        Args:
            pid: Requesting process.
            process_id: Hash of the process's public key.
            reward: Name of the reward to take the order from.
            payee: ID of the process's account.
            epoch: Current epoch.
            epochs: Number of further epochs for which the order is valid.

        Raises:
            NoOrder: No order is available, or the escrow cannot cover another one.
        """
        self.release(pid)
        queue = self._rewards[reward]
        sponsor, price_credits = queue.config.sponsor, queue.price_credits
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
            ints = np.frombuffer(data, "<i2").reshape(queue.options.batch, -1)
            queue.commitments[index] = nonce, commit_tensor(b"in", ints, nonce)
        buyer_nonce, input_commitment = queue.commitments[index]
        issued = IssuedOrder(
            number=self._issued,
            reward=reward,
            sponsor=sponsor,
            model=queue.model,
            tier=queue.tier,
            batch=queue.options.batch,
            input=data,
            place=index,
            price_credits=price_credits,
            order=Order(
                cluster_id=self._cluster_id,
                node_key=self._node_key,
                process_id=process_id,
                nonce=self._entropy(f"order {self._issued}"),
                buyer_nonce=buyer_nonce,
                model_digest=bytes.fromhex(queue.model.digest),
                input_commitment=input_commitment,
                batch=queue.options.batch,
                tier=queue.tier,
                # Credits per million multiplications equal ppm of a credit per multiplication.
                price_ppm=queue.config.pays_credits,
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
            signed: The submitted claim.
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
        self._rewards[issued.reward].mark_paid(pid, issued.place)
        paid = self._ledger.reward(pid, issued.sponsor, issued.price_credits, promised=True)
        if paid != issued.price_credits:
            raise InternalError(
                f"paid {paid} credits for order {issued.number}, expected {issued.price_credits}",
                code="MX1302",
            )
        return Payment(claim=claim, credits=paid)

    def release(self, pid: int) -> None:
        """Unassigns the process's inference request, and requeues the request if unpaid."""
        issued = self._assigned.pop(pid, None)
        if issued is None:
            return
        if issued.nullifier:
            # The order is no longer assigned, so no further claim can match it.
            self._payments.forget(issued.nullifier)
        else:
            self._ledger.release(issued.sponsor, issued.price_credits)
            self._rewards[issued.reward].requeue(pid, issued.place)

    def expire(self, epoch: int) -> None:
        """Requeues inference requests that were not completed by their deadline."""
        late = [
            pid
            for pid, issued in self._assigned.items()
            if not (issued.nullifier or issued.is_checked) and epoch > issued.order.expires_epoch
        ]
        for pid in late:
            self.release(pid)


def payee_id(account: str) -> bytes:
    """Returns the account ID used in claims: a domain-separated SHA-256 of the name."""
    return hashlib.sha256(b"maxwell payee v1\0" + account.encode()).digest()


def _load_reward(
    config: RewardConfig, models: Mapping[str, RunModel], base_dir: Path
) -> _RewardQueue:
    label = f"reward {config.name!r}"
    options = parse_proof(config.options, what=label)
    model = models[options.model]
    reward = _RewardQueue(config, options, model)
    if (reward.tier is Tier.ZERO_KNOWLEDGE) != model.hiding and reward.tier.has_proof:
        raise ConfigError(
            f"{label}: tier {options.tier} is incompatible with model {model.name!r}, which "
            f"{'hides' if model.hiding else 'does not hide'} its weights",
            code="MX1731",
            hint="set `hiding = true` in [[model]] for tier T4, or `hiding = false` for tier T3",
        )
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
    reward.batches = [to_bytes(part) for part in parts]
    return reward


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
