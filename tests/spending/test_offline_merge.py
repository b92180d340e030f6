"""A returning home adds its offline spending to its adopter's, and counts each bill once."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from maxwell.batch.core.template import BatchTemplate
from maxwell.gateway.shared.conversation_state import ConversationState
from maxwell.market.daily_limits import DailySpend
from maxwell.market.grant_limits import Allowance
from maxwell.node.replication.merge import merge, merged_total
from maxwell.node.replication.replica import Replica, ReplicatedTotal
from maxwell.node.services.reservations import HOLDER
from maxwell.node.storage.state import AccountRow, GrantRow, RemoteCallsRow
from maxwell.records.api.daily_usage import UsageRow, usage_key
from maxwell.records.call_approvals import CallUsage
from support.spending.parts import job_config

GRANT = "grant:g"
USAGE = usage_key("1970-01-02", "lab")


def ledger(*, default=100, lab=100, floor=None, **fields):
    accounts = {"lab": AccountRow(1, 0, floor_credits=floor)}
    return Replica(balances={"default": default, "lab": lab}, accounts=accounts, **fields)


def with_grant(credits=100, holder="ann", **allowance):
    replica = ledger(grants={GRANT: GrantRow("lab", holder)})
    replica.allowances[GRANT] = Allowance(**allowance)
    replica.balances[GRANT] = credits
    return replica


def merged(*sides):
    return merge(*sides)[0]


@pytest.mark.parametrize(
    ("spent", "balances", "overdrawn"),
    [
        (90, (10, 100, 100), set()),
        (100, (0, 100, 100), set()),
        (200, (0, 0, 100), {GRANT}),
        (300, (0, 0, 0), {GRANT, "lab"}),
        (302, (0, 0, 0), {GRANT, "lab", "default"}),
    ],
)
def test_overdraft_goes_to_the_payer_and_then_to_default(spent, balances, overdrawn):
    each = with_grant(100 - spent // 2)
    result, names = merge(with_grant(), each, each)
    assert result.balances == dict(zip((GRANT, "lab", "default"), balances, strict=True))
    assert names == overdrawn


@pytest.mark.parametrize(("theirs", "spent"), [(30, 40), (5, 20)])
def test_spending_of_a_grant_adds_up_and_never_falls(theirs, spent):
    sides = (with_grant(drawn_uj=units, spent_microusd=units) for units in (10, 20, theirs))
    assert merged(*sides).allowances[GRANT] == Allowance(drawn_uj=spent, spent_microusd=spent)


@pytest.mark.parametrize("field", ["unconfirmed_uj", "unconfirmed_microusd"])
@pytest.mark.parametrize(("theirs", "result"), [(30, 40), (0, 20)], ids=["added", "not stored"])
def test_unconfirmed_part_of_a_grant_adds_up_like_its_spending(field, theirs, result):
    sides = (with_grant(**{field: units}) for units in (10, 20, theirs))
    assert merged(*sides).allowances[GRANT] == Allowance(**{field: result})


@pytest.mark.parametrize(("ours", "theirs"), [(5, 9), (9, 5), (None, 9)])
def test_either_side_can_raise_a_limit(ours, theirs):
    sides = (with_grant(cost_microusd=limit) for limit in (5, ours, theirs))
    assert merged(*sides).allowances[GRANT].cost_microusd == 9


@pytest.mark.parametrize(
    ("sides", "is_revoked"),
    [
        ((with_grant(), with_grant(is_revoked=True), with_grant()), True),
        ((with_grant(), with_grant(), with_grant(is_revoked=True)), True),
        ((with_grant(), with_grant(), ledger(lab=200)), True),
        ((ledger(lab=200), with_grant(), ledger(lab=200)), False),
        ((ledger(lab=200), ledger(lab=200), with_grant()), False),
    ],
)
def test_either_side_can_make_or_end_a_grant(sides, is_revoked):
    assert merged(*sides).allowances[GRANT].is_revoked == is_revoked


def test_payer_is_charged_for_a_grant_that_the_home_has_closed():
    assert merged(with_grant(), ledger(lab=200), with_grant(70)) == ledger(lab=170)


def test_adopter_decides_on_reservations():
    base, theirs = with_grant(100, HOLDER), with_grant(70, HOLDER)
    result = merged(base, with_grant(90, HOLDER, is_revoked=True), theirs)
    assert (result.balances[GRANT], result.allowances) == (70, theirs.allowances)
    assert merged(base, base, ledger(lab=200)) == ledger(lab=200)
    assert merged(base, with_grant(90, HOLDER, drawn_uj=10), theirs).balances[GRANT] == 60


def test_account_stays_unless_it_was_closed_and_is_unused():
    closed = Replica(balances={"default": 200})
    for sides in ((closed, ledger()), (ledger(), closed)):
        assert merged(ledger(), *sides) == closed
        assert merged(closed, *sides) == ledger()
        assert "lab" in merged(ledger(), *sides, {"lab"}).accounts


@pytest.mark.parametrize("floors", [(1, 2, 1), (1, 1, 2)])
def test_account_keeps_its_latest_floor(floors):
    assert merged(*(ledger(floor=floor) for floor in floors)) == ledger(floor=2)


@pytest.mark.parametrize(("base", "credits", "paid"), [(ledger(), 90, 10), (Replica(), 180, 20)])
def test_bill_counts_once_unless_the_ledgers_are_unrelated(base, credits, paid):
    rows = {USAGE: UsageRow(paid_credits=10)}
    each = ledger(lab=90, usage=rows, billed=rows)
    result = merged(base, each, each)
    assert (result.balances["lab"], result.usage[USAGE].paid_credits) == (credits, paid)


@pytest.mark.parametrize(
    ("base", "ours", "theirs", "result"),
    [
        (None, UsageRow(), None, UsageRow()),
        (None, None, UsageRow(unconfirmed_microusd=5), UsageRow(unconfirmed_microusd=5)),
        (None, None, UsageRow(basic_income_credits=5), UsageRow(basic_income_credits=5)),
        (UsageRow(paid_credits=5), None, UsageRow(paid_credits=5), None),
        (UsageRow(unconfirmed_microusd=5), UsageRow(), UsageRow(), UsageRow()),
        (None, None, UsageRow(unconfirmed_credits=5), UsageRow(unconfirmed_credits=5)),
        (UsageRow(unconfirmed_credits=5), UsageRow(), UsageRow(), UsageRow()),
    ],
)
def test_usage_gains_the_changes_of_the_adopter(base, ours, theirs, result):
    sides = (ledger(usage={USAGE: row} if row else {}) for row in (base, ours, theirs))
    assert merged(*sides).usage.get(USAGE) == result


@pytest.mark.parametrize(
    ("ours", "theirs", "their_bills", "result"),
    [
        (DailySpend(1, 900, 60), DailySpend(1, 500, 70), 30, DailySpend(1, 900, 80)),
        (DailySpend(1, 500, 60), DailySpend(1, 900, 40), 0, DailySpend(1, 900, 60)),
        (DailySpend(1, 500, 60), DailySpend(1, 500, 40), -10, DailySpend(1, 500, 50)),
        (DailySpend(2, 500, 5), DailySpend(1, 500, 70), 0, DailySpend(2, 500, 5)),
        (DailySpend(1, 500, 60), DailySpend(2, 500, 7), 0, DailySpend(2, 500, 7)),
    ],
)
def test_daily_spending_falls_only_by_corrected_bills(ours, theirs, their_bills, result):
    sides = [ledger(daily={"lab": row}) for row in (DailySpend(1, 500, 50), ours, theirs)]
    sides[-1].billed[USAGE] = UsageRow(model_cost_microusd=their_bills)
    assert merged(*sides).daily["lab"] == result


def with_total(spent, submitted_s=1.0):
    return Replica(
        batches={"b": BatchTemplate(job_config(), Path("/"), submitted_s)},
        totals={} if spent is None else {"b": ReplicatedTotal(1_000, spent)},
    )


@pytest.mark.parametrize(
    ("spent", "result"),
    [
        ((10, 20, 40), 50),
        ((None, 20, 40), 40),
        ((None, 20, None), 20),
        ((10, None, 40), 40),
        ((0, 20, None), 20),
    ],
)
def test_spending_of_a_batch_adds_up(spent, result):
    assert merged_total("b", *map(with_total, spent)) == result


@pytest.mark.parametrize("ours", [with_total(90, 2.0), replace(with_total(90), batches={})])
def test_total_of_another_batch_with_the_same_name_does_not_count(ours):
    assert merged_total("b", with_total(10), ours, with_total(40)) == 40


def test_remote_calls_count_against_a_total_once():
    ours = with_total(20)
    ours.calls["s"] = RemoteCallsRow("lab", "b", used=CallUsage(1, 3))
    ours.calls["t"] = RemoteCallsRow("lab", "other", used=CallUsage(1, 5))
    assert merged_total("b", with_total(10), ours, with_total(40)) == 47


@pytest.mark.parametrize(
    ("spent", "result"), [((10, 7, 10), 7), ((10, 7, 30), 30), ((10, None, 10), 10)]
)
def test_home_corrects_a_conversation_unless_the_adopter_has_continued_it(spent, result):
    key = f"{GRANT}/key/#1"
    sides = [with_grant() for _ in spent]
    for side, microusd in zip(sides, spent, strict=True):
        side.conversations["grant:ended/key/#1"] = ConversationState(1)
        if microusd is not None:
            side.conversations[key] = ConversationState(1, spent_microusd=microusd)
    assert merged(*sides).conversations == {key: ConversationState(1, spent_microusd=result)}
