"""Tests that audits detect overspent grants, incorrect refunds and rewritten history.

A simulated daemon (`support.market.receipts.simulated_node`) creates and spends grants, and logs
false events about them.
"""

from __future__ import annotations

import random
import shutil
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path

import pytest

from maxwell.audit.run import Audit, audit_folder
from maxwell.errors import ConfigError
from maxwell.market.grant_limits import Allowance
from maxwell.market.receipts.checkpoint import Checkpoint, read_checkpoint
from maxwell.records.segments import list_segments
from support.market.receipts.reference_auditor import verify_records
from support.market.receipts.reference_verifier import Rejected
from support.market.receipts.simulated_node import SimulatedNode

GRANT = "grant:00aa"
SUB_GRANT = f"{GRANT}.11bb"
GRANT_UJ = 100_000


class GrantNode(SimulatedNode):
    """A simulated daemon that can log arbitrary, including false, grant events."""

    def create_grant(self, credits: int = GRANT_UJ, says: int | None = None) -> None:
        self.ledger.open_grant(GRANT, "a", Allowance(energy_uj=credits))
        self.ledger.grants.open(SUB_GRANT, Allowance(parent=GRANT, energy_uj=credits))
        self.log_event("granted", credits if says is None else says)

    def log_event(self, event: str, credits: int) -> None:
        self.records.event(event, {"grant": GRANT, "account": "a", "credits": credits})

    def call(self, credits: int) -> None:
        self.ledger.hold_call(SUB_GRANT, credits)
        self.ledger.settle_call(SUB_GRANT, credits, credits)
        call = {"process": "p1", "step": "settled", "paid_credits": credits, "grant": SUB_GRANT}
        self.records.event("model_call", call)

    def run(self, account: str = SUB_GRANT, spent: int = 10_000) -> None:
        pid = self.spawn(30_000, account)
        self.spend(pid, spent)
        self.run_epoch(70)
        self.end(pid)
        self.run_epoch()

    def close_grant(self, says: int | None = None) -> None:
        left = GRANT_UJ - self.ledger.grants[GRANT].drawn_uj
        assert self.ledger.close_grant(GRANT, "a") == left
        self.log_event("grant_ended", left if says is None else says)
        self.run_epoch()

    def audit(self, since: str | None = None) -> Audit:
        checkpoint = None if since is None else read_checkpoint(since)
        return audit_folder(self.state, since=checkpoint)


@pytest.fixture
def node(tmp_path: Path) -> GrantNode:
    return GrantNode(tmp_path)


def details(audit: Audit) -> dict[str, str]:
    assert audit.violation is None, audit.violation
    return {check.name: check.detail for check in audit.checks}


def test_grant_is_audited_until_closed(node: GrantNode) -> None:
    node.create_grant()
    node.run()
    node.run(GRANT)
    node.call(5_000)
    node.run_epoch(70)
    assert details(node.audit())["grants"] == "1 active and 0 closed; none is overspent"
    node.stop()
    node.start()  # starts a new segment
    node.run()
    node.close_grant()
    assert details(node.audit())["grants"] == "0 active and 1 closed; none is overspent"
    node.stop()
    verify_records(node.state / "records")


def test_both_auditors_accept_a_raised_grant(node: GrantNode) -> None:
    node.create_grant(says=1_000)
    node.log_event("grant_raised", GRANT_UJ - 1_000)
    node.run()
    node.close_grant()
    details(node.audit())
    node.stop()
    verify_records(node.state / "records")


def test_call_in_flight_at_crash_passes_audit(node: GrantNode) -> None:
    node.create_grant()
    node.run()
    node.ledger.hold_call(SUB_GRANT, 7_000)
    node.run_epoch(70)
    node.kill()
    assert node.ledger.charge_lost() == 7_000
    node.close_grant()
    details(node.audit())


def scenario(*steps: Callable[[GrantNode], object]) -> Callable[[GrantNode], None]:
    def do(node: GrantNode) -> None:
        for step in steps:
            step(node)

    return do


FRAUDS: dict[str, tuple[Callable[[GrantNode], None], str]] = {
    "more was spent than was granted": (
        scenario(lambda n: n.create_grant(says=9_000), GrantNode.run),
        "used 10000 of 9000 credits",
    ),
    "a living process holds more than was granted": (
        scenario(
            lambda n: n.create_grant(says=20_000),
            lambda n: n.spawn(30_000, SUB_GRANT),
            lambda n: n.run_epoch(70),
        ),
        "used 30000 of 20000 credits",
    ),
    "calls cost more than was granted": (
        scenario(lambda n: n.create_grant(says=4_000), lambda n: n.call(5_000)),
        "used 5000 of",
    ),
    "less came back than was left": (
        scenario(GrantNode.create_grant, GrantNode.run, lambda n: n.close_grant(says=80_000)),
        "100000 credits granted, 10000 spent, 80000 refunded",
    ),
    "more came back than was left": (
        scenario(GrantNode.create_grant, GrantNode.run, lambda n: n.close_grant(says=95_000)),
        "100000 credits granted, 10000 spent, 95000 refunded",
    ),
    "a call is counted twice": (
        scenario(
            GrantNode.create_grant,
            lambda n: n.call(5_000),
            lambda n: n.records.event(
                "model_call", {"step": "settled", "paid_credits": 5_000, "grant": SUB_GRANT}
            ),
            GrantNode.close_grant,
        ),
        "100000 credits granted, 10000 spent, 95000 refunded",
    ),
    "more was minted than the cap allowed": (
        scenario(
            lambda n: n.records.event(
                "allowed", {"opening_credits": 10**9, "budget_credits": 0, "power_mw": 1}
            ),
            lambda n: n.run_epoch(70),
            lambda n: n.ledger.mint(800_000, line="power"),
        ),
        "1000800000 credits were minted, but the limit is 1000",
    ),
    "more was minted than the operator allowed": (
        scenario(
            lambda n: n.records.event(
                "allowed", {"opening_credits": 10**9 - 1, "budget_credits": 0, "power_mw": 0}
            ),
        ),
        "1000000000 credits were minted, but the limit is 999999999",
    ),
    "a grant is made twice": (
        scenario(GrantNode.create_grant, lambda n: n.log_event("granted", GRANT_UJ)),
        "was created twice",
    ),
    "a grant is made twice, in two segments": (
        scenario(
            GrantNode.create_grant,
            SimulatedNode.stop,
            SimulatedNode.start,
            lambda n: n.log_event("granted", GRANT_UJ),
        ),
        "was created twice",
    ),
    "a grant ends twice": (
        scenario(
            GrantNode.create_grant, GrantNode.close_grant, lambda n: n.log_event("grant_ended", 5)
        ),
        "was closed twice",
    ),
    "a grant is spent after its end": (
        scenario(
            GrantNode.create_grant, lambda n: n.log_event("grant_ended", GRANT_UJ), GrantNode.run
        ),
        "was charged after it was closed",
    ),
}


@pytest.mark.parametrize("kind", FRAUDS)
def test_false_grant_records_are_detected(kind: str, node: GrantNode) -> None:
    fraud, words = FRAUDS[kind]
    fraud(node)
    node.run_epoch(70)
    violation = node.audit().violation
    assert violation is not None
    assert violation.code == "MX1612"
    assert any(word in violation.message for word in words.split("|")), violation
    node.stop()
    # Stopping refunds a live process's excess lease, which clears that violation.
    is_resolved = node.audit().violation is None
    assert is_resolved == ("living" in kind)
    with nullcontext() if is_resolved else pytest.raises(Rejected):
        verify_records(node.state / "records")


def test_checkpoints_stay_valid_for_unmodified_history(node: GrantNode) -> None:
    rng = random.Random(3)
    saved: list[str] = []
    for _ in range(5):
        node.run_random_workload(rng, 12)
        checkpoint = node.audit().checkpoint
        assert checkpoint is not None
        saved.append(checkpoint)
        if rng.random() < 0.5:
            node.kill()
    node.stop()
    last = node.audit().checkpoint
    assert last is not None
    for checkpoint in [*saved, last]:
        details(node.audit(since=checkpoint))


def test_checkpoint_detects_rewritten_history(tmp_path: Path) -> None:
    """A checkpoint distinguishes two individually valid histories signed with the same key."""
    first, second = (GrantNode(tmp_path / name) for name in ("first", "second"))
    for seed, node in enumerate((first, second)):
        node.run_random_workload(random.Random(seed), 40)
        node.stop()
        details(node.audit())
    saved = first.audit().checkpoint
    violation = second.audit(since=saved).violation
    assert violation is not None
    assert violation.code == "MX1608"
    assert "checkpoint not found in the records" in violation.message


def test_checkpoint_detects_truncated_records(node: GrantNode) -> None:
    """Deletion of the newest segments is detectable only with a checkpoint."""
    node.run_random_workload(random.Random(7), 60)
    node.stop()
    saved = node.audit().checkpoint
    *_, newest = list_segments(node.state / "records")
    shutil.rmtree(node.state / f"records/{newest:06}")
    details(node.audit())
    violation = node.audit(since=saved).violation
    assert violation is not None
    assert f"the records end before segment {newest:06}" in violation.message


def test_forged_checkpoint_is_rejected(node: GrantNode) -> None:
    node.run_random_workload(random.Random(7), 10)
    saved = node.audit().checkpoint
    assert saved is not None
    real = read_checkpoint(saved)
    forged = Checkpoint(real.segment, real.statement[:-1] + bytes([real.statement[-1] ^ 1]))
    violation = node.audit(since=str(forged)).violation
    assert violation is not None
    assert violation.code == "MX1604"


@pytest.mark.parametrize("text", ["", "maxwell-checkpoint:x:", "maxwell-checkpoint:1:?", "{}"])
def test_malformed_checkpoint_is_rejected(text: str) -> None:
    with pytest.raises(ConfigError, match="invalid checkpoint"):
        read_checkpoint(text)
