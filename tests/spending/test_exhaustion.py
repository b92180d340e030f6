"""A command is stopped once a limit is exhausted, and goes on if its calls may still fit."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from maxwell.config.schema import SandboxConfig
from maxwell.engine.direct.usage_counters import CommandSlot
from maxwell.engine.drivers.model_calls.exhaustion import Exhaustion
from maxwell.engine.drivers.model_calls.funds import CallDollars, CallEnergy
from maxwell.engine.drivers.model_calls.retries import REFUSED_NS, REPEATS_MIN
from maxwell.gateway.engine.call_state import Call
from maxwell.gateway.engine.funds.budget import Purse, Reservation
from maxwell.market.payer_limits import RemoteLimits
from maxwell.records.call_approvals import PayerLimit
from maxwell.records.energy_cost_pair import NOTHING, Amount
from maxwell.records.model_bill import UNCOUNTED, CallStep, Loop
from support.spending.parts import CALL, ManualClock, cost, funded_ledger, job_entry, request

LIMIT = 100
DAILY = {"daily": PayerLimit(LIMIT, "the daily limit is reached")}


class Command:
    """A running command with 100 credits. `limits` are those that it shares with other jobs."""

    def __init__(self, mode="node", limits=None, *, is_paid=False, **options):
        self.entry = entry = job_entry(funds_uj=LIMIT, **options)
        ledger = funded_ledger(ManualClock(), "lab")
        ledger.lease(entry.pid, "lab", LIMIT)
        entry.slot = CommandSlot(pid=entry.pid)
        entry.slot.fund(LIMIT)
        entry.placed = True
        balance = SimpleNamespace(settle=lambda _entry: None)
        self.energy = CallEnergy(ledger, entry, balance, is_paid=is_paid, uses_account=False)
        self.limits = RemoteLimits(is_limited=False)
        self.limits.limits = limits or {}
        dollars = CallDollars(ledger, entry, self.limits)
        self.purse = Purse(None)
        self.in_flight = {}
        self.state = Exhaustion(entry, mode, self.purse, self.energy, dollars, self.in_flight)

    def step(self, kind, amount=NOTHING, *, now_ns=0, call=None, is_looping=False, **changes):
        step = replace(CallStep(kind, 1, 0, CALL, amount), **changes)
        self.state.on_step(step, call, now_ns, is_looping=is_looping)

    def refuse(self, left_microusd=0, **changes):
        self.step("refused", cost(200), left=(None, left_microusd), **changes)

    def overrun(self, amount, now_ns=0):
        self.purse.overrun += amount
        self.step("settled", overrun=amount, now_ns=now_ns)

    def repeat(self, step):
        """Takes a step as often and as long as a hopeless call may be repeated."""
        for count in range(REPEATS_MIN + 1):
            step(count * REFUSED_NS // REPEATS_MIN)

    def stop_cause(self, now_ns=REFUSED_NS):
        status = self.state.stop_status(now_ns)
        return status and status.cause


def call_in_flight(*, is_soft):
    call = Call(request(1, cost(1)))
    call.funds = Reservation(cost(1))
    call.funds.is_soft = is_soft
    return call


@pytest.fixture
def command():
    return Command(spend_max_microusd=LIMIT)


# Refusals.


@pytest.mark.parametrize("options", [{"spend_max_microusd": LIMIT}, {"limits": DAILY}])
@pytest.mark.parametrize(("left_microusd", "cause"), [(10, "spend_max"), (11, None), (None, None)])
def test_refusal_stops_a_command_with_a_tenth_of_its_dollars_left(options, left_microusd, cause):
    command = Command(**options)
    command.refuse(left_microusd)
    assert command.state.refusal.cause == "spend_max"
    assert command.stop_cause(REFUSED_NS - 1) is None
    assert command.stop_cause() == cause


def test_own_limit_is_the_measure_even_if_a_shared_one_is_lower():
    command = Command(limits=DAILY, spend_max_microusd=10 * LIMIT)
    command.refuse(LIMIT)
    assert command.stop_cause() == "spend_max"


@pytest.mark.parametrize(("needed_uj", "cause"), [(2, "budget_exhausted"), (1, None)])
def test_refusal_stops_a_command_only_if_the_empty_limit_caused_it(needed_uj, cause):
    command = Command(is_paid=True)
    command.step("refused", Amount(needed_uj, 0), left=(1, None))
    assert command.stop_cause() == cause


@pytest.mark.parametrize(("left_microusd", "cause"), [(0, "budget_exhausted"), (1, None)])
def test_without_a_known_limit_only_empty_funds_stop_a_command(left_microusd, cause):
    command = Command()
    command.refuse(left_microusd)
    assert command.stop_cause() == cause


@pytest.mark.parametrize("changes", [{"purse": 1}, {"number": 0}], ids=["sub-budget", "rejected"])
def test_other_refusals_do_not_concern_the_command(command, changes):
    command.refuse(**changes)
    assert (command.state.refusal, command.stop_cause()) == (None, None)


def test_second_refusal_does_not_renew_the_time_to_finish(command):
    command.refuse()
    command.refuse(now_ns=1)
    assert command.stop_cause() == "spend_max"


@pytest.mark.parametrize(
    ("changes", "is_refused", "cause"),
    [({}, False, None), ({"purse": 1}, True, "spend_max")],
)
def test_reservation_from_the_own_budget_ends_the_refusal(command, changes, is_refused, cause):
    command.refuse()
    command.step("reserved", **changes)
    assert (command.state.refusal is not None, command.stop_cause()) == (is_refused, cause)


def test_uncounted_request_keeps_the_refusal_but_not_the_deadline(command):
    command.refuse()
    step = CallStep("reserved", 2, 0, replace(CALL, operation=UNCOUNTED), NOTHING)
    command.state.on_step(step, None, 0, is_looping=False)
    assert (command.state.refusal.cause, command.stop_cause()) == ("spend_max", None)


@pytest.mark.parametrize(("is_looping", "options"), [(False, "--spend-max 0.0002USD"), (True, "")])
def test_looping_command_is_not_advised_to_raise_its_limit(command, is_looping, options):
    command.refuse(is_looping=is_looping)
    assert command.state.refusal.options == options


def test_looping_command_is_told_of_a_shared_limit():
    command = Command(limits=DAILY)
    command.refuse(is_looping=True)
    assert "the daily limit is reached" in command.state.refusal.shortfall


# Futile retries.


@pytest.mark.parametrize(
    ("options", "is_stopped"),
    [
        ({"spend_max_microusd": LIMIT}, True),
        ({"limits": DAILY}, False),
        ({"limits": DAILY, "mode": "command"}, True),
    ],
)
def test_repeating_a_call_that_can_never_fit_stops_a_command(options, is_stopped):
    command = Command(**options)
    command.repeat(lambda now_ns: command.refuse(LIMIT, now_ns=now_ns))
    assert (command.stop_cause() is not None) == is_stopped
    assert ("kept repeating" in command.state.refusal.shortfall) == is_stopped


def test_repeats_are_not_futile_while_a_call_is_in_flight(command):
    command.in_flight[1] = call_in_flight(is_soft=False)
    command.repeat(lambda now_ns: command.refuse(LIMIT, now_ns=now_ns))
    assert command.stop_cause() is None


def test_repeats_without_a_process_stop_nothing(command):
    command.entry.slot = None
    command.repeat(lambda now_ns: command.refuse(LIMIT, now_ns=now_ns))
    assert command.stop_cause() is None


# Overruns.


@pytest.mark.parametrize(
    ("options", "overrun", "cause"),
    [
        ({"spend_max_microusd": LIMIT}, cost(5), "spend_max"),
        ({"limits": DAILY}, cost(5), "spend_max"),
        ({"energy_max_uj": LIMIT}, cost(5), "budget_exhausted"),
        ({"energy_max_uj": LIMIT}, Amount(5, 0), "energy_max"),
        ({"spend_max_microusd": LIMIT}, Amount(5, 0), "budget_exhausted"),
    ],
)
def test_overrun_stops_a_command_and_names_its_limit(options, overrun, cause):
    command = Command(**options)
    assert command.state.overrun_status is None
    command.overrun(overrun)
    assert command.stop_cause() == cause


def test_shared_limits_count_each_overrun_once():
    command = Command(limits=DAILY)
    command.overrun(cost(5))
    command.overrun(cost(2))
    assert command.limits.remaining_microusd() == {"daily": LIMIT - 7}


def test_overrun_of_a_sub_budget_stops_nothing(command):
    command.step("settled", purse=1, overrun=cost(5))
    assert command.state.finishing is None


def test_overrun_is_charged_with_the_step_that_reports_it(command):
    command.purse.overrun = cost(5)
    command.step("settled")
    assert command.state.finishing is None


# Soft limits and raised limits.


@pytest.mark.parametrize(("is_soft", "cause"), [(True, None), (False, "spend_max")])
def test_soft_limit_lets_started_calls_finish_and_be_used(command, is_soft, cause):
    command.refuse()
    command.in_flight[1] = call_in_flight(is_soft=is_soft)
    assert command.stop_cause() == cause
    command.step("settled", call=command.in_flight.pop(1), now_ns=REFUSED_NS)
    assert command.stop_cause() == cause
    assert command.stop_cause(2 * REFUSED_NS) == "spend_max"


def test_soft_call_that_ends_starts_no_deadline(command):
    command.step("settled", call=call_in_flight(is_soft=True))
    assert command.state.finishing is None


def test_overrun_does_not_wait_for_soft_calls(command):
    command.in_flight[1] = call_in_flight(is_soft=True)
    command.overrun(cost(5))
    assert command.stop_cause() == "spend_max"


@pytest.mark.parametrize(("overrun", "cause"), [(NOTHING, None), (cost(5), "spend_max")])
def test_raised_limit_ends_its_refusal_but_not_an_overrun(command, overrun, cause):
    command.state.on_limit_raised()
    command.refuse()
    command.overrun(overrun)
    command.state.on_limit_raised()
    assert command.state.refusal is None
    assert (command.state.finishing is None, command.stop_cause()) == (cause is None, cause)


def test_raised_dollar_limit_keeps_a_refusal_for_energy():
    command = Command(is_paid=True)
    command.step("refused", Amount(500, 0), left=(0, None))
    command.state.on_limit_raised()
    assert command.stop_cause() == "budget_exhausted"


# Loops.

LOOPING = replace(
    CALL, conversation=1, loop=Loop(tools=("bash",), steps=9, cost=cost(9), is_runaway=True)
)


def refuse_loop(command):
    step = CallStep("refused", 0, 0, LOOPING, NOTHING)
    command.state.on_step(step, None, 0, is_looping=True)


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        ({}, "loop"),
        ({"on_loop": "warn"}, None),
        ({"is_key": True}, None),
        ({"sandbox": SandboxConfig(timeout_ns=1)}, None),
    ],
    ids=["default", "warn", "key", "sandbox"],
)
def test_refused_loop_stops_only_a_command_that_drives_it(options, cause):
    command = Command(**options)
    refuse_loop(command)
    assert command.stop_cause() == cause


def test_sandbox_tells_its_job_of_a_refused_loop():
    sandbox = Command(sandbox=SandboxConfig(timeout_ns=1))
    job = sandbox.entry.owner = job_entry(2)
    refuse_loop(sandbox)
    sandbox.step("settled")
    assert job.sandboxes.refusal.cause == "loop"
