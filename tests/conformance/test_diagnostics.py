"""The CLI explains paused jobs, misplaced options and out-of-memory kills."""

import pytest

from support.conformance.deployment import cli, output_of, spawn, terminate
from support.conformance.job import Job
from support.conformance.marks import only
from support.program import await_true


@only("node")
@pytest.mark.parametrize("is_batch", [False, True])
def test_waiting_and_funding_report_a_paused_job(mode, tmp_path, is_batch):
    name, node = mode.prepare(Job()).name, ("--node", mode.home.state)
    job = f"{name}-1" if is_batch else name
    flags = ["--name", name, "--funds=2J", "--on-exhausted=pause", "--pause-reserve=1.5J"]
    flags += ["--count=1"] if is_batch else []
    clients = []

    def await_notice(subcommand, *arguments):
        log = tmp_path / subcommand
        with log.open("w") as file:
            clients.append(spawn(subcommand, *node, *arguments, stdout=file, stderr=file))
        await_true("the notice", lambda: f"maxwell fund {job} " in log.read_text())

    try:
        await_notice("submit", "--wait", *flags, "samples:spin.wasm")
        await_notice("wait", name)
        assert "remains paused" in cli("fund", *node, job, "1mJ").err
        assert "paused" not in cli("fund", *node, job, "1J").err
    finally:
        for client in clients:
            terminate(client)


@pytest.mark.parametrize("option", ["--wait", "--account=team", "--carry"])
def test_run_identifies_options_of_submit(option):
    done = cli("run", option, "--", "true")
    assert done.code == 2
    assert f"{option.partition('=')[0]} is an option of `maxwell submit`" in done.err


def test_submit_help_states_the_exit_code_of_a_fleet():
    assert "A fleet file exits with 0" in " ".join(output_of("submit", "--help").split())


@only("command", "fleet")
def test_peak_memory_includes_the_allocation_that_reached_the_limit(mode):
    files = {"workload.py": "import time; data = b'x' * (80 << 20); time.sleep(60)"}
    result = mode.run(Job(memory_max="32MiB", files=files, services=()))
    assert (result.record["outcome"], result.record["cause"]) == ("out_of_memory", "memory_max")
    assert int(result.record["memory_bytes_max"]) >= 32 << 20
    mode.audit(result.run)
