"""Tests that each order is paid once, at its shape-derived price, for a matching claim.

Example-based tests and a state machine submit real signed claims to `OrderBook`.
"""

from __future__ import annotations

import os
from collections import Counter
from dataclasses import replace
from pathlib import Path

import msgspec
import numpy as np
import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from maxwell.config import ModelConfig, RewardConfig
from maxwell.config.proof_reward_options import parse_proof
from maxwell.engine.inference.claim_signer import ClaimSigner
from maxwell.engine.inference.cpu_estimates import ModelDimensions
from maxwell.engine.inference.guest_abi import pack_response, parse_delivery
from maxwell.engine.inference.model_loader import RunModel, load_models
from maxwell.engine.inference.order_queue import ATTEMPTS_MAX, SCAN_MAX, UNDELIVERED_MAX
from maxwell.engine.inference.orders import (
    INPUT_BYTES_MAX,
    IssuedOrder,
    NoOrder,
    OrderBook,
    payee_id,
    read_inputs,
)
from maxwell.engine.inference.prover_main import Worker
from maxwell.engine.inference.prover_protocol import Job
from maxwell.errors import ConfigError, LedgerError, ProofError
from maxwell.market.ledger import Ledger
from maxwell.proofs.freivalds_check import SecretVectors, sums_of
from maxwell.proofs.model import ProofModel
from maxwell.proofs.model_store import ModelStore
from maxwell.proofs.native_backend import to_bytes
from maxwell.proofs.prover import Model
from maxwell.proofs.signed_claims import SignedClaim, commit_tensor
from maxwell.proofs.verification_tiers import Tier
from support.engine.inference.fleet_helpers import MACS, MLP, inputs, network

pytestmark = [pytest.mark.slow, pytest.mark.native]

PAYS = 1_000_000
PRICE = -(-PAYS * MACS * 2 // 1_000_000)
DIGEST = bytes(range(32))


def entropy(purpose: str) -> bytes:
    import hashlib

    return hashlib.sha256(purpose.encode()).digest()


def model() -> RunModel:
    return RunModel(
        name="digits",
        digest=DIGEST.hex(),
        hiding=False,
        batch_max=64,
        shapes=ModelDimensions.of(network().proof_model),
        network=network(),
    )


class Market:
    """An order book with one reward, plus a ledger and a claim signer."""

    def __init__(
        self, directory: Path, *, rows: int = 8, escrow: int = 10**9, rounds: int = 1
    ) -> None:
        np.save(directory / "x.npy", inputs(rows))
        self.ledger = Ledger()
        self.ledger.mint(escrow + 1_000, line="budget")
        self.ledger.open_sponsor("school")
        self.ledger.fund_sponsor("school", escrow)
        self.ledger.open_account("lab")
        self.ledger.fund_account("lab", 1_000)
        self.signer = ClaimSigner(
            Ed25519PrivateKey.generate(), entropy=entropy, interval_ppm=400_000
        )
        self.book = OrderBook(
            [
                RewardConfig(
                    sponsor="school",
                    name="digits",
                    resolver="proof",
                    pays_credits=PAYS,
                    options={"model": "digits", "inputs": "x.npy", "batch": 2, "rounds": rounds},
                )
            ],
            self.ledger,
            {"digits": model()},
            base_dir=directory,
            cluster_id=self.signer.cluster_id,
            node_key=self.signer.node_key,
            entropy=entropy,
        )

    def join(self, pid: int) -> None:
        self.ledger.lease(pid, "lab", 1)

    def take(self, pid: int, epoch: int = 0) -> IssuedOrder:
        return self.book.issue(
            pid,
            self.signer.process_id(pid),
            "digits",
            payee=payee_id("lab"),
            epoch=epoch,
            epochs=10,
        )

    def claim(self, pid: int, issued: IssuedOrder, **changes: object) -> SignedClaim:
        order = issued.order
        ints = np.frombuffer(issued.input, "<i2").reshape(issued.batch, -1)
        values: dict[str, object] = {
            "tier": issued.tier,
            "nonce": order.nonce,
            "buyer_nonce": order.buyer_nonce,
            "model_digest": DIGEST,
            "batch": issued.batch,
            "commitments": (commit_tensor(b"in", ints, order.buyer_nonce), bytes(32)),
            "slice_id": 1,
            "epoch": 0,
            "expires_epoch": order.expires_epoch,
            "fuel": 8,
            "energy_uj": 100,
            "price_ppm": order.price_ppm,
            "payee": order.payee,
        }
        return self.signer.claim(pid, **{**values, **changes})[1]  # pyright: ignore[reportArgumentType]

    def pay(self, pid: int, signed: SignedClaim, epoch: int = 0) -> int:
        verified = signed.check().digest()
        return self.book.pay(pid, signed, verified=verified, epoch=epoch).credits


@pytest.fixture
def market(tmp_path: Path) -> Market:
    market = Market(tmp_path)
    market.join(1)
    market.join(2)
    return market


def test_order_is_paid_once_at_shape_derived_price(market: Market) -> None:
    issued = market.take(1)
    assert issued.input == to_bytes(inputs(2))
    assert issued.price_credits == PRICE
    signed = market.claim(1, issued, fuel=10**9, energy_uj=10**9)
    assert market.pay(1, signed) == PRICE, "the price must not come from the claim"
    with pytest.raises(ProofError) as caught:
        market.pay(1, signed)
    assert caught.value.code == "MX1714"
    assert market.ledger.sponsor_balance("school") == 10**9 - PRICE


@pytest.mark.parametrize(
    ("changes", "code"),
    [
        ({"nonce": bytes(32)}, "MX1712"),
        ({"buyer_nonce": bytes(32)}, "MX1712"),
        ({"model_digest": bytes(32)}, "MX1712"),
        ({"batch": 1}, "MX1712"),
        ({"commitments": (bytes(32), bytes(32))}, "MX1712"),
        ({"tier": Tier.SUCCINCT}, "MX1712"),
        ({"payee": payee_id("other")}, "MX1712"),
        ({"price_ppm": PAYS + 1}, "MX1712"),
        ({"expires_epoch": 0}, "MX1713"),
    ],
)
def test_mismatched_claim_is_not_paid(
    market: Market, changes: dict[str, object], code: str
) -> None:
    issued = market.take(1)
    with pytest.raises(ProofError) as caught:
        market.pay(1, market.claim(1, issued, **changes), epoch=5)
    assert caught.value.code == code
    assert market.ledger.sponsor_balance("school") == 10**9
    assert market.pay(1, market.claim(1, issued), epoch=5) == PRICE, "a valid claim is still paid"


def test_claim_from_other_process_is_not_paid(market: Market) -> None:
    mine, other = market.take(1), market.take(2)
    with pytest.raises(ProofError) as caught:
        market.pay(2, market.claim(1, mine))
    assert caught.value.code == "MX1712"
    # A process's own claim for another process's order is also rejected.
    with pytest.raises(ProofError) as caught:
        market.pay(2, market.claim(2, mine))
    assert caught.value.code == "MX1712"
    assert market.pay(2, market.claim(2, other)) == PRICE


def test_expired_order_is_reissued_with_new_nonce(market: Market) -> None:
    first = market.take(1)
    market.book.expire(11)
    assert market.book.assigned_order(1) is None
    second = market.take(2, epoch=11)
    assert second.place == first.place
    assert second.order.buyer_nonce == first.order.buyer_nonce, "the buyer's order is the same"
    assert second.order.nonce != first.order.nonce
    assert market.pay(2, market.claim(2, second), epoch=12) == PRICE


def test_order_does_not_expire_during_verification(market: Market) -> None:
    issued = market.take(1)
    issued.is_checked = True
    market.book.expire(11)
    assert market.book.assigned_order(1) is issued
    assert is_not_reissued(market, 2, issued)
    # A claim submitted in the last valid epoch is paid once verification finishes.
    assert market.pay(1, market.claim(1, issued), epoch=10) == PRICE
    late = market.take(1, epoch=11)
    late.is_checked = True
    late.is_checked = False
    market.book.expire(22)
    assert market.book.assigned_order(1) is None, "a rejected order must still expire"


def is_not_reissued(market: Market, pid: int, issued: IssuedOrder) -> bool:
    taken = [market.take(pid).place for _ in range(3)]
    market.book.release(pid)
    return issued.place not in taken


def test_reserved_escrow_is_unavailable_to_other_rewards(tmp_path: Path) -> None:
    """The sponsor's escrow funds both inference orders and other rewards."""
    market = Market(tmp_path, escrow=2 * PRICE + 7)
    market.join(1)
    market.join(2)
    first, second = market.take(1), market.take(2)
    assert market.ledger.free_balance("school") == 7
    assert market.ledger.reward(2, "school", 10**9) == 7, "only unreserved escrow is paid"
    assert market.ledger.reward(2, "school", 10**9) == 0
    market.ledger.check({})
    assert market.pay(1, market.claim(1, first)) == PRICE
    assert market.ledger.reward(2, "school", 1) == 0
    # Returning an undelivered order releases its reserved funds.
    assert market.book.assigned_order(2) is second
    market.book.release(2)
    assert market.ledger.reward(2, "school", 10**9) == PRICE
    assert market.ledger.sponsor_balance("school") == 0
    market.ledger.check({})


def test_reservations_require_funds_and_release_once(market: Market) -> None:
    ledger = market.ledger
    for credits in (10**9 + 1, -1):
        with pytest.raises(LedgerError):
            ledger.promise("school", credits)
    ledger.promise("school", 10**9)
    with pytest.raises(LedgerError):
        ledger.promise("school", 1)
    ledger.release("school", 10**9)
    with pytest.raises(LedgerError):
        ledger.release("school", 1)
    with pytest.raises(LedgerError):
        ledger.reward(1, "school", 1, promised=True)
    assert ledger.free_balance("school") == 10**9


def test_failing_process_cannot_starve_others(market: Market) -> None:
    taken = Counter(market.take(1).place for _ in range(4 * ATTEMPTS_MAX))
    assert set(taken.values()) == {ATTEMPTS_MAX}
    with pytest.raises(NoOrder) as caught:
        market.take(1)
    assert caught.value.is_final, "the process has no attempts left"
    assert market.take(2).place in taken


def no_order(market: Market, pid: int, epoch: int = 0) -> tuple[bool, bool]:
    with pytest.raises(NoOrder) as caught:
        market.take(pid, epoch)
    return caught.value.is_final, caught.value.is_unpaid


def test_exhausted_attempts_are_reported_as_final(market: Market) -> None:
    for _ in range(4 * ATTEMPTS_MAX):
        market.take(1)
    market.book.release(1)
    held = market.take(2)
    assert no_order(market, 1) == (True, False), "requeued orders must skip this process"
    assert market.pay(2, market.claim(2, held)) == PRICE
    market.join(3)
    for _ in range(3):
        third = market.take(3)
        assert market.pay(3, market.claim(3, third)) == PRICE
    assert no_order(market, 2) == no_order(market, 3) == (True, False)


def test_process_that_never_delivers_is_excluded(tmp_path: Path) -> None:
    market = Market(tmp_path, rounds=50)
    market.join(1)
    market.join(2)
    for _ in range(UNDELIVERED_MAX):
        market.take(1)
    assert no_order(market, 1) == (True, False)
    for _ in range(200):
        assert market.pay(2, market.claim(2, market.take(2))) == PRICE, "others are still paid"
    assert no_order(market, 2) == (True, False)


def test_requeue_scan_is_bounded_and_resumes(tmp_path: Path) -> None:
    market = Market(tmp_path, rounds=50)
    for pid in (1, 2):
        market.join(pid)
    # Occasional deliveries let the process exhaust more orders than one scan covers.
    taken: Counter[int] = Counter()
    paid: set[int] = set()
    waits = max_waits = 0
    while True:
        try:
            issued = market.take(1)
        except NoOrder as no:
            if no.is_final:
                break
            waits += 1
            max_waits = max(max_waits, waits)
            continue
        waits = 0
        taken[issued.place] += 1
        if taken.total() % (UNDELIVERED_MAX - 1) == 0:
            assert market.pay(1, market.claim(1, issued)) == PRICE
            paid.add(issued.place)
    assert len(taken) == 200
    assert all(taken[place] == ATTEMPTS_MAX for place in set(taken) - paid), "no order is skipped"
    assert 0 < max_waits <= 200 // SCAN_MAX, "each call must resume the bounded scan"
    for _ in range(200 - len(paid)):
        assert market.pay(2, market.claim(2, market.take(2))) == PRICE


def test_assigned_order_reserves_its_price(tmp_path: Path) -> None:
    market = Market(tmp_path, escrow=2 * PRICE - 1)
    market.join(1)
    market.join(2)
    market.take(1)
    assert no_order(market, 2) == (False, False), "the first order may be requeued"
    market.book.expire(11)
    second = market.take(2, epoch=11)
    assert no_order(market, 1, epoch=11) == (False, False)
    market.book.release(2)
    second = market.take(2, epoch=11)
    assert market.pay(2, market.claim(2, second), epoch=12) == PRICE, "expected the full price"
    assert no_order(market, 1) == no_order(market, 2) == (True, True)
    assert market.ledger.sponsor_balance("school") == PRICE - 1


def test_unverified_proof_is_not_paid(tmp_path: Path) -> None:
    market = Market(tmp_path)
    market.join(1)
    issued = market.take(1)
    issued.order = replace(issued.order, tier=Tier.SUCCINCT)
    signed = market.claim(1, issued, tier=Tier.SUCCINCT)
    with pytest.raises(ProofError) as caught:
        market.book.pay(1, signed, verified=bytes(32), epoch=0)
    assert caught.value.code == "MX1706"


class OrderBookMachine(RuleBasedStateMachine):
    """Interleaves orders, valid and invalid deliveries, expiry and exits for three processes."""

    def __init__(self) -> None:
        super().__init__()
        import tempfile

        self.folder = tempfile.TemporaryDirectory()
        self.market = Market(Path(self.folder.name), rows=6, rounds=2, escrow=4 * PRICE + 7)
        self.epoch = 0
        self.paid: Counter[int] = Counter()
        self.credits = 0
        self.old: list[tuple[int, SignedClaim]] = []
        for pid in (1, 2, 3):
            self.market.join(pid)

    def teardown(self) -> None:
        self.folder.cleanup()

    @rule(pid=st.integers(1, 3))
    def take(self, pid: int) -> None:
        try:
            issued = self.market.take(pid, self.epoch)
        except NoOrder:
            return
        assert self.paid[issued.place] == 0, "a paid order was reissued"
        self.old.append((pid, self.market.claim(pid, issued)))

    @rule(pid=st.integers(1, 3), which=st.integers(0, 100))
    @precondition(lambda self: self.old)
    def deliver(self, pid: int, which: int) -> None:
        issued = self.market.book.assigned_order(pid)
        if issued is None:
            return
        maker, signed = self.old[which % len(self.old)]
        mine = maker == pid and signed.check().statement().nonce == issued.order.nonce
        try:
            credits = self.market.pay(pid, signed, self.epoch)
        except ProofError:
            late = self.epoch > issued.order.expires_epoch
            assert not mine or late or issued.place in self.paid
            return
        assert mine
        assert credits == PRICE, "the payment differs from the order's price"
        self.paid[issued.place] += 1
        self.credits += credits

    @rule(epochs=st.integers(1, 20))
    def wait(self, epochs: int) -> None:
        self.epoch += epochs
        self.market.book.expire(self.epoch)

    @rule(pid=st.integers(1, 3))
    def die(self, pid: int) -> None:
        self.market.book.release(pid)

    @invariant()
    def nothing_is_paid_twice_and_nothing_is_lost(self) -> None:
        assert all(count == 1 for count in self.paid.values())
        ledger = self.market.ledger
        assert ledger.sponsor_balance("school") + self.credits == 4 * PRICE + 7
        ledger.check({})


TestOrders = OrderBookMachine.TestCase
TestOrders.settings = settings(
    settings.get_profile("runs"), max_examples=12, stateful_step_count=25
)


@pytest.mark.parametrize("cut", [0, 1, 15, 16, 17, 30, 40])
def test_delivery_round_trips_and_rejects_wrong_length(cut: int) -> None:
    payload = pack_response(output=b"o" * 10, claim=b"c" * 8, proof=b"p" * 7)
    parsed = parse_delivery(payload)
    assert parsed is not None
    assert (parsed.output, parsed.claim, parsed.proof) == (b"o" * 10, b"c" * 8, b"p" * 7)
    assert parse_delivery(payload[:cut]) is None
    assert parse_delivery(payload + b"x") is None
    assert parse_delivery(b"\xff" * 64) is None


def test_costs_grow_with_the_batch_and_with_the_tier() -> None:
    shapes = ModelDimensions.of(network().proof_model)
    assert (shapes.macs, shapes.input_cells, shapes.output_cells) == (MACS, 64, 10)
    for tier in Tier:
        costs = [shapes.infer_ns(tier, batch) for batch in (1, 2, 64)]
        assert costs == sorted(set(costs))
    # The cell's reservation (fixed plus per item) covers the cost of the batch.
    for batch in (1, 7, 64):
        fixed, one = shapes.infer_ns(Tier.SUCCINCT, 0), shapes.infer_ns(Tier.SUCCINCT, 1)
        assert fixed + batch * (one - fixed + 1) >= shapes.infer_ns(Tier.SUCCINCT, batch)


def test_costs_scale_with_elements_and_weights() -> None:
    shapes = ModelDimensions.of(network().proof_model)
    assert shapes.weights == MACS, "dense layers alone"
    wide = msgspec.structs.replace(shapes, input_cells=shapes.input_cells + 1_000)
    deep = msgspec.structs.replace(shapes, weights=shapes.weights + 1_000)
    assert wide.run_ns(2) > shapes.run_ns(2)
    for tier in Tier:
        assert wide.check_ns(tier, 2) > shapes.check_ns(tier, 2)
    # Regenerating the secret after a failed audit scales with weights, not batch size.
    more = [
        deep.check_ns(Tier.SECRET_VECTOR, n) - shapes.check_ns(Tier.SECRET_VECTOR, n)
        for n in (1, 64)
    ]
    assert more[0] == more[1] > 0


def test_failed_audit_regenerates_secret_in_same_job(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    made: list[SecretVectors] = []

    def make(model: ProofModel) -> SecretVectors:
        made.append(SecretVectors(model))
        return made[-1]

    monkeypatch.setattr("maxwell.engine.inference.prover_main.SecretVectors", make)
    digest = load_models([ModelConfig(name="digits", onnx=MLP.name)], MLP.parent, tmp_path)[
        "digits"
    ].digest
    worker = Worker(ModelStore(tmp_path), [digest])
    worker.warm_up()
    assert len(made) == 1, "the first secret is created at start-up"
    x = inputs(2)
    parts = sums_of(network().proof_model, x)
    right = b"".join(part.astype("<i8").tobytes() for part in parts)
    parts[0][0, 0] += 1
    wrong = b"".join(part.astype("<i8").tobytes() for part in parts)
    job = Job(kind="audit", digest=digest, input=to_bytes(x), batch=2, buyer_nonce=bytes(32))
    codes: list[str] = []
    counts: list[int] = []
    for sums in (right, wrong, right, wrong, right):
        codes.append(worker.execute(msgspec.structs.replace(job, sums=sums)).code)
        counts.append(len(made))
    assert codes == ["", "MX1706", "", "MX1706", ""]
    assert counts == [1, 2, 2, 3, 3]


@pytest.mark.parametrize("tier", ["T0", "T1", "T3", "T4"])
def test_tier_t1_rejects_multiple_rounds(tier: str) -> None:
    options = {"model": "digits", "inputs": "x.npy", "tier": tier}
    assert parse_proof({**options, "rounds": 1}, what="r").rounds == 1
    if tier != "T1":
        assert parse_proof({**options, "rounds": 2}, what="r").rounds == 2
        return
    with pytest.raises(ConfigError) as caught:
        parse_proof({**options, "rounds": 2}, what="r")
    assert caught.value.code == "MX1012"


def test_model_digest_mismatch_is_rejected(tmp_path: Path) -> None:
    config = ModelConfig(name="digits", onnx=MLP.name, digest="0" * 64)
    with pytest.raises(ConfigError) as caught:
        load_models([config], MLP.parent, tmp_path)
    assert caught.value.code == "MX1731"


def test_a_digest_without_a_file_pins_the_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A stored model whose name equals the pinned digest must not be loaded."""
    monkeypatch.setenv("MAXWELL_DATA_DIR", os.fspath(tmp_path / "data"))
    pinned = "a" * 64
    Model(replace(network(), name=pinned)).save()
    config = ModelConfig(name="digits", digest=pinned)
    with pytest.raises(ProofError) as caught:
        load_models([config], tmp_path, tmp_path / "run")
    assert caught.value.code == "MX1707"
    found = Model(network())
    found.save()
    # The digest is checked even if the store lookup returns a different model.

    def find(*_: object) -> str:
        return found.digest

    monkeypatch.setattr("maxwell.proofs.model_store.ModelStore.find", find)
    with pytest.raises(ConfigError) as other:
        load_models([config], tmp_path, tmp_path / "run")
    assert other.value.code == "MX1731"


@pytest.mark.parametrize("what", ["bomb", "no zip", "npy"])
def test_npz_inputs_are_validated_before_decompression(tmp_path: Path, what: str) -> None:
    path = tmp_path / "x.npz"
    if what == "bomb":
        np.savez_compressed(path, x=np.zeros((INPUT_BYTES_MAX // 64 + 1, 64), np.int8))
        assert path.stat().st_size < INPUT_BYTES_MAX // 100
    elif what == "npy":
        with path.open("wb") as file:
            np.save(file, np.zeros((4, 64)))
    else:
        path.write_bytes(b"PK\3\4 and no more")
    with pytest.raises(ProofError) as caught:
        read_inputs(path, "x", "reward 'r'")
    assert caught.value.code == "MX1705"
