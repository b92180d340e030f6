"""`--on-exhausted pause` freezes a job until it is funded, and `--top-up` runs it to completion."""

import signal

import pytest

from support import guests
from support.conformance.deployment import cli
from support.conformance.job import Job, toml_table
from support.conformance.marks import also_in_vm, only
from support.conformance.modes import DAEMON_MODES, VM_SCALE_MIN
from support.conformance.pausing import await_paused, pausable, status
from support.conformance.steps import call_drawing, on_sigterm, sleep, spin
from support.program import await_true

COUNTDOWN = guests.program(
    "(local.set $n (i32.const 1500000000))"
    "(loop $next (br_if $next (local.tee $n (i32.sub (local.get $n) (i32.const 1)))))",
    locals_="(local $n i32)",
)


def run_until_next_pause(mode, run):
    used_uj = status(mode, run)["energy_uj"]
    mode.home.request("fund", run.name, mode.joules(2))
    await_true("the job resumes", lambda: status(mode, run)["energy_uj"] > used_uj)
    return await_paused(mode, run)


@pytest.mark.tier("test", cases=["command-node"])
@only(*DAEMON_MODES)
@pytest.mark.parametrize("kind", ["command", "module"])
def test_paused_job_pays_only_rent_and_resumes_when_funded(mode, kind, tmp_path):
    module = guests.write(tmp_path, "countdown", COUNTDOWN) if kind == "module" else None
    run = mode.start(pausable(spin(0.5), module=module, pause_reserve="1.5J"))
    before, events = await_paused(mode, run), run.events()
    assert (before["state"], before["pause_reserve_credits"]) == ("broke", 1_500_000)
    rent_per_s = 2_000 + 400 * before["memory_bytes"] / 2**20
    left_ms = 1_000 * before["balance_credits"] / rent_per_s
    assert before["bankrupt_in_ms"] == pytest.approx(left_ms, rel=0.01)
    assert " paused " in mode.home.request("ps")
    why = mode.why(run)
    assert "is paused" in why
    assert f"maxwell fund {run.name}" in why
    await_true("rent is paid", lambda: status(mode, run)["paid_credits"] > before["paid_credits"])
    assert status(mode, run)["energy_uj"] == before["energy_uj"]
    assert run.events() == events

    mode.home.request("fund", run.name, "100J")
    record = mode.wait(run).verify("finished").record
    assert (record["restarts"], record["paused"]) == (0, False)


@only("node")
def test_job_is_bankrupt_when_its_reserve_runs_out(mode):
    job = pausable(module="samples:spin.wasm", funds="1J", pause_reserve="3mJ")
    assert "pause reserve" in mode.run(job).verify("bankrupt").summary


@only("node")
def test_sleeping_command_pauses_and_then_goes_bankrupt(mode):
    # Rent for 100 MiB empties the balance quickly.
    program = "import time; data = b'x' * (100 << 20); time.sleep(600)"
    run = mode.prepare(Job())
    flags = ("--name", run.name, "--funds", "1.5J", "--on-exhausted", "pause")
    cli("submit", "--node", mode.home.state, *flags, "--", "python3", "-ISc", program)
    await_paused(mode, run)
    record = mode.wait(run).record
    assert record["outcome"] == "bankrupt"
    assert "pause reserve" in record["reason"]


@only("node")
@pytest.mark.parametrize("action", ["log_and_exit", "ignore"])
@also_in_vm
def test_paused_command_can_be_killed(mode, action):
    """Both actions log after SIGTERM, so the journal includes a VM's snapshot and restore."""
    run = mode.start(
        pausable(on_sigterm(action), spin(60), funds=mode.joules(3), pause_reserve=mode.joules(1))
    )
    await_paused(mode, run)
    while not run.events("start"):  # A slow processor has used up the funds during the boot.
        run_until_next_pause(mode, run)
    before = run_until_next_pause(mode, run)  # By now, it handles SIGTERM.
    mode.home.request("kill", run.name)
    assert (
        mode.wait(run).verify("killed", "kill_requested").record["energy_uj"] > before["energy_uj"]
    )


@only("node")
@pytest.mark.parametrize("module", [None, "samples:spin.wasm"])
def test_energy_max_ends_a_pausable_job(mode, module):
    run = mode.start(pausable(spin(10), module=module, energy_max="3J"))
    await_paused(mode, run)
    mode.home.request("fund", run.name, "1J")
    record = mode.wait(run).verify("bankrupt", "energy_max").record
    assert record["limit_reached"]
    assert "3 J energy limit" in record["reason"]


@only("node")
def test_deadline_ends_a_paused_job(mode):
    flags = ("--wait", "--funds", "1J", "--on-exhausted", "pause", "--timeout", "3s")
    command = ("sh", "-c", "while :; do :; done")
    assert cli("submit", "--node", mode.home.state, *flags, "--", *command).code == 124


@only("node")
@pytest.mark.parametrize("stop", [signal.SIGTERM, signal.SIGKILL], ids=lambda s: s.name)
def test_paused_job_restarts_with_its_daemon(private_mode, stop):
    mode = private_mode()
    run = mode.start(pausable(spin(10), funds="3J", restart="lost"))
    await_paused(mode, run)
    mode.worker.restart(stop)
    await_true("the job has restarted", lambda: len(run.events("start")) == 2)
    await_paused(mode, run)


@only("cluster")
def test_drain_moves_a_paused_job(private_mode):
    mode = private_mode()
    run = mode.start(pausable(sleep(0), earlier_attempts=[[spin(10)]], funds="3J", restart="lost"))
    await_paused(mode, run)
    mode.home.request("node", "drain", "home", "--off")
    mode.home.request("node", "drain", "worker")
    assert mode.wait(run).record["outcome"] == "finished"
    assert mode.placements(run) == ["worker", "home"]


@only(*DAEMON_MODES)
@also_in_vm
def test_top_up_runs_to_completion_within_energy_max(mode):
    limit_j = max(100, 100 * mode.scale // VM_SCALE_MIN)  # More only if a VM's start costs more.
    limits = {"funds": mode.joules(2), "energy_max": f"{limit_j}J"}
    job = Job([spin(0.8 * mode.scale)], top_up=True, services=(), **limits)
    assert mode.run(job).verify("finished").record["energy_uj"] > 4_000_000 * mode.scale


@only(*DAEMON_MODES)
@pytest.mark.parametrize("key", ["pause_reserve", "energy_max"])
def test_submit_rejects_a_job_that_could_never_resume(mode, key):
    flags = pausable(**{key: "2J"}).flags("submit")
    done = cli("submit", "--node", mode.home.state, *flags, "--", "true")
    assert done.code == 2
    assert key in done.err.replace("-", "_")


@pytest.mark.parametrize("arguments", [["fleet.toml"], ["--on-exhausted", "pause", "--", "true"]])
def test_run_rejects_pausing(arguments, tmp_path):
    process = {"name": "job", "command": ["true"], "on_broke": "pause"}
    (tmp_path / "fleet.toml").write_text(toml_table("[[process]]", process))
    done = cli("run", *arguments, cwd=tmp_path)
    assert done.code == 2
    assert ("on_broke" if "fleet.toml" in arguments else "--on-exhausted") in done.err


@only("node")
def test_top_up_job_pauses_until_its_account_is_funded(mode):
    mode.home.request("account", "new", "small", "--funds", "3J")
    run = mode.start(pausable(spin(0.8), top_up=True, energy_max="100J", account="small"))
    await_true("the account is empty", lambda: status(mode, run)["paid_credits"] > 1_900_000)
    await_paused(mode, run)
    mode.home.request("account", "fund", "small", "50J")
    mode.wait(run).verify("finished")


@only("node")
def test_model_calls_of_a_pausable_job_stay_within_energy_max(mode):
    options = {"funds": "1kJ", "pause_reserve": "500J", "energy_max": "1.15kJ"}
    result = mode.run(Job([call_drawing(100)] * 12, on_broke="pause", **options))
    assert len(result.verify("bankrupt").invoice.lines) >= 5
