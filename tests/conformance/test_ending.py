"""A job that calls models ends with its outcome, its dollars and its energy."""

import re

from maxwell.client.sync import connect_sync
from support.conformance.advised_agent import agent
from support.conformance.deployment import cli
from support.conformance.job import Job
from support.conformance.marks import only
from support.conformance.modes import DAEMON_MODES
from support.conformance.steps import one_cent_call

ENERGY = r"maxwell: used [\d.]+ k?J in total \(.*estimated, within a factor of \d+.*\)"


def check_ending(text, name, dollars):
    lines = text[text.index(f"{name} finished after") :].splitlines()
    outcome, spent, energy = (line for line in lines if not line.startswith("warning: "))
    assert "USD" not in outcome
    assert re.fullmatch(f"maxwell: spent {dollars}", spent)
    unconfirmed = r", of which [\d.]+ k?J is unconfirmed" if "unconfirmed" in dollars else ""
    assert re.fullmatch(ENERGY + unconfirmed, energy)


@only("command", *DAEMON_MODES)
def test_job_ends_with_three_lines(mode, mode_name):
    result = mode.run(Job([one_cent_call(), one_cent_call(omit_usage=True)], spend_max="1USD"))
    name = result.run.name
    dollars = r"\S+ USD of 1.00 USD \(0.01 USD confirmed, \S+ USD unconfirmed\) on 2 model calls"
    check_ending(result.done.err, name, dollars)
    if mode_name in DAEMON_MODES:
        waited = mode.home.cli("wait", name)
        check_ending(waited.out.decode() + waited.err, name, dollars)
        details = mode.home.cli("wait", "-v", name).err
        for text in ("of 1.00 USD", "tokens in", "peak memory", "conservation ok"):
            assert details.count(text) == 1


@only("fleet")
def test_fleet_table_has_dollars_and_no_empty_column(mode):
    result = mode.run(Job([one_cent_call()], spend_max="1USD"))
    titles, row = re.findall(r"process outcome (.*?) job\d+ (.*?) conservation", result.summary)[0]
    assert "cost" in titles
    assert "0.01 USD" in row
    assert not {"earned", "results", "results/J", "unconfirmed"} & set(titles.split())


@only(*DAEMON_MODES)
def test_batch_ends_with_its_bill_and_counts_towards_the_charts(mode, tmp_path):
    with connect_sync(mode.worker.state) as node:
        before = node.info()
        terms = ("--name=ending", "--count=2", "--total-spend-max=1USD", "--wait")
        command = ("submit", "--node", mode.worker.state, *terms, *agent(one_cent_call()))
        done = cli(*command, cwd=tmp_path, environ=mode.provider.environ("openai"))
        after, (bill,) = node.info(), node.process("ending").info().models
    waited = mode.worker.cli("wait", "ending")
    for text in (done.err, waited.out.decode() + waited.err):
        own_lines, count = re.subn("maxwell: of that, shared imports used .*\n", "", text)
        assert count == 1
        check_ending(own_lines, "ending", "0.02 USD of 1.00 USD on 2 model calls")
    assert after.model_cost_microusd - before.model_cost_microusd == 20_000
    assert after.model_uj - before.model_uj == bill.energy_uj
