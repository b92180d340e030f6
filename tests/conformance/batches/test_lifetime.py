"""Limits and the bill span all attempts of a job: restarts, daemon restarts and moves."""

import signal

import pytest

from support.conformance.job import Job, millionths
from support.conformance.marks import also_in_vm, only
from support.conformance.modes import DAEMON_MODES
from support.conformance.steps import PAUSE, call_drawing, chat, one_cent_call, prompt, spin
from support.program import await_true

LIMITS = pytest.mark.parametrize(
    ("call", "limit"),
    [(one_cent_call(), {"spend_max": "0.10USD"}), (call_drawing(100), {"energy_max": "1.15kJ"})],
    ids=["spend_max", "energy_max"],
)
"""Each limit pays for ten of its calls. A tenth of an energy limit is reserved for shutdown."""
SIGNALS = pytest.mark.parametrize("stop", [signal.SIGTERM, signal.SIGKILL], ids=lambda s: s.name)


def interruptible(call, limit, pauses=1):
    """The first attempts make three calls and pause; the last exhausts the limit."""
    return Job([call] * 12, [[call, call, call, PAUSE]] * pauses, restart="always", **limit)


@pytest.mark.tier("ci", cases=["spend_max-cluster"])
@only(*DAEMON_MODES)
@LIMITS
@also_in_vm
def test_limit_spans_restarts(mode, call, limit):
    result = mode.run(Job([call] * 6, restart="always", **limit)).verify("bankrupt")
    assert len(result.run.events("start")) == 2
    assert len(result.invoice.lines) >= 9


@only(*DAEMON_MODES)
@also_in_vm
def test_energy_max_spans_restarts_of_a_job_that_empties_its_purse(mode):
    job = Job(
        [spin(60)], funds=mode.joules(2), energy_max=mode.joules(5), restart="always", services=()
    )
    result = mode.run(job).verify("bankrupt")
    assert len(result.run.events("start")) >= 2


@only(*DAEMON_MODES)
def test_energy_max_spans_restarts_of_a_module(mode):
    job = Job(module="samples:spin.wasm", funds="1J", energy_max="2.5J", restart="always")
    result = mode.run(job).verify("bankrupt")
    assert millionths("2.4J") <= result.record["used_uj"] <= millionths("2.5J") + result.slice_uj
    assert result.record["paid_credits"] <= millionths("0.6J"), "the last attempt gets the rest"


@only(*DAEMON_MODES)
def test_job_is_not_restarted_after_an_overrun(mode):
    runaway = chat(prompt(output_tokens=16_000, ignore_maximum=True), max_tokens=100)
    result = mode.run(Job([runaway], spend_max="0.05USD", restart="always"))
    assert len(result.verify("bankrupt", overrun=True).run.events("start")) == 1


@only(*DAEMON_MODES)
@LIMITS
@SIGNALS
def test_limit_spans_a_daemon_restart(mode_name, private_mode, call, limit, stop):
    mode = private_mode()
    run = mode.start(interruptible(call, limit))
    run.await_pause()
    mode.why(run)  # The reply follows the commit of the last call, which a crash would overcharge.
    mode.worker.restart(stop)
    result = mode.wait(run).verify("bankrupt", crashed=stop == signal.SIGKILL)
    # A job may lose part of its limit when a cluster node dies.
    if (mode_name, stop) != ("cluster", signal.SIGKILL):
        assert len(result.invoice.lines) >= 9


@only(*DAEMON_MODES)
@also_in_vm
def test_call_in_flight_at_a_daemon_crash_is_billed_as_unconfirmed(private_mode):
    mode = private_mode()
    first_attempt = [one_cent_call(hold=True), PAUSE]
    job = Job([one_cent_call()] * 6, [first_attempt], spend_max="0.05USD", restart="always")
    run = mode.start(job)
    await_true("the provider has billed the call", lambda: run.invoice.lines)
    mode.worker.restart(signal.SIGKILL)
    result = mode.wait(run).verify("bankrupt", crashed=True)
    assert result.billed("unconfirmed_microusd") >= millionths("0.01USD")


@only("node")
def test_call_of_a_dollar_only_grant_stays_on_the_bill_after_a_crash(private_mode):
    mode = private_mode(supply=())
    grant = {"MAXWELL_GRANT": mode.home.request("grant", "new", "--spend-max", "1USD").strip()}
    first_attempt = [one_cent_call(hold=True), PAUSE]
    job = Job([one_cent_call()], [first_attempt], funds=None, restart="lost", environ=grant)
    run = mode.start(job)
    await_true("the provider has billed the call", lambda: run.invoice.lines)
    mode.home.restart(signal.SIGKILL)
    assert mode.wait(run).billed("unconfirmed_microusd") >= millionths("0.01USD")
    assert "of 1.00 USD" in mode.why(run)


@only("cluster")
@LIMITS
def test_limit_spans_moves_between_nodes(private_mode, call, limit):
    mode = private_mode()
    run = mode.start(interruptible(call, limit, pauses=2))
    for pause, (source, target) in enumerate([("worker", "home"), ("home", "worker")], start=1):
        run.await_pause(pause)
        mode.home.request("node", "drain", target, "--off")
        mode.home.request("node", "drain", source)
    result = mode.wait(run).verify("bankrupt")
    assert mode.placements(run) == ["worker", "home", "worker"]
    assert len(result.invoice.lines) >= 9


@only("cluster")
@LIMITS
def test_limit_spans_the_death_of_a_node(private_mode, call, limit):
    mode = private_mode()
    run = mode.start(interruptible(call, limit))
    run.await_pause()
    mode.home.request("node", "drain", "home", "--off")
    mode.worker.stop(signal.SIGKILL)
    result = mode.wait(run).verify("bankrupt", crashed=True)
    assert len(result.invoice.lines) <= 11, "ten calls and one truncated answer"
