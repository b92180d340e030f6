"""The calls and the work of a task's sandboxes decide how it ends at its limit."""

from types import SimpleNamespace

import pytest

from maxwell.engine.core.spending_limits import apply_limits
from maxwell.engine.drivers.model_calls.exhaustion import Exhaustion
from maxwell.engine.drivers.model_calls.funds import CallDollars, CallEnergy
from maxwell.engine.drivers.model_calls.retries import REFUSED_NS
from maxwell.gateway.engine.funds.budget import Purse
from maxwell.market.payer_limits import LedgerLimits
from maxwell.records.exit_status import ExitStatus
from maxwell.records.job_usage import SandboxBill
from maxwell.records.model_bill import CallStep
from maxwell.units import NS_PER_S
from support.spending.parts import CALL, ManualClock, cost, funded_ledger, job_entry


@pytest.mark.parametrize(
    ("steps", "exit_code", "cause"),
    [
        (["refused"], 75, "spend_max"),
        (["refused"], 0, "exited"),
        (["refused", "reserved"], 75, "exited"),
    ],
)
def test_last_refusal_explains_a_task_that_declines_its_score(steps, exit_code, cause):
    ledger = funded_ledger(ManualClock(), "lab")
    job, sandbox = job_entry(batch="b", spend_max_microusd=10), job_entry(2)
    sandbox.owner = job
    job.sandboxes.add(sandbox)
    energy = CallEnergy(ledger, sandbox, None, is_paid=False, uses_account=True)
    dollars = CallDollars(ledger, sandbox, LedgerLimits(ledger, "lab", "b"))
    exhaustion = Exhaustion(sandbox, "node", Purse(None), energy, dollars, {})
    for step in steps:
        call = CallStep(step, 1, 0, CALL, cost(20), left=(None, 10))
        exhaustion.on_step(call, None, 0, is_looping=False)
    status = ExitStatus("finished", "exited", "exited", exit_code)
    assert apply_limits(ledger, job, status).cause == cause


@pytest.mark.parametrize("purse", [0, 1], ids=["own-key", "sub-budget"])
def test_own_work_delays_the_stop_until_the_next_refusal(purse):
    ledger = funded_ledger(ManualClock(), "lab")
    job = job_entry(batch="b", spend_max_microusd=10)
    energy = CallEnergy(ledger, job, None, is_paid=False, uses_account=True)
    dollars = CallDollars(ledger, job, LedgerLimits(ledger, "lab", "b"))
    exhaustion = Exhaustion(job, "node", Purse(None), energy, dollars, {})

    def refuse(purse, now_ns):
        step = CallStep("refused", 1, purse, CALL, cost(20), left=(None, 0))
        exhaustion.on_step(step, None, now_ns, is_looping=False)

    refuse(0, 0)
    job.slot = SimpleNamespace(cpu_ns=REFUSED_NS)
    assert exhaustion.stop_status(REFUSED_NS) is None
    refuse(purse, REFUSED_NS)
    assert exhaustion.stop_status(REFUSED_NS).cause == "spend_max"


@pytest.mark.parametrize(("cores", "stop_s"), [(0.02, 30), (0.5, 600)])
@pytest.mark.parametrize("left_microusd", [0, 10])
def test_work_in_sandboxes_delays_the_stop_of_a_job_that_retries(left_microusd, cores, stop_s):
    ledger = funded_ledger(ManualClock(), "lab")
    job = job_entry(batch="b", spend_max_microusd=10)
    job.slot = SimpleNamespace(cpu_ns=0)
    energy = CallEnergy(ledger, job, None, is_paid=False, uses_account=True)
    dollars = CallDollars(ledger, job, LedgerLimits(ledger, "lab", "b"))
    exhaustion = Exhaustion(job, "node", Purse(None), energy, dollars, {})
    step = CallStep("refused", 1, 0, CALL, cost(20), left=(None, left_microusd))
    earlier_cpu_s = 1_000
    for now_s in range(0, stop_s + 1, 2):
        job.sandboxes.closed = SandboxBill(cpu_ns=int((earlier_cpu_s + cores * now_s) * NS_PER_S))
        exhaustion.on_step(step, None, now_s * NS_PER_S, is_looping=False)
        assert bool(exhaustion.stop_status(now_s * NS_PER_S)) == (now_s == stop_s)
