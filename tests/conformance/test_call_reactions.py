"""A job's model calls cause warnings when they happen, and can pause or stop the job."""

import json
import re
import signal
import subprocess
from itertools import groupby

import pytest

from support.conformance.deployment import cli, spawn
from support.conformance.job import Job
from support.conformance.looping_calls import LOOP_STEPS, looping_calls
from support.conformance.marks import also_in_vm, only, only_in_vm
from support.conformance.modes import DAEMON_MODES
from support.conformance.pausing import await_paused, status
from support.conformance.steps import (
    PAUSE,
    call_drawing,
    chat,
    ignore_refusal,
    one_cent_call,
    parallel,
    prompt,
)
from support.program import await_true


@only(*DAEMON_MODES)
def test_attached_client_warns_while_the_job_runs(mode):
    plan = [ignore_refusal(chat(model="unpriced-model")), PAUSE]
    run = mode.start(Job(plan, spend_max="1USD"))
    arguments = ("wait", run.name, "--node", mode.home.state)
    with spawn(*arguments, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE) as waiting:
        try:
            assert any(b"unpriced-model was refused" in line for line in waiting.stderr)
            run.await_pause()
            run.resume()
            mode.wait(run).verify("finished")
        finally:
            waiting.kill()


def test_spending_and_refusals_are_warned_about_once(mode):
    unpriced = ignore_refusal(chat(model="unpriced-model"))
    plan = [unpriced, unpriced, *[ignore_refusal(one_cent_call())] * 9]
    result = mode.run(Job(plan, spend_max="0.105USD")).verify("finished")
    for text in ("call to unpriced-model was refused", "% of --spend-max", "exited with 0, but 2"):
        assert result.warnings.count(text) == 1
        assert result.summary.count(text) == 1


@only("command")
def test_warning_precedes_the_next_call(mode):
    plan = [ignore_refusal(chat(model="unpriced-model")), one_cent_call()]
    result = mode.run(Job(plan, spend_max="1USD")).verify("finished")
    lines = (result.run.directory.with_suffix(".run") / "events.jsonl").read_text().splitlines()
    kinds = [event["event"] for event in map(json.loads, lines)]
    assert "model_call" in kinds[kinds.index("warning") :]
    assert result.summary.index("was refused") < result.summary.index("finished after")


@only("command", "fleet")
@pytest.mark.parametrize("option", ["on_loop", "on_spend_max"])
def test_pause_requires_a_node(mode, option):
    with pytest.raises(AssertionError, match=f"error: .*{option.replace('_', '.')}.*MX10"):
        mode.run(Job(spend_max="1USD", **{option: "pause"}))


@only(*DAEMON_MODES)
def test_job_waits_at_its_limit_until_it_is_raised(mode):
    run = mode.start(Job([one_cent_call()] * 5, spend_max="0.025USD", on_spend_max="pause"))
    paused = await_paused(mode, run)
    assert run.invoice.total_microusd == 20_000
    assert f"maxwell fund {run.name} --spend-max" in paused["warnings"][-1]
    why = mode.why(run)
    assert "--spend-max 0.025 USD" in why
    assert why.count("paused because") == 1
    lowered = cli("fund", run.name, "--spend-max", "0.01USD", "--node", mode.home.state)
    assert (lowered.code, "can only be raised" in lowered.err) == (2, True)

    mode.home.request("fund", run.name, "--spend-max", "0.035USD")
    await_true("the held call is sent", lambda: run.invoice.total_microusd == 30_000)
    await_paused(mode, run)
    mode.home.request("fund", run.name, "--spend-max", "1USD")
    run.job = Job(spend_max="1USD")
    result = mode.wait(run).verify("finished")
    assert result.statuses == [200] * 5
    assert not any(line.truncated for line in result.invoice.lines)


@only("node")
def test_pause_warning_names_a_sufficient_limit_and_ends_with_the_pause(mode):
    run = mode.start(Job([one_cent_call()] * 3, spend_max="0.025USD", on_spend_max="pause"))
    warning = await_paused(mode, run)["warnings"][-1]
    assert "how long it can wait" in warning
    limit = re.findall(r"--spend-max ([\d.]+)USD`", warning)[0]
    printed = mode.home.request("fund", run.name, "--spend-max", f"{limit}USD")
    assert f"--spend-max is now {limit} USD" in printed
    run.job = Job(spend_max=f"{limit}USD")
    result = mode.wait(run).verify("finished")
    assert result.statuses == [200] * 3
    assert "paused because" not in result.warnings + mode.why(run)


@only("node")
def test_pause_warning_counts_calls_that_settle_during_the_pause(mode, request):
    large = chat(prompt(8_000, output_tokens=900), max_tokens=900)
    plan = [parallel([one_cent_call(hold=True)], [PAUSE, large])]
    run = mode.start(Job(plan, spend_max="0.025USD", on_spend_max="pause"))
    run.await_pause()
    await_true("the first call is in flight", lambda: run.invoice.lines)
    run.resume()
    assert "only 0.025 USD of" in await_paused(mode, run)["reason"]
    request.addfinalizer(mode.provider.release.clear)
    mode.provider.release.set()
    await_true("the amount is updated", lambda: "only 0.015 USD of" in status(mode, run)["reason"])
    (warning,) = (text for text in status(mode, run)["warnings"] if "paused because" in text)
    assert "only 0.015 USD of" in warning
    mode.home.request("kill", run.name)


@only("node")
@also_in_vm
def test_held_job_is_stopped_when_its_reserve_runs_out(mode):
    options = {"spend_max": "0.015USD", "on_spend_max": "pause", "pause_reserve": "5mJ"}
    result = mode.run(Job([one_cent_call()] * 2, **options)).verify("bankrupt", "spend_max")
    assert (result.statuses, result.record["limit_reached"]) == ([200], True)
    assert "ran out of energy while paused" in result.summary
    for text in (result.summary, mode.why(result.run)):
        assert "such as `--spend-max 0.04USD`" in text
        assert "doubling the budget" not in text
    assert "maxwell fund" not in result.warnings


@only(*DAEMON_MODES)
def test_raised_limit_survives_a_restart(private_mode):
    mode = private_mode()
    options = {"spend_max": "0.015USD", "on_spend_max": "pause", "restart": "always"}
    run = mode.start(Job([one_cent_call()] * 9, **options))
    await_paused(mode, run)
    mode.home.request("fund", run.name, "--spend-max", "0.025USD")
    await_true("the held call is sent", lambda: len(run.events("call")) == 2)
    mode.worker.restart(signal.SIGTERM)
    await_true("the job has restarted", lambda: len(run.events("start")) == 2)
    # The home node may still show its last view of the first attempt.
    await_true("the new attempt is listed", lambda: status(mode, run)["restarts"] == 1)
    assert await_paused(mode, run)["spend_max_microusd"] == 25_000
    assert run.invoice.total_microusd == 20_000


@only("cluster")
def test_limit_raised_through_another_node_moves_with_the_job(private_mode):
    mode = private_mode()
    mode.home.request("node", "drain", mode.worker.name)
    mode.home.request("node", "drain", mode.home.name, "--off")
    options = {"spend_max": "0.015USD", "on_spend_max": "pause", "restart": "lost"}
    run = mode.start(Job([one_cent_call()] * 9, **options))
    await_paused(mode, run)
    mode.home.request("node", "drain", mode.worker.name, "--off")
    mode.worker.request("fund", run.name, "--spend-max", "0.025USD")
    mode.home.request("node", "drain", mode.home.name)
    await_true("the job has moved", lambda: len(run.events("start")) == 2)
    assert await_paused(mode, run)["spend_max_microusd"] == 25_000


@pytest.mark.tier("test", cases=["command"])
@also_in_vm
def test_job_whose_only_conversation_loops_fails_by_default(mode, mode_name):
    restart = "always" if mode_name in DAEMON_MODES else None
    result = mode.run(Job(looping_calls(), spend_max="1USD", restart=restart))
    result.verify("bankrupt", "loop")
    assert len(result.run.events("start")) == 1
    assert [status for status, _ in groupby(result.statuses)] == [200, 400]
    assert len(result.invoice.lines) < LOOP_STEPS / 2
    assert "it repeated the tools status, logs" in mode.why(result.run)


def test_looping_job_is_stopped_for_good(mode, mode_name):
    restart = "always" if mode_name in DAEMON_MODES else None
    result = mode.run(Job(looping_calls(), spend_max="1USD", on_loop="stop", restart=restart))
    result.verify("bankrupt", "loop")
    assert len(result.run.events("start")) == 1
    assert len(result.invoice.lines) == len(result.statuses) < LOOP_STEPS
    reason = result.record["reason"]
    assert all(word in reason for word in ("status", "logs", "USD"))
    assert "secret" not in reason
    why = mode.why(result.run)
    assert "--on-loop stop" in why
    assert why.startswith(f"{result.run.name}: stopped ")
    listed = mode.home.request("ps", "--all") if mode_name in DAEMON_MODES else result.summary
    assert f"{result.run.name} stopped " in " ".join(listed.split())
    assert "bankrupt" not in why + result.done.err


@only("command")
def test_looping_job_is_warned_about_and_not_told_to_spend_more(mode):
    job = Job(looping_calls(), spend_max="0.20USD", on_loop="warn")
    result = mode.run(job).verify("bankrupt", "spend_max")
    assert result.warnings.count("possible loop") == 1
    assert "unlikely to help" in result.summary
    assert "smallest limit" not in result.summary + mode.why(result.run)


@only("command")
def test_loop_can_be_ignored(mode):
    result = mode.run(Job(looping_calls(), spend_max="1USD", on_loop="ignore")).verify("finished")
    assert "loop" not in result.warnings


@only(*DAEMON_MODES)
def test_looping_job_waits_for_the_operator(mode):
    run = mode.start(Job(looping_calls(), spend_max="1USD", on_loop="pause"))
    assert f"maxwell fund {run.name} --resume" in await_paused(mode, run)["reason"]
    mode.home.request("fund", run.name, "--resume")
    assert mode.wait(run).verify("finished").statuses == [200] * LOOP_STEPS
    assert "paused because" not in mode.why(run)


@only(*DAEMON_MODES)
@only_in_vm
def test_held_vm_waits_on_disk_with_its_whole_reserve(mode):
    def await_hold(remedy):
        def is_held():
            job = status(mode, run)
            assert job["outcome"] is None, job["reason"]
            is_on_disk = job["paused"] and job["vm_state"] == "suspended"
            return is_on_disk and remedy in (job["reason"] or "")

        await_true("the VM is paused on disk", is_held)
        # The reserve is less than a snapshot costs, and pays for 10 s in memory.
        await_true(
            "the time left is that on disk",
            lambda: 100_000 < status(mode, run)["bankrupt_in_ms"] < 400_000,
        )

    options = {"on_loop": "pause", "on_spend_max": "pause", "pause_reserve": "0.7J"}
    run = mode.start(Job([one_cent_call(), *looping_calls()], spend_max="0.005USD", **options))
    await_hold("--spend-max")
    mode.home.request("fund", run.name, "--spend-max", "1USD")
    await_hold("--resume")
    assert "paused on disk" in mode.home.request("ps")
    mode.home.request("fund", run.name, "--resume")
    run.job = Job(spend_max="1USD")
    assert mode.wait(run).verify("finished").statuses == [200] * (1 + LOOP_STEPS)


@only("node")
@only_in_vm
def test_held_vm_is_frozen_in_memory_if_its_snapshot_fails(private_mode):
    mode = private_mode()
    (mode.home.state / "checkpoints").touch()
    run = mode.start(Job([one_cent_call()], spend_max="0.005USD", on_spend_max="pause"))
    assert "paused in memory" in " ".join(await_paused(mode, run)["warnings"])
    mode.home.request("fund", run.name, "--spend-max", "1USD")
    run.job = Job(spend_max="1USD")
    assert mode.wait(run).verify("finished").statuses == [200]


@only("node")
def test_grant_holder_cannot_raise_a_limit_or_end_a_pause(mode):
    grant = mode.home.request("grant", "new", "20MJ", "--spend-max", "2USD").strip()
    environ = {"MAXWELL_GRANT": grant}
    run = mode.start(Job(looping_calls(), spend_max="1USD", on_loop="pause", environ=environ))

    def as_holder(name, *arguments):
        return cli(name, "--node", mode.home.state, *arguments, environ=environ)

    def job():
        return json.loads(as_holder("ps", "--json").out)[0]

    await_true("the job is paused", lambda: job()["paused"])
    for flags in (["--resume"], ["--spend-max", "1.5USD"]):
        assert "only the node's owner" in as_holder("fund", run.name, *flags).err
    assert as_holder("fund", run.name, "1J").code == 0
    assert job()["reason"].startswith("paused because it repeated")
    flags = ("--spend-max", "1USD", "--on-spend-max", "pause")
    assert "on_spend_max" in as_holder("submit", *flags, "--", "true").err
    as_holder("kill", run.name)


@only("node")
def test_job_without_an_output_maximum_pauses_only_near_its_limit(mode):
    # The longest response of gpt-4o costs 0.16 USD.
    calls = [chat(prompt(399, output_tokens=900))] * 9
    run = mode.start(Job(calls, spend_max="0.06USD", on_spend_max="pause"))
    await_paused(mode, run)
    assert 40_000 <= run.invoice.total_microusd <= 60_000
    mode.home.request("fund", run.name, "--spend-max", "1USD")
    run.job = Job(spend_max="1USD")
    result = mode.wait(run).verify("finished")
    assert result.statuses == [200] * 9
    assert not any(line.truncated for line in result.invoice.lines)


@only("command")
def test_energy_refusal_names_the_energy_for_the_whole_dollar_limit(mode):
    calls = [call_drawing(100)] * 12
    priced = mode.run(Job(calls[:1], spend_max="1USD", energy_max="1kJ")).invoice.total_microusd
    spend_max = f"{priced * 10 / 1e6:.6f}USD"
    short = mode.run(Job(calls, spend_max=spend_max, energy_max="400J"))
    reason = short.verify("bankrupt", "energy_max").record["reason"]
    advice = re.search(r"spending all .* USD needs about (.*J) in total", reason)
    assert advice, reason
    mode.run(Job(calls, spend_max=spend_max, energy_max=advice[1])).verify("bankrupt", "spend_max")


@only("cluster")
def test_limit_of_a_queued_job_is_not_raised(private_mode):
    mode = private_mode()
    mode.home.request("node", "drain", mode.worker.name)
    run = mode.start(Job([one_cent_call()], spend_max="1USD"))
    done = cli("fund", run.name, "--spend-max", "2USD", "--node", mode.home.state)
    assert f"job {run.name!r} is not running" in done.err
    mode.home.request("kill", run.name)


@pytest.mark.parametrize("limit", [{}, {"conversation_spend_max": "0.05USD"}])
def test_only_one_conversation_is_refused(mode, mode_name, limit):
    plan = [*map(ignore_refusal, looping_calls()), one_cent_call()]
    pause = "pause" if mode_name in DAEMON_MODES else None
    result = mode.run(Job(plan, spend_max="1USD", on_spend_max=pause, **limit)).verify("finished")
    assert [status for status, _ in groupby(result.statuses)] == [200, 400, 200]
    assert result.warnings.count("refused: conversation 1 ") == 1
