"""Issues inference orders and pays for verified results from the sponsor's escrow.

The sponsor determines an order's model, input, buyer nonce and tier. A process holds one order at a
time. The node adds its own nonce when it issues the order, before the inference runs. The price is
derived from the model's shapes, never from the claim. Each combination of model, input and buyer
nonce is paid once, whichever process delivers it; see `maxwell.proofs.claims.Payments`.

An order is requeued when it expires, is returned or its process exits. A process gets at most three
attempts at an order, so repeated failures cannot starve other processes. An order delivered on time
stays assigned until verification finishes, however long that takes. Its price is reserved in the
escrow and is unavailable to the sponsor's other rewards.

The same calls and entropy always produce the same orders and payments.
"""

from __future__ import annotations

import hashlib
from collections import Counter, deque
from typing import TYPE_CHECKING, Final

import msgspec
import numpy as np

from maxwell.config.proof_options import is_proof, parse_proof
from maxwell.errors import ConfigError, InternalError, ProofError
from maxwell.inference.models import RunModel
from maxwell.market.resolvers import Memory
from maxwell.proofs.arrays import load_array, load_packed
from maxwell.proofs.backend import to_bytes
from maxwell.proofs.claims import Claim, Order, Payments, commit_tensor
from maxwell.proofs.tiers import Tier

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
    from pathlib import Path

    from numpy.typing import NDArray

    from maxwell.config.proof_options import ProofOptions
    from maxwell.config.records import RewardConfig
    from maxwell.market.ledger import Ledger
    from maxwell.proofs.claims import SignedClaim

MACS_PER_PAYMENT: Final = 1_000_000
"""Number of multiplications that a reward's `pays` amount buys."""
TRIES_MAX: Final = 3
"""Maximum attempts by one process at the same order."""
SCAN_MAX: Final = 32
"""Maximum requeued orders scanned per call; the next call continues the scan."""
UNDELIVERED_MAX: Final = SCAN_MAX * TRIES_MAX
"""Consecutive undelivered orders after which a process is excluded from a reward."""
INPUT_BYTES_MAX: Final = 64 << 20
"""Size limit for all inputs of one reward."""


class NoOrder(Exception):
    """No order is available for the process. Handled within the node.

    Attributes:
        is_final: The process will receive no more orders, even if some are requeued.
        is_unpaid: The sponsor's escrow cannot cover the price of an order.
    """

    def __init__(self, *, is_final: bool, is_unpaid: bool = False) -> None:
        super().__init__("no order")
        self.is_final = is_final
        self.is_unpaid = is_unpaid


class Issued(msgspec.Struct, kw_only=True):
    """An order assigned to a process."""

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
    """Nullifier of the paid claim; empty until the order is paid."""
    is_checked: bool = False
    """Whether a delivery is being verified, which suspends expiry."""


class Payment(msgspec.Struct, frozen=True, kw_only=True):
    """A claim that was paid."""

    claim: Claim
    credits: int
    """The order's price."""


class _Reward(Memory):
    """Queue of unassigned orders and attempt counts for one reward."""

    def __init__(self, config: RewardConfig, options: ProofOptions, model: RunModel) -> None:
        super().__init__()
        self.config = config
        self.options = options
        self.model = model
        self.tier = Tier(options.tier)
        self.batches: Sequence[bytes] = ()
        self.bound: dict[int, tuple[bytes, bytes]] = {}
        """Buyer nonce and input commitment, keyed by order index."""
        self.returned: deque[int] = deque()
        self.tries: dict[int, dict[int, int]] = {}
        """Attempts at each undelivered order, keyed by order index and then PID."""
        self.used_up: Counter[int] = Counter()
        """Number of undelivered orders for which each process has no attempts left."""
        self.undelivered: Counter[int] = Counter()
        """Number of orders each process has returned since it was last paid."""
        self.next = 0
        self.paid = 0
        self._had: dict[int, set[int]] = {}
        """Indices of the undelivered orders each process has attempted."""
        self._keys: list[str] = []
        """Content-based batch keys, stable across restarts even if the input file changes."""
        self._bought: set[int] = set()
        """Indices of orders paid before the node restarted."""

    def recall(self, known: Mapping[str, str]) -> None:
        """Restores the set of paid orders from persisted state."""
        counts: Counter[bytes] = Counter()
        for data in self.batches:
            digest = hashlib.sha256(bytes.fromhex(self.model.digest) + data).digest()
            counts[digest] += 1
            self._keys.append(f"{digest.hex()}:{counts[digest]}")
        if known:
            self._bought = {place for place in range(self.count) if self._key(place) in known}
            self.paid = len(self._bought)

    def _key(self, place: int) -> str:
        turn, batch = divmod(place, len(self.batches))
        return f"{self._keys[batch]}:{turn}"

    def forget(self, process: int | str) -> None:
        """Discards the state of an exited process."""
        pid = int(process)
        for place in self._had.pop(pid, ()):
            self.tries.get(place, {}).pop(pid, None)
        self.used_up.pop(pid, None)
        self.undelivered.pop(pid, None)

    @property
    def count(self) -> int:
        return len(self.batches) * self.options.rounds

    def take(self, pid: int) -> int | None:
        """Assigns an order and returns its index, or None if a bounded scan finds none."""
        if self.undelivered[pid] >= UNDELIVERED_MAX:
            return None
        place = self._take_returned(pid)
        if place is None:
            while self.next in self._bought:
                self._bought.remove(self.next)
                self.next += 1
            if self.next >= self.count:
                return None
            place, self.next = self.next, self.next + 1
        tries = self.tries.setdefault(place, {})
        tries[pid] = tries.get(pid, 0) + 1
        self._had.setdefault(pid, set()).add(place)
        self.used_up[pid] += tries[pid] == TRIES_MAX
        return place

    def _take_returned(self, pid: int) -> int | None:
        for _ in range(min(SCAN_MAX, len(self.returned))):
            place = self.returned.popleft()
            if self.tries[place].get(pid, 0) < TRIES_MAX:
                return place
            self.returned.append(place)
        return None

    def is_over(self, pid: int) -> bool:
        """Returns whether an idle process can receive no more orders from this reward."""
        left = self.count - self.paid - self.used_up[pid]
        return left == 0 or self.undelivered[pid] >= UNDELIVERED_MAX

    def give_back(self, pid: int, place: int) -> None:
        """Requeues an order that the process did not deliver."""
        self.returned.append(place)
        self.undelivered[pid] += 1

    def close(self, pid: int, place: int) -> None:
        """Marks an order as paid to the given process."""
        self.paid += 1
        self.undelivered.pop(pid, None)
        self.bound.pop(place, None)
        for other, tries in self.tries.pop(place).items():
            self.used_up[other] -= tries == TRIES_MAX
            self._had[other].discard(place)
        if self._keys:
            self._note(self._key(place), "")

    @property
    def price_credits(self) -> int:
        macs = self.model.shapes.macs * self.options.batch
        return -(-self.config.pays_credits * macs // MACS_PER_PAYMENT)


class OrderBook:
    """Tracks a fleet's inference orders, their assignments and their payments.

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
        self._rewards: dict[str, _Reward] = {}
        self._held: dict[int, Issued] = {}
        self._issued = 0
        for config in rewards:
            if is_proof(config.resolver):
                self._rewards[config.name] = _open(config, models, base_dir)

    def model_of(self, reward: str) -> RunModel | None:
        """Returns the model of a reward that pays for inferences."""
        found = self._rewards.get(reward)
        return None if found is None else found.model

    def tier_of(self, reward: str) -> Tier:
        """Returns the verification tier that a reward requires."""
        return self._rewards[reward].tier

    def options_of(self, reward: str) -> ProofOptions:
        return self._rewards[reward].options

    def memories(self) -> Iterator[tuple[str, Memory]]:
        """Yields each reward's name and its record of paid orders."""
        yield from self._rewards.items()

    def forget(self, pid: int) -> None:
        """Discards the state of an exited process."""
        for reward in self._rewards.values():
            reward.forget(pid)

    def held(self, pid: int) -> Issued | None:
        """Returns the order assigned to a process, whether or not it has been paid."""
        return self._held.get(pid)

    def issue(
        self, pid: int, process_id: bytes, reward: str, *, payee: bytes, epoch: int, epochs: int
    ) -> Issued:
        """Assigns a process its next order, requeueing any order it has not delivered.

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
        self.give_back(pid)
        asked = self._rewards[reward]
        sponsor, price_credits = asked.config.sponsor, asked.price_credits
        if self._ledger.sponsor_balance(sponsor) < max(1, price_credits):
            raise NoOrder(is_final=True, is_unpaid=True)
        if self._ledger.free_balance(sponsor) < price_credits:
            # Funds may be released if other processes fail to deliver their orders.
            raise NoOrder(is_final=asked.is_over(pid))
        place = asked.take(pid)
        if place is None:
            raise NoOrder(is_final=asked.is_over(pid))
        self._ledger.promise(sponsor, price_credits)
        self._issued += 1
        data = asked.batches[place % len(asked.batches)]
        if place not in asked.bound:
            nonce = self._entropy(f"buyer {reward} {place}")
            ints = np.frombuffer(data, "<i2").reshape(asked.options.batch, -1)
            asked.bound[place] = nonce, commit_tensor(b"in", ints, nonce)
        buyer_nonce, input_commitment = asked.bound[place]
        issued = Issued(
            number=self._issued,
            reward=reward,
            sponsor=sponsor,
            model=asked.model,
            tier=asked.tier,
            batch=asked.options.batch,
            input=data,
            place=place,
            price_credits=price_credits,
            order=Order(
                cluster_id=self._cluster_id,
                node_key=self._node_key,
                process_id=process_id,
                nonce=self._entropy(f"order {self._issued}"),
                buyer_nonce=buyer_nonce,
                model_digest=bytes.fromhex(asked.model.digest),
                input_commitment=input_commitment,
                batch=asked.options.batch,
                tier=asked.tier,
                # Credits per million multiplications equal ppm of a credit per multiplication.
                price_ppm=asked.config.pays_credits,
                payee=payee,
                expires_epoch=epoch + epochs,
            ),
        )
        self._held[pid] = issued
        return issued

    def pay(self, pid: int, signed: SignedClaim, *, verified: bytes, epoch: int) -> Payment:
        """Validates a claim against the process's order and pays it.

        Args:
            pid: Process holding the order. Its lease must be open.
            signed: The submitted claim.
            verified: Digest of the only claim whose proof counts as verified.
            epoch: Epoch in which the claim was submitted.

        Raises:
            ProofError: MX1711 to MX1714 or MX1706, as for `Payments.accept`. Nothing is paid.
        """
        issued = self._held[pid]

        def verify(claim: Claim) -> None:
            if claim.digest() != verified:
                raise ProofError("the proof of this claim was not verified", code="MX1706")

        claim = self._payments.accept(signed, issued.order, epoch=epoch, verify=verify)
        # The order stays assigned until the process takes another, to detect duplicate claims.
        issued.nullifier = claim.nullifier
        self._rewards[issued.reward].close(pid, issued.place)
        paid = self._ledger.reward(pid, issued.sponsor, issued.price_credits, promised=True)
        if paid != issued.price_credits:
            raise InternalError(
                f"order {issued.number} pays {issued.price_credits} credits, {paid} were paid",
                code="MX1302",
            )
        return Payment(claim=claim, credits=paid)

    def give_back(self, pid: int) -> None:
        """Unassigns the process's order and requeues it if it is unpaid."""
        issued = self._held.pop(pid, None)
        if issued is None:
            return
        if issued.nullifier:
            # The order is no longer assigned, so no further claim can match it.
            self._payments.forget(issued.nullifier)
        else:
            self._ledger.release(issued.sponsor, issued.price_credits)
            self._rewards[issued.reward].give_back(pid, issued.place)

    def expire(self, epoch: int) -> None:
        """Requeues orders that were not delivered by their deadline."""
        late = [
            pid
            for pid, issued in self._held.items()
            if not (issued.nullifier or issued.is_checked) and epoch > issued.order.expires_epoch
        ]
        for pid in late:
            self.give_back(pid)


def payee_id(account: str) -> bytes:
    """Returns the account ID used in claims: a domain-separated SHA-256 of the name."""
    return hashlib.sha256(b"maxwell payee v1\0" + account.encode()).digest()


def _open(config: RewardConfig, models: Mapping[str, RunModel], base_dir: Path) -> _Reward:
    what = f"reward {config.name!r}"
    options = parse_proof(config.options, what=what)
    model = models[options.model]
    reward = _Reward(config, options, model)
    if (reward.tier is Tier.ZERO_KNOWLEDGE) != model.hiding and reward.tier.has_proof:
        raise ConfigError(
            f"{what}: tier {options.tier} with model {model.name!r}, which "
            f"{'hides' if model.hiding else 'does not hide'} its weights",
            code="MX1731",
            hint="tier T4 goes with hiding = true of the [[model]], tier T3 without",
        )
    if options.batch > model.batch_max:
        raise ConfigError(
            f"{what}: batch {options.batch}, model {model.name!r} takes {model.batch_max}",
            code="MX1731",
            hint="lower batch, or raise batch_max of the [[model]]",
        )
    ints = model.network.to_ints(read_inputs(base_dir / options.inputs, options.array, what))
    whole = len(ints) // options.batch
    if whole == 0:
        raise ProofError(
            f"{what}: {len(ints)} inputs are no batch of {options.batch}",
            code="MX1705",
            hint="lower batch, or give more inputs",
        )
    parts = np.split(ints[: whole * options.batch], whole)
    reward.batches = [to_bytes(part) for part in parts]
    return reward


def read_inputs(path: Path, array: str, what: str) -> NDArray[np.generic]:
    """Reads a reward's inputs from a `.npy` file or one array of an `.npz` file.

    Raises:
        ProofError: MX1705 if the inputs are unreadable or too large.
    """
    if not array:
        return load_array(path, bytes_max=INPUT_BYTES_MAX)
    try:
        return load_packed(path, array, bytes_max=INPUT_BYTES_MAX)
    except ProofError as error:
        raise ProofError(f"{what}: {error.message}", code=error.code, hint=error.hint) from error
