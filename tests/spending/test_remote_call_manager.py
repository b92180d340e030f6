"""An account's node approves, leases, charges and writes off the calls of other nodes."""

from contextlib import closing
from itertools import count
from types import SimpleNamespace

import pytest

from maxwell.engine.drivers.model_calls.call_scheduler import CallScheduler
from maxwell.gateway.engine.funds.concurrent_shares import COST, ENERGY
from maxwell.market.batch_totals import CostMeter
from maxwell.market.daily_limits import DAY_S
from maxwell.node.rpc.batch_messages import ReportCalls, Reserve
from maxwell.node.services.remote_calls import RemoteCallManager
from maxwell.node.storage.state import PersistentState, RemoteCallsRow
from maxwell.node.storage.usage import UsageTracker
from maxwell.records.call_approvals import (
    SILENCE_S,
    CallAnswer,
    CallAsk,
    CallReport,
    CallUsage,
    PayerLimit,
    Renewal,
)
from maxwell.records.energy_cost_pair import NOTHING, Amount
from support.money_services import J, MoneyServices
from support.spending.parts import TODAY, cost, funded_ledger

HELD = Amount(30, 40)
USED = CallUsage(calls=1, cost_microusd=10, credits=5)


class Home:
    """Holds the account `lab`, with 1,000 credits and 1,000 micro-dollars a day."""

    def __init__(self, store, *, charges_energy=True):
        self.store = store
        self.clock = store.clock
        self.ledger = funded_ledger(self.clock, "lab", "lab@b")
        self.limit(1_000)
        self.persistent = PersistentState(store, SimpleNamespace(written_s=0.0))
        self.usage = UsageTracker(store, clock=self.persistent.clock)
        self.scheduler = CallScheduler(None, self.clock)
        self.charges = []
        self.versions = {}
        self._next_version = count(1)
        self.calls = RemoteCallManager(
            self.ledger,
            self.scheduler,
            self.persistent,
            self.usage,
            charges_energy=charges_energy,
            on_charged=lambda _batch, _job, _share, used: self.charges.append(used),
            has_charges=lambda batch: batch == "tasks",
        )

    def limit(self, microusd):
        self.ledger.daily_limits.set_limit("lab", microusd)

    def plan_runaways(self, microusd):
        """Sets the cost from which a task of the batch `tasks` is a runaway."""
        self.ledger.batch_totals.meters["tasks"] = CostMeter(0, runaway_microusd=microusd)

    def report(self, *asks, share="s", **fields):
        self.versions[share] = version = next(self._next_version)
        return self.calls.report("lab", CallReport(share, version, asks=asks, **fields))

    def renews(self, share="s"):
        return self.calls.renew([Renewal(share, self.versions[share])]) == {share}

    def wait(self, seconds):
        self.clock.advance(seconds)
        self.calls.poll()

    @property
    def held(self):
        ledger = self.ledger
        return Amount(ledger.held_remotely["lab"], ledger.daily_limits.held_remotely["lab"])

    @property
    def spent(self):
        ledger = self.ledger
        return Amount(1_000 - ledger.held("lab"), ledger.daily_limits.spent_microusd("lab"))

    @property
    def bills(self):
        """The calls, cost and unconfirmed cost of each day."""
        self.store.commit()
        return [
            (row.model_calls, row.model_cost_microusd, row.unconfirmed_microusd)
            for _, row in sorted(self.usage.days.load().items())
        ]

    @property
    def rows(self):
        self.store.commit()
        return self.persistent.remote_calls.load()


def ask(amount, number=1, *, may_wait=True, **options):
    return CallAsk(number, amount, amount, None, may_wait, **options)


@pytest.fixture
def home(store):
    return Home(store)


# Approvals.


def test_approval_is_repeated_and_held_until_its_node_has_it(home):
    for _ in range(2):
        answer = home.report(ask(HELD), held=Amount(1, 2), in_flight=1)
        assert (answer.amounts, answer.ceiling_credits) == ({1: HELD}, 1_000)
        assert answer.limits == {"daily": PayerLimit(1_000)}
        assert home.held == HELD + Amount(1, 2)
    assert home.report(used=USED).amounts == {}
    assert (home.held, home.spent, home.bills) == (NOTHING, USED.amount, [(1, 10, 0)])


@pytest.mark.parametrize("amount", [cost(1_001), Amount(901, 0)])
def test_call_beyond_a_limit_is_denied_and_gets_no_lease(home, amount):
    answer = home.report(ask(amount), lease=HELD)
    assert (answer.amounts, answer.lease) == ({1: None}, None)
    assert "account 'lab'" in answer.limits["daily"].text
    assert home.report().amounts == {}


def test_lower_limit_does_not_withdraw_an_approval(home):
    home.report(ask(HELD))
    home.limit(1)
    assert home.report(ask(HELD)).amounts == {1: HELD}


def test_immediate_offer_does_not_wait_for_other_calls(home):
    home.report(share="busy", held=cost(600), in_flight=1)
    assert home.report(ask(cost(700), may_wait=False)).amounts == {1: None}


def test_exceeded_limit_allows_a_free_call(home):
    home.report(used=CallUsage(1, 1_200))
    assert home.report(ask(NOTHING)).amounts == {1: NOTHING}


def test_call_must_fit_the_total_too(home):
    home.ledger.batch_totals.open("tasks", 500, 0)
    home.report(share="other", batch="tasks", held=HELD)
    limits = home.report(batch="tasks").limits
    assert limits == {"total": PayerLimit(460, "", 40), "daily": PayerLimit(960)}
    assert home.report(ask(cost(501), may_wait=False), batch="tasks").amounts == {1: None}


def test_job_adds_its_own_credits_to_those_of_the_account(home):
    for _ in range(2):
        assert home.report(ask(Amount(950)), own_credits=50).amounts == {1: Amount(950)}
        assert home.held == Amount(900)


@pytest.mark.parametrize("is_dollar_payer", [False, True])
def test_energy_that_is_only_counted_needs_no_credits(store, is_dollar_payer):
    home = Home(store, charges_energy=is_dollar_payer)
    if is_dollar_payer:
        home.ledger.dollar_payers.put("lab", "lab@b", 0)
    answer = home.report(ask(Amount(5_000, 1)), used=USED, lease=Amount(9_000, 2))
    assert (answer.amounts, answer.lease) == ({1: Amount(5_000, 1)}, Amount(9_000, 2))
    assert (answer.ceiling_credits, home.held, home.spent) == (None, cost(2), cost(10))


def test_waiting_call_keeps_its_place_and_recalls_leases(home):
    home.report(share="busy", held=cost(600), in_flight=1)
    for share in ("s", "later", "s"):
        home.clock.advance(1)
        answer = home.report(ask(cost(700)), share=share, lease=HELD)
        assert (answer.amounts, answer.lease) == ({}, None)
    assert home.report(share="busy", lease=HELD).lease is None
    assert home.report(ask(cost(700))).amounts == {1: cost(700)}
    home.report(share="later")
    assert home.report(share="busy", lease=HELD).lease == HELD


def test_discarded_trials_count_once_against_dollar_limits(home):
    for microusd in (30, 30, 20):
        home.report(discarded_microusd=microusd)
    assert home.scheduler.limit("lab", ENERGY).waste.lost(home.clock.now_ns) == 0
    assert home.scheduler.limit("lab/day", COST).waste.lost(home.clock.now_ns) == 30
    for _ in range(2):
        home.wait(DAY_S / 2)
        home.report(discarded_microusd=30)
    assert home.scheduler.limit("lab/day", COST).waste.lost(home.clock.now_ns) == 0


# Leases.


def test_lease_is_at_most_half_of_an_equal_part_of_each_limit(home):
    home.ledger.batch_totals.open("tasks", 2_000, 0)
    home.report(share="other")
    answer = home.report(batch="tasks", held=cost(40), lease=Amount(9_000, 9_000))
    assert answer.lease == home.held == Amount(900 // 4, 1_000 // 4)


@pytest.mark.parametrize(("held", "lease"), [(999, cost(500)), (1_000, None)])
def test_only_a_report_lowers_a_hold_and_a_full_limit_leases_nothing(home, held, lease):
    assert home.report(held=cost(held), lease=cost(1_000)).lease == lease
    assert home.held == cost(held)


@pytest.mark.parametrize(("microusd", "lease"), [(500, cost(500)), (501, None)])
def test_lease_must_cover_the_calls_that_are_approved_with_it(home, microusd, lease):
    assert home.report(ask(cost(microusd)), lease=cost(1_000)).lease == lease


def test_job_that_waits_for_its_own_calls_gets_no_lease(home):
    answer = home.report(ask(cost(700)), held=cost(400), in_flight=1, lease=cost(500))
    assert (answer.amounts, answer.lease) == ({}, None)


def test_batch_whose_tasks_cannot_be_charged_gets_no_lease(home):
    assert home.report(batch="plain", held=HELD, lease=HELD).lease is None
    assert not home.renews()


@pytest.mark.parametrize(("limit", "is_renewed"), [(120, True), (119, False), (40, False)])
def test_lease_is_renewed_only_while_the_limit_can_spare_it(home, limit, is_renewed):
    home.report(lease=HELD)
    home.limit(limit)
    assert home.renews() == is_renewed


def test_renewal_needs_the_latest_report_and_a_hold_that_was_not_written_off(home):
    home.report(share="empty")
    assert not home.renews("empty")
    home.report(lease=HELD)
    assert not home.calls.renew([Renewal("s", home.versions["s"] - 1)])
    for _ in range(2):
        home.wait(SILENCE_S)
        assert home.renews()
    home.wait(SILENCE_S + 1)
    assert not home.renews()


@pytest.mark.parametrize("expected", [None, 10])
def test_new_daily_limit_ends_the_renewals_of_a_soft_job(home, expected):
    home.limit(None)
    home.report(ask(cost(1), expected_microusd=expected), lease=HELD)
    assert home.renews()
    home.limit(1_000)
    assert home.renews() == (expected is None)


def test_released_funds_exclude_what_was_spent(home):
    released = []
    home.calls.on_released = lambda _payer, _batch, amount: released.append(amount)
    home.report(held=HELD)
    home.report(used=USED, held=Amount(1, 2))
    home.calls.finish("s", "lab", USED)
    assert released == [Amount(24, 28), Amount(1, 2)]


# Runaway tasks.


def test_call_of_a_runaway_is_delayed_until_its_patience_ends(home):
    home.plan_runaways(USED.cost_microusd)
    for after_s, amounts, delayed in ((0, {}, (1,)), (1.999, {}, (1,)), (0.001, {1: HELD}, ())):
        home.clock.advance(after_s)
        answer = home.report(ask(HELD, patience_ms=2_000), batch="tasks", used=USED)
        assert (answer.amounts, answer.delayed) == (amounts, delayed)


@pytest.mark.parametrize(
    ("runaway_microusd", "patience_ms"), [(11, 2_000), (10, 0)], ids=["cheap", "impatient"]
)
def test_call_of_a_cheap_or_impatient_task_is_not_delayed(home, runaway_microusd, patience_ms):
    home.plan_runaways(runaway_microusd)
    answer = home.report(ask(HELD, patience_ms=patience_ms), batch="tasks", used=USED)
    assert (answer.amounts, answer.delayed) == ({1: HELD}, ())


def test_call_that_waits_for_funds_is_not_reported_as_a_runaway(home):
    home.report(share="busy", held=cost(600), in_flight=1)
    answer = home.report(ask(cost(700), patience_ms=2_000), batch="tasks", used=USED)
    assert (answer.amounts, answer.delayed) == ({}, ())


def test_task_loses_its_lease_once_it_is_a_runaway(home):
    assert home.report(batch="tasks", used=USED, lease=HELD).lease == HELD
    assert home.renews()
    home.plan_runaways(USED.cost_microusd)
    assert not home.renews()
    assert home.report(batch="tasks", used=USED, lease=HELD).lease is None


# Charges.


@pytest.mark.parametrize("version", [1, 2])
def test_late_or_repeated_report_is_ignored(home, version):
    home.report(held=HELD)
    home.report(held=HELD)
    assert home.calls.report("lab", CallReport("s", version)) == CallAnswer()
    assert home.held == HELD
    assert home.rows["s"].version == 1, "a report that changes nothing needs no write"


def test_charges_never_fall(home):
    for used in (USED, USED, CallUsage()):
        home.report(used=used)
    assert home.spent == USED.amount


@pytest.mark.parametrize(("withheld", "paid"), [(998, 2), (1_001, 0)])
def test_adopter_does_not_charge_the_share_of_the_home(home, withheld, paid):
    home.ledger.withheld["lab"] = withheld
    home.report(used=USED)
    assert home.spent.energy_uj == paid


def test_group_of_reports_is_posted_once_but_limited_at_once(home):
    with home.calls.one_posting():
        home.report(used=USED)
        home.report(share="other", used=USED)
        assert (home.spent, home.bills) == (Amount(10, 20), [])
    assert home.bills == [(2, 20, 0)]


@pytest.mark.parametrize("end", [{"held": HELD}, {"lease": NOTHING}])
def test_task_is_charged_when_its_lease_begins_and_ends(home, end):
    home.report(used=CallUsage(1), lease=HELD, in_flight=1)
    home.report(used=CallUsage(2), lease=HELD)
    home.report(used=CallUsage(3), **end)
    assert home.charges == [CallUsage(1), CallUsage(3)]


def test_final_bill_includes_the_sandboxes_and_leaves_no_state(home):
    for share in ("s", "s/1", "s/2"):
        home.report(share=share, used=USED, held=HELD)
    home.calls.finish("s/1", "lab", USED)
    home.calls.finish("s", "lab", CallUsage(3, 30, credits=15))
    assert (home.held, home.spent, home.bills) == (NOTHING, Amount(20, 40), [(4, 40, 0)])
    assert home.rows == {}
    assert not any(one for one in vars(home.calls).values() if isinstance(one, dict))


def test_attempt_without_calls_causes_no_write(home):
    home.store.commit()
    home.report()
    home.calls.finish("s", "lab", CallUsage())
    assert not home.store.is_changed


def test_bill_needs_no_earlier_report(home):
    home.calls.finish("s", "lab", USED)
    assert (home.spent, home.charges) == (USED.amount, [USED])


# Silent and lost nodes.


@pytest.mark.parametrize(
    ("fields", "bill"), [({"held": HELD}, (0, 40, 40)), ({"in_flight": 2}, (2, 0, 0))]
)
def test_each_silent_attempt_is_written_off_at_its_own_time(home, fields, bill):
    home.report(**fields)
    home.wait(5)
    home.report(share="later", **fields)
    home.wait(SILENCE_S - 5)
    assert home.bills == []
    home.wait(1)
    assert (home.bills, home.charges[-1]) == ([bill], CallUsage(*bill))
    home.wait(5)
    assert home.rows["later"].lost_day == TODAY


def test_silence_is_checked_at_most_once_a_second(home):
    home.report(held=HELD)
    home.wait(SILENCE_S)
    home.wait(0.5)
    assert home.spent == NOTHING
    home.wait(0.5)
    assert home.spent == cost(40)


@pytest.mark.parametrize("has_idle_attempt", [False, True])
def test_silence_is_checked_when_the_oldest_hold_expires(home, has_idle_attempt):
    if has_idle_attempt:
        home.report(share="idle")
        home.clock.advance(SILENCE_S + 1)
    else:
        home.wait(0)
        home.wait(0.5)
    home.report(held=HELD)
    for seconds in (0, SILENCE_S - 0.25, 0.5):
        home.wait(seconds)
    assert home.spent == cost(40)


def test_idle_attempt_keeps_its_part_of_a_limit(home):
    home.report(share="idle")
    home.wait(SILENCE_S + 1)
    assert home.report(lease=cost(1_000)).lease == cost(250)


@pytest.mark.parametrize("used", [CallUsage(), USED])
def test_waiting_call_of_a_silent_attempt_leaves_the_queue(home, used):
    home.report(share="busy", held=cost(600), in_flight=1)
    home.report(ask(cost(700)), used=used)
    home.wait(SILENCE_S + 1)
    assert home.report(share="new", lease=HELD).lease == HELD
    assert [share for share, row in home.rows.items() if row.lost_day] == ["busy"]


@pytest.mark.parametrize(
    ("days", "bills"), [(0, [(1, 10, 0)]), (1, [(0, 0, 0), (1, 10, 0)])], ids=["today", "tomorrow"]
)
def test_report_corrects_a_write_off_on_its_day(home, days, bills):
    home.report(held=HELD, in_flight=1)
    home.wait(SILENCE_S + 1)
    assert (home.held, home.spent) == (Amount(30, 0), cost(40))
    home.wait(days * DAY_S)
    with home.calls.one_posting():
        home.report(used=USED, lease=cost(7))
    assert (home.held, home.spent, home.bills) == (cost(7), USED.amount, bills)
    assert home.charges[-1] == USED


def test_write_off_is_corrected_after_the_date_steps_back(home):
    home.report(held=HELD)
    home.wait(SILENCE_S + 1)
    home.ledger.daily_limits.clock = lambda: TODAY * DAY_S - 1
    home.calls.finish("s", "lab", USED)
    assert (home.held, home.spent) == (NOTHING, USED.amount)


@pytest.mark.parametrize("silent_s", [0, SILENCE_S + 1])
@pytest.mark.parametrize("share", ["s", "s/1"])
def test_lost_attempt_pays_once_for_all_that_it_held(home, share, silent_s):
    home.report(share=share, used=USED, held=HELD, in_flight=1)
    home.wait(silent_s)
    home.calls.finish("s", "lab", None)
    assert (home.held, home.spent, home.bills) == (NOTHING, USED.amount + HELD, [(2, 50, 40)])


@pytest.mark.parametrize(
    ("fields", "held", "lease"),
    [
        ({}, NOTHING, 500),
        ({"in_flight": 1}, NOTHING, 250),
        ({"held": HELD}, HELD, 240),
        ({"held": HELD, "lost_day": TODAY}, Amount(30, 0), 500),
    ],
)
def test_holds_come_and_go_with_their_ledger(home, fields, held, lease):
    home.calls.put("imported", RemoteCallsRow("lab", **fields))
    home.calls.put("adopted", RemoteCallsRow("lab@b"))
    assert home.held == held
    assert home.report(lease=cost(1_000)).lease == cost(lease)
    home.calls.drop("")
    assert (home.held, home.calls.payers) == (NOTHING, {"adopted": "lab@b"})


def test_lease_lasts_only_as_long_as_the_reservation_of_its_job(tmp_path):
    with closing(MoneyServices(tmp_path, 10 * J)) as node:
        reservations = node.reservations
        (share,) = reservations.handle(Reserve("default", J)).credits
        group = [
            Renewal("ended", 1),
            CallReport("ended", 2, asks=(ask(HELD),)),
            CallReport(share, 1, lease=HELD),
        ]
        renewal, denial, answer = reservations.approve(ReportCalls(group)).answers
        assert (renewal, denial, answer.lease) == (False, CallAnswer({1: None}), HELD)
        reservations.finish_revoked()
        assert reservations.approve(ReportCalls([Renewal(share, 1)])).answers == [True]
        node.grants.revoke(node.grants.records()[0].id)
        reservations.finish_revoked()
        assert node.ledger.daily_limits.spent_microusd("default") == HELD.cost_microusd
