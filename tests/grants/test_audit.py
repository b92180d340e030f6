"""Tests that audits detect overspent grants, incorrect refunds and rewritten history.

A simulated daemon (`receipts.a_node`) creates and spends grants, and logs false events about them.
"""

from __future__ import annotations

import random
import shutil
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path

import pytest

from maxwell.errors import ConfigError
from maxwell.market.allowances import Allowance
from maxwell.records.segments import segments_in
from maxwell.token.audit import Audit, audit_folder
from maxwell.token.checkpoint import Checkpoint, read_checkpoint
from receipts.a_node import ANode
from receipts.node_oracle import verify_records
from receipts.oracle import Rejected

GRANT = "grant:00aa"
PART = f"{GRANT}.11bb"
WHOLE = 100_000


class Granting(ANode):
    """A simulated daemon that can log arbitrary, including false, grant events."""

    def make(self, credits: int = WHOLE, says: int | None = None) -> None:
        self.ledger.open_grant(GRANT, "a", Allowance(energy_uj=credits))
        self.ledger.grants.open(PART, Allowance(parent=GRANT, energy_uj=credits))
        self.tell("granted", credits if says is None else says)

    def tell(self, event: str, credits: int) -> None:
        self.records.event(event, {"grant": GRANT, "account": "a", "credits": credits})

    def call(self, credits: int) -> None:
        self.ledger.hold_call(PART, credits)
        self.ledger.settle_call(PART, credits, credits)
        call = {"process": "p1", "step": "settled", "paid_credits": credits, "grant": PART}
        self.records.event("model_call", call)

    def run(self, account: str = PART, spent: int = 10_000) -> None:
        pid = self.spawn(30_000, account)
        self.spend(pid, spent)
        self.turn(70)
        self.end(pid)
        self.turn()

    def finish(self, says: int | None = None) -> None:
        left = WHOLE - self.ledger.grants[GRANT].drawn_uj
        assert self.ledger.close_grant(GRANT, "a") == left
        self.tell("grant_ended", left if says is None else says)
        self.turn()

    def audit(self, since: str | None = None) -> Audit:
        checkpoint = None if since is None else read_checkpoint(since)
        return audit_folder(self.state, since=checkpoint)


@pytest.fixture
def node(tmp_path: Path) -> Granting:
    return Granting(tmp_path)


def details(audit: Audit) -> dict[str, str]:
    assert audit.violation is None, audit.violation
    return {check.name: check.detail for check in audit.checks}


def test_a_grant_is_followed_to_its_end(node: Granting) -> None:
    node.make()
    node.run()
    node.run(GRANT)
    node.call(5_000)
    node.turn(70)
    assert details(node.audit())["grants"] == "1 stand and 0 have ended: none was overspent"
    node.stop()
    node.start()  # starts a new segment
    node.run()
    node.finish()
    assert details(node.audit())["grants"] == "0 stand and 1 have ended: none was overspent"
    node.stop()
    verify_records(node.state / "records")


def test_a_call_in_flight_at_a_kill_is_known_to_the_books_alone(node: Granting) -> None:
    node.make()
    node.run()
    node.ledger.hold_call(PART, 7_000)
    node.turn(70)
    node.kill()
    assert node.ledger.charge_lost() == 7_000
    node.finish()
    details(node.audit())


def lie(*steps: Callable[[Granting], object]) -> Callable[[Granting], None]:
    def do(node: Granting) -> None:
        for step in steps:
            step(node)

    return do


FRAUDS: dict[str, tuple[Callable[[Granting], None], str]] = {
    "more was spent than was granted": (
        lie(lambda n: n.make(says=9_000), Granting.run), "9999 credits were spent|10000 credits"
    ),
    "a living process holds more than was granted": (
        lie(lambda n: n.make(says=20_000), lambda n: n.spawn(30_000, PART), lambda n: n.turn(70)),
        "30000 credits were spent, granted were 20000",
    ),
    "calls cost more than was granted": (
        lie(lambda n: n.make(says=4_000), lambda n: n.call(5_000)), "5000 credits were spent"
    ),
    "less came back than was left": (
        lie(Granting.make, Granting.run, lambda n: n.finish(says=80_000)), "80000 of 100000"
    ),
    "more came back than was left": (
        lie(Granting.make, Granting.run, lambda n: n.finish(says=95_000)), "95000 of 100000"
    ),
    "a call is counted twice": (
        lie(
            Granting.make,
            lambda n: n.call(5_000),
            lambda n: n.records.event(
                "model_call", {"step": "settled", "paid_credits": 5_000, "grant": PART}
            ),
            Granting.finish,
        ),
        "95000 of 100000 credits came back, and 10000 were spent",
    ),
    "more was minted than the cap allowed": (
        lie(
            lambda n: n.records.event(
                "allowed", {"opening_credits": 10**9, "budget_credits": 0, "power_mw": 1}
            ),
            lambda n: n.turn(70),
            lambda n: n.ledger.mint(800_000, line="power"),
        ),
        "1000800000 credits were minted, and at most 1000",
    ),
    "more was minted than the operator allowed": (
        lie(
            lambda n: n.records.event(
                "allowed", {"opening_credits": 10**9 - 1, "budget_credits": 0, "power_mw": 0}
            ),
        ),
        "1000000000 credits were minted, and at most 999999999 were allowed",
    ),
    "a grant is made twice": (
        lie(Granting.make, lambda n: n.tell("granted", WHOLE)), "a second time"
    ),
    "a grant is made twice, in two segments": (
        lie(Granting.make, ANode.stop, ANode.start, lambda n: n.tell("granted", WHOLE)),
        "is made a second time",
    ),
    "a grant ends twice": (
        lie(Granting.make, Granting.finish, lambda n: n.tell("grant_ended", 5)), "ends a second"
    ),
    "a grant is spent after its end": (
        lie(Granting.make, lambda n: n.tell("grant_ended", WHOLE), Granting.run),
        "was spent after its end",
    ),
}  # fmt: skip


@pytest.mark.parametrize("kind", FRAUDS)
def test_a_node_that_lies_about_grants_is_found_out(kind: str, node: Granting) -> None:
    fraud, words = FRAUDS[kind]
    fraud(node)
    node.turn(70)
    violation = node.audit().violation
    assert violation is not None
    assert violation.code == "MX1612"
    assert any(word in violation.message for word in words.split("|")), violation
    node.stop()
    # Stopping refunds a live process's excess lease, which clears that violation.
    is_mended = node.audit().violation is None
    assert is_mended == ("living" in kind)
    with nullcontext() if is_mended else pytest.raises(Rejected):
        verify_records(node.state / "records")


def test_a_checkpoint_holds_as_long_as_nothing_is_rewritten(node: Granting) -> None:
    draw = random.Random(3)
    kept: list[str] = []
    for _ in range(5):
        node.live(draw, 12)
        checkpoint = node.audit().checkpoint
        assert checkpoint is not None
        kept.append(checkpoint)
        if draw.random() < 0.5:
            node.kill()
    node.stop()
    last = node.audit().checkpoint
    assert last is not None
    for checkpoint in [*kept, last]:
        details(node.audit(since=checkpoint))


def test_a_past_that_was_rewritten_is_found_out(tmp_path: Path) -> None:
    """A checkpoint distinguishes two individually valid histories signed with the same key."""
    first, second = (Granting(tmp_path / name) for name in ("first", "second"))
    for seed, node in enumerate((first, second)):
        node.live(random.Random(seed), 40)
        node.stop()
        details(node.audit())
    kept = first.audit().checkpoint
    violation = second.audit(since=kept).violation
    assert violation is not None
    assert violation.code == "MX1608"
    assert "is not in the records" in violation.message


def test_records_that_were_cut_are_found_out(node: Granting) -> None:
    """Deletion of the newest segments is detectable only with a checkpoint."""
    node.live(random.Random(7), 60)
    node.stop()
    kept = node.audit().checkpoint
    *_, newest = segments_in(node.state / "records")
    shutil.rmtree(node.state / f"records/{newest:06}")
    details(node.audit())
    violation = node.audit(since=kept).violation
    assert violation is not None
    assert f"the records end before segment {newest:06}" in violation.message


def test_a_checkpoint_is_signed(node: Granting) -> None:
    node.live(random.Random(7), 10)
    kept = node.audit().checkpoint
    assert kept is not None
    real = read_checkpoint(kept)
    forged = Checkpoint(real.segment, real.statement[:-1] + bytes([real.statement[-1] ^ 1]))
    violation = node.audit(since=str(forged)).violation
    assert violation is not None
    assert violation.code == "MX1604"


@pytest.mark.parametrize("text", ["", "maxwell-checkpoint:x:", "maxwell-checkpoint:1:?", "{}"])
def test_what_is_no_checkpoint_is_called_so(text: str) -> None:
    with pytest.raises(ConfigError, match="not a checkpoint"):
        read_checkpoint(text)
