"""Energy limits and budgets hold for CPU time and for model calls."""

import signal
from contextlib import contextmanager

import pytest

from support import guests
from support.conformance.deployment import cli
from support.conformance.job import Job, millionths, toml_table
from support.conformance.marks import also_in_vm, only
from support.conformance.modes import DAEMON_MODES
from support.conformance.steps import PAUSE, call_drawing, on_sigterm, parallel, sleep, spin

LONG_SPIN = spin(60)
"""Far beyond every limit here, but finite, so that a broken limit does not hang the test."""


@pytest.fixture
def spinning_module(tmp_path):
    """A module that runs for several seconds without a host call."""
    loop = """(loop $on
        (local.set $i (i64.add (local.get $i) (i64.const 1)))
        (br_if $on (i64.lt_u (local.get $i) (i64.const 30000000000))))"""
    return guests.write(tmp_path, "spin", guests.program(loop, locals_="(local $i i64)"))


@also_in_vm
def test_bankrupt_job_that_exits_zero_on_sigterm_is_bankrupt(mode):
    result = mode.run(Job([on_sigterm("exit"), LONG_SPIN], funds=mode.joules(3), services=()))
    result.verify("bankrupt", "budget_exhausted")
    assert result.drawn_uj <= millionths(mode.joules(3)) + result.slice_uj


@pytest.mark.tier("test", cases=["node"])
@also_in_vm
def test_energy_max_covers_calls_and_cpu_together(mode):
    job = Job(
        [on_sigterm("ignore"), call_drawing(3 * mode.scale), LONG_SPIN], energy_max=mode.joules(7)
    )
    result = mode.run(job).verify("bankrupt", "energy_max")
    assert result.billed("energy_uj") == millionths(mode.joules(3))
    assert int(result.record["energy_uj"]) >= millionths(mode.joules(3))


@also_in_vm
def test_energy_max_alone_limits_concurrent_calls(mode):
    job = Job([parallel(*[[call_drawing(100)] * 10] * 4)], funds=None, energy_max="2kJ")
    result = mode.run(job).verify("bankrupt")
    assert result.billed("energy_uj") >= millionths("1.7kJ")


def test_energy_max_limits_a_module(mode, spinning_module):
    result = mode.run(Job(module=spinning_module, energy_max="1J")).verify("bankrupt", "energy_max")
    assert result.drawn_uj >= millionths("0.5J")


@only("fleet", *DAEMON_MODES)
@also_in_vm
def test_energy_max_limits_top_ups(mode_name, private_mode):
    mode = private_mode(("--power", "200W"))
    job = Job(
        [LONG_SPIN], funds=mode.joules(2), top_up=True, energy_max=mode.joules(5), services=()
    )
    if mode_name == "fleet":
        tables = toml_table("[node]", {"power": "200 W"})
        tables += toml_table("[[account]]", {"name": "a", "income_share": 1})
        result = mode.run(job, tables, account="a")
    else:
        result = mode.run(job)
    result.verify("bankrupt", "energy_max")
    assert int(result.record["energy_uj"]) > millionths(mode.joules(3)), (
        "the purse was not topped up"
    )


@only(*DAEMON_MODES)
@also_in_vm
def test_energy_max_limits_maxwell_fund(mode):
    run = mode.start(
        Job([PAUSE, LONG_SPIN], funds=mode.joules(2), energy_max=mode.joules(5), services=())
    )
    run.await_pause()
    mode.home.request("fund", run.name, mode.joules(2))
    # Rejecting this one and capping it are both correct.
    cli("fund", run.name, "100J", "--node", mode.home.state)
    run.resume()
    result = mode.wait(run).verify("bankrupt")
    assert int(result.record["energy_uj"]) > millionths(mode.joules(3)), "the purse was not funded"


@only(*DAEMON_MODES)
def test_idle_top_up_job_does_not_starve_its_account(private_mode):
    mode = private_mode(("--power", "50W"))
    service = mode.start(Job([sleep(1), PAUSE], funds="20J", top_up=True, services=()))
    service.await_pause()
    mode.run(Job(funds="20J", services=())).verify("finished")
    service.resume()
    mode.wait(service).verify("finished")


def test_purse_pays_for_a_call_that_the_account_cannot_cover(private_mode):
    result = private_mode(("--budget", "1010J")).run(Job([call_drawing(500)], funds="1kJ"))
    assert result.verify("finished").billed("energy_uj") == millionths("500J")


def test_calls_never_draw_more_than_the_budget(mode_name, private_mode):
    # The pauses span several epochs, in which spent joules could return as basic income.
    plan = [call_drawing(300), sleep(0.25)] * 20
    mode = private_mode(("--budget", "3kJ"))
    if mode_name == "fleet":
        tables = toml_table("[node]", {"budget": "3 kJ"})
        tables += toml_table("[[account]]", {"name": "a", "funds": "3 kJ"})
        result = mode.run(Job(plan, funds="20J", account="a"), tables)
    else:
        result = mode.run(Job(plan, funds="3kJ" if mode_name == "command" else "2.5kJ"))
    assert sum(line.output_tokens for line in result.invoice.lines) <= 3_000
    assert millionths("2kJ") <= result.verify("bankrupt").drawn_uj <= millionths("3kJ")


@contextmanager
def blocked_signals():
    """Child processes inherit the mask."""
    blocked = {signal.SIGURG, signal.SIGPROF, *range(signal.SIGRTMIN, signal.SIGRTMAX + 1)}
    previous = signal.pthread_sigmask(signal.SIG_BLOCK, blocked)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, previous)


def test_inherited_signal_mask_does_not_disable_preemption(private_mode, spinning_module):
    with blocked_signals():
        result = private_mode().run(Job(module=spinning_module, funds="1J"))
    result.verify("bankrupt")
    assert result.drawn_uj <= millionths("1J") + result.slice_uj
