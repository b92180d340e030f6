"""The submitting account pays for a job, and jobs that share an account do not block each other."""

import json

from support.conformance.job import Job, millionths
from support.conformance.marks import also_in_vm, only
from support.conformance.modes import DAEMON_MODES
from support.conformance.steps import TARIFF_MODEL, call_drawing, chat, prompt


def balance(mode, account):
    accounts = json.loads(mode.home.request("account", "ls", "--json"))
    return next(int(one["balance_credits"]) for one in accounts if one["name"] == account)


@only(*DAEMON_MODES)
@also_in_vm
def test_submitting_account_pays_for_calls_beyond_the_funds(private_mode):
    mode = private_mode()
    mode.home.request("account", "new", "team", "--funds", "2kJ")
    funds = mode.joules(20)
    mode.run(Job([call_drawing(500)], funds=funds, account="team")).verify("finished")
    assert millionths("1500J") - millionths(funds) <= balance(mode, "team") <= millionths("1500J")


@only(*DAEMON_MODES)
def test_account_with_only_a_dollar_limit_does_not_pay_for_model_energy(private_mode):
    mode = private_mode()
    mode.home.request("account", "new", "team", "--spend-max", "5USD/day")
    before = balance(mode, "default")
    result = mode.run(Job([call_drawing(2_000)], funds="20J", account="team"))
    result.verify("finished")
    assert before - balance(mode, "default") < millionths("1kJ") < result.billed("energy_uj")


@only("node")
def test_call_waits_while_another_job_reserves_the_account(private_mode):
    mode = private_mode(("--budget", "12kJ"))
    # Without a maximum, each call reserves all that the account has.
    plan = [chat(prompt(output_tokens=1_500), model=TARIFF_MODEL)] * 3
    runs = [mode.start(Job(plan, funds="20J")) for _ in range(2)]
    results = [mode.wait(run) for run in runs]
    assert [result.billed("energy_uj") for result in results] == [millionths("4500J")] * 2
    invoiced = sum(result.invoice.total_microusd for result in results)
    assert sum(result.billed("cost_microusd") for result in results) == invoiced
