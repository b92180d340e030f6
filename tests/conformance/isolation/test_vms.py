"""Scenarios whose expectations differ in a VM. Scenarios marked `also_in_vm` cover the rest."""

import json
import os
import re
import shutil
import signal
from contextlib import ExitStack

import pytest

import maxwell
from maxwell.runtimes.vm.images.store import find_image
from support.conformance.cores import CPUS, needs_two_cores
from support.conformance.deployment import cli, deploy, output_of
from support.conformance.job import Job, toml_table
from support.conformance.marks import only, only_in_vm
from support.conformance.modes import DAEMON_MODES
from support.conformance.pausing import await_paused
from support.conformance.shell_job import ShellJob
from support.conformance.steps import INSPECT, PAUSE, echo, exit_with, one_cent_call, spin
from support.program import await_true, children_of
from support.vm_directory import copy_images

MONITOR = r"QEMU \S+ with emulation, which is slow and isolates less than KVM"
REWARD = toml_table("[[sponsor]]", {"name": "s", "escrow": "1 J"}) + toml_table(
    "[[reward]]", {"name": "primes", "sponsor": "s", "resolver": "prime", "pays": "1 mJ"}
)


def shell(script, **options):
    return ShellJob(files={"script": script}, services=(), **options)


def carry(mode):
    return {"vm": True, "carry": True, "cwd": mode.prepare(Job()).directory, "funds": "1kJ"}


@only_in_vm
def test_output_names_the_monitor_image_and_command(mode, mode_name):
    result = mode.run(shell("uname -r > kernel; exit 3"))
    assert (result.record["outcome"], result.record["exit_code"]) == ("finished", 3)
    assert "cloud" in (result.run.directory / "kernel").read_text()
    assert re.search(MONITOR, result.done.err.splitlines()[0]), result.done.err
    digest = find_image("default").digest
    image = digest if mode_name == "cluster" else "default"  # Names differ between nodes.
    assert f"`sh script` in a VM with image {image}" in mode.why(result.run)
    if mode_name in DAEMON_MODES:
        assert f"[VM {image[:19]}] sh script" in mode.home.request("ps", "--all")
    else:
        assert result.record["vm"]["command"] == "sh script"
        assert result.record["module_digest"] == digest
    mode.audit(result.run)


@only_in_vm
def test_program_is_looked_up_in_the_image(mode):
    class HostProgram(Job):
        def command(self, directory):
            return ["qemu-system-x86_64", "--version"]

    result = mode.run(HostProgram(services=()))
    assert (result.record["outcome"], result.record["exit_code"]) == ("trapped", 127)
    assert result.done.code == (127 if mode.forwards_exit_code else 0)


@only("command", "node")
@only_in_vm
def test_script_runs_on_the_python_of_the_image(mode, mode_name):
    directory = mode.prepare(
        Job(files={"agent.py": "import os; print(os.uname().release)"})
    ).directory
    target = ("--emulate", directory / "agent.py")
    subcommand = ("run", "--budget=1kJ")
    if mode_name != "command":
        subcommand = ("submit", "--wait", "--node", mode.home.state, "--funds=1kJ")
    assert "cloud" in output_of(*subcommand, *target, cwd=directory)


@pytest.mark.parametrize("subcommand", ["run", "submit"])
def test_first_use_shows_progress_after_the_monitor(subcommand, vm_environment, tmp_path):
    environ = {"MAXWELL_VM_DIR": str(tmp_path / "vm")}
    copy_images(vm_environment, tmp_path / "vm")
    (tmp_path / "work").mkdir()
    with ExitStack() as stack:
        flags = ("--vm", "--funds=100J" if subcommand == "submit" else "--budget=100J")
        if subcommand == "submit":
            node = stack.enter_context(deploy("node", tmp_path, environ=environ)).home
            flags += ("--wait", "--node", node.state)
        done = cli(subcommand, *flags, "--", "true", cwd=tmp_path / "work", environ=environ)
    first, second, *_ = done.err.splitlines()
    assert (done.code, bool(re.search(MONITOR, first))) == (0, True), done.err
    assert "template" in second


@pytest.mark.usefixtures("vm_environment")
def test_python_run(tmp_path):
    options = {"cwd": tmp_path, "budget": "1 kJ", "capture_output": True, "text": True}
    done = maxwell.run(["sh", "-c", "tee copy; exit 3"], image="default", input="text", **options)
    assert (done.returncode, done.stdout, done.bill.vm.image) == (3, "text", "default")
    assert (tmp_path / "copy").read_text() == "text"
    with pytest.raises(maxwell.MaxwellError) as raised:
        maxwell.run(["true"], image="missing", **options)
    assert raised.value.code == "MX2102"


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("run", "--vm", "--wasm", "agent.py"), "--wasm and --vm are mutually exclusive"),
        (("run", "--image", "", "--", "true"), "expected an image name"),
        (("race", "--vm", "--budget", "1J", "--", "true"), "--vm"),
    ],
)
def test_conflicting_options_are_rejected_by_name(arguments, message, tmp_path):
    done = cli(*arguments, cwd=tmp_path)
    assert done.code == 2
    assert message in done.err


@needs_two_cores
@only_in_vm
def test_vm_gets_and_pays_for_two_cores(private_mode):
    job = Job([INSPECT, spin(0.5)], cores=2, services=())
    result = private_mode(node={"cells": 2}).run(job).verify("finished")
    assert result.run.events("inspect")[0]["cpus"] == 2


@only_in_vm
def test_more_cores_than_the_node_has_are_rejected(mode):
    with pytest.raises(AssertionError, match=f"requests {CPUS + 1} cores"):
        mode.run(shell("true", cores=CPUS + 1))


@only(*DAEMON_MODES)
@only_in_vm
def test_paused_vm_is_on_disk_and_continues_when_funded(mode):
    job = Job([spin(3), one_cent_call()], funds="218J", on_broke="pause", pause_reserve="200J")
    run = mode.start(job)
    await_paused(mode, run)
    await_true("the VM is on disk", lambda: "paused on disk" in mode.home.request("ps"))
    assert "disk" in mode.why(run)
    for event in run.events()[-1:]:  # On a slow processor, it pauses before its first event.
        assert not children_of(event["runner"]), "the monitor has exited"
    mode.home.request("fund", run.name, "200J")
    result = mode.wait(run).verify("finished")
    assert (result.record["restarts"], result.statuses) == (0, [200])


@only(*DAEMON_MODES)
@only_in_vm
def test_vm_and_its_limit_survive_a_clean_node_restart(private_mode):
    mode = private_mode()
    call = one_cent_call()
    run = mode.start(Job([call, call, PAUSE, *[call] * 12], spend_max="0.10USD", restart="lost"))
    run.await_pause()
    mode.worker.restart(signal.SIGTERM)
    run.resume()
    result = mode.wait(run)
    assert (result.record["outcome"], len(run.events("start"))) == ("bankrupt", 1), result.summary
    assert 90_000 <= result.invoice.total_microusd == result.billed("cost_microusd") <= 100_000


@only(*DAEMON_MODES)
@only_in_vm
def test_failed_vm_is_retried_and_each_attempt_has_a_log(mode):
    attempts = [[echo("first"), exit_with(7)]]
    job = Job([echo("second")], attempts, restart="on-failure", retries=1, services=())
    result = mode.run(job).verify("finished")
    assert (result.done.out, result.record["restarts"]) == (b"first\nsecond\n", 1)
    assert mode.home.request("logs", result.run.name, "--previous") == "first\n"


@only("fleet", *DAEMON_MODES)
@only_in_vm
def test_batch_runs_each_index_once(mode, mode_name):
    command = ["sh", "-c", "echo $MAXWELL_INDEX >> result-$MAXWELL_INDEX; [ $MAXWELL_INDEX != 2 ]"]
    terms = carry(mode) | {"count": 3, "parallel": 2}
    directory = terms["cwd"]
    if mode_name == "fleet":
        keys = {key: terms[key] for key in ("vm", "count", "parallel", "funds")}
        table = toml_table("[[process]]", {"name": "batch", "command": command, **keys})
        (directory / "fleet.toml").write_text(table)
        output_of("run", "fleet.toml", cwd=directory)
    else:
        with maxwell.connect_sync(mode.home.state) as node:
            assert node.submit(command, **terms).wait().batch.failed_indexes == (2,)
    assert [path.read_text() for path in sorted(directory.glob("result-*"))] == [
        "1\n",
        "2\n",
        "3\n",
    ]


@only("fleet", *DAEMON_MODES)
@only_in_vm
def test_vm_earns_a_reward_once_per_result(mode_name, private_mode):
    mode, job = private_mode(), shell("maxwell guest report 1000003 1000003 8", rewards=("primes",))
    if mode_name == "fleet":
        result = mode.run(job, REWARD)
    else:
        with mode.home.state.with_suffix(".toml").open("a") as config:
            config.write(REWARD)
        mode.home.restart(signal.SIGTERM)
        if mode_name == "cluster":
            mode.home.await_members("home", "worker")
            mode.home.request("node", "drain", "home")
        result = mode.run(job)
    assert (int(result.record["results"]), int(result.record["earned_credits"])) == (1, 1_000)
    mode.audit(result.run)


@only(*DAEMON_MODES)
@only_in_vm
def test_usage_report_equals_the_bill(mode):
    mode.home.request("account", "new", "vms", "--funds", "2kJ")
    with maxwell.connect_sync(mode.home.state) as node:
        status = node.submit(["true"], account="vms", **carry(mode)).wait()
        await_true("the job is billed", lambda: all(g.account != "vms" for g in node.grants()))
    rows = [
        row for row in json.loads(mode.home.request("report", "--json")) if row["account"] == "vms"
    ]
    assert status.paid_credits == sum(int(row["paid_credits"]) for row in rows) > 0


@only("command", "node")
@only_in_vm
def test_time_limit_stops_a_vm(mode, mode_name):
    subcommand = ("run", "--timeout=2s", "--budget=1kJ")
    if mode_name == "node":
        subcommand = ("submit", "--wait", "--node", mode.home.state, "--timeout=2s", "--funds=1kJ")
    directory = mode.prepare(Job()).directory
    assert cli(*subcommand, "--vm", "--", "sleep", "600", cwd=directory).code == 124


@only_in_vm
def test_files_of_a_crashed_vm_are_recoverable(mode, mode_name):
    script = "echo kept > result; : > script; sync; echo c > /proc/sysrq-trigger; sleep 60"
    result = mode.run(shell(script))
    assert (result.record["cause"], result.done.code) == ("results_missing", 125), result.summary
    disk = re.findall(r"`maxwell recover (\S+)`", result.summary)[0]
    assert disk in mode.why(result.run)
    output_of("recover", disk, *(("--to", result.run.directory) if mode_name == "cluster" else ()))
    found = [
        (result.run.directory / name).read_text() for name in ("result", "script", "script.vm")
    ]
    assert found == ["kept\n", script, ""]
    mode.audit(result.run)


@only_in_vm
def test_files_of_a_bankrupt_vm_arrive(mode):
    write = "trap '' TERM; for i in $(seq 1000); do echo $i > $i.out; echo $i.out; done"
    result = mode.run(shell(f"{write}; while :; do :; done", funds="40J"))
    assert result.record["outcome"] == "bankrupt", result.summary
    # The processor's speed decides how far the command gets, and whether there is an overrun.
    for number in map(int, re.findall(rb"(\d+)\.out", result.done.out)):
        assert (result.run.directory / f"{number}.out").read_text() == f"{number}\n"
    if int(result.record.get("uncollected_uj", 0)):
        assert "exceeded its balance" in mode.why(result.run)
    mode.audit(result.run)


@only_in_vm
def test_vm_that_cannot_pay_for_its_start_says_so(mode):
    result = mode.run(shell("true", funds="50mJ"))
    assert result.record["outcome"] == "bankrupt"
    assert "copying its files in" in result.record["reason"]


def test_rejected_template_is_discarded_and_the_vm_boots(vm_environment, tmp_path):
    wrapper = tmp_path / "bin/qemu-system-x86_64"
    for directory in (wrapper.parent, tmp_path / "work"):
        directory.mkdir()
    wrapper.write_text(
        '#!/usr/bin/sh\ncase "$*" in *-incoming*) exit 1; esac\n'
        f'exec {shutil.which(wrapper.name)} "$@"\n'
    )
    wrapper.chmod(0o755)
    environ = {"PATH": f"{wrapper.parent}:{os.environ['PATH']}"}
    done = cli("run", "--vm", "--budget=1kJ", "--", "true", cwd=tmp_path / "work", environ=environ)
    assert (done.code, "template was rejected" in done.err) == (0, True), done.err
    manifests = vm_environment.glob("templates/*/manifest.json")
    assert all(str(wrapper) not in path.read_text() for path in manifests)
