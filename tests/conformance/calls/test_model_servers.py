"""A command pays for the energy that a named local model server uses during its calls."""

import inspect
import json
import os
import re
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from support.conformance.deployment import clean_environment, cli, output_of
from support.conformance.job import Job, millionths
from support.conformance.marks import also_in_vm, only
from support.conformance.steps import PAUSE, chat, parallel
from support.model_server import MODEL, ModelServer, model_server
from support.nvml import nvml
from support.program import await_true

__all__ = ["nvml"]

TICKS_NS = 40_000_000
"""The resolution of the kernel's figure."""


@pytest.fixture
def server():
    with model_server() as started:
        yield started


@pytest.fixture
def server_job(tmp_path):
    """A server that runs as a job."""
    run = sys.executable, "-m", "maxwell", "run", "--out", tmp_path / "server", "--budget", "1MJ"
    with model_server(launcher=(*run, "--"), environ=clean_environment(None)) as started:
        yield started


def call_credits(result):
    """Returns what a job paid for its calls. A node's status has only the totals."""
    if "request_credits" in result.record:
        return int(result.record["request_credits"])
    local_uj = int(result.record["used_uj"]) - result.billed("energy_uj")
    return int(result.record["paid_credits"]) - local_uj


def total_energy(text):
    return re.search(r"used ([^()]{1,30}) in total", " ".join(text.split()))[1]


def compute(cpu_s, **fields):
    return chat(str(cpu_s), model=MODEL, **fields)


def job_for(server, *steps, environ=None, **options):
    options.setdefault("model_servers", (f"localhost:{server.port}",))
    return Job(list(steps), services=(), environ=server.environ | (environ or {}), **options)


def assert_bills_cover(server, *results):
    billed_uj = sum(result.billed("energy_uj") for result in results)
    used_uj, tolerance_uj = results[0].cpu_uj(server.cpu_ns()), results[0].cpu_uj(TICKS_NS)
    assert billed_uj == pytest.approx(used_uj, rel=0.05, abs=tolerance_uj)


@pytest.mark.tier("test", cases=["command"])
@pytest.mark.parametrize(
    "mode_name",
    [
        "command",
        "fleet",
        "node",
        "cluster",
    ],
)
@also_in_vm
def test_calls_are_billed_for_server_cpu_time(mode, server):
    steps = parallel([compute(0.2)], [compute(0.2, stream=True)])
    result = mode.run(job_for(server, steps, energy_max=mode.joules(100)))
    assert (result.record["outcome"], result.statuses) == ("finished", [200, 200]), result.summary
    assert_bills_cover(server, result)
    assert (result.billed("calls"), result.billed("input_tokens")) == (2, 40)
    assert result.billed("cost_microusd") == 0
    assert result.billed("prepaid_uj") == 0 < call_credits(result)
    why = mode.why(result.run)
    assert "any GPU energy of the model server" in why
    assert "modelled from the model server's CPU time" in why
    mode.audit(result.run)


@pytest.mark.parametrize(
    "mode_name",
    ["command", "fleet", "node", "cluster"],
)
def test_server_that_is_a_job_is_billed_once(mode, mode_name, server_job):
    steps = parallel([compute(0.2)], [compute(0.2, stream=True)])
    result = mode.run(job_for(server_job, steps))
    assert result.statuses == [200, 200], result.summary
    assert call_credits(result) == 0
    assert result.billed("prepaid_uj") == result.billed("energy_uj")
    assert_bills_cover(server_job, result)
    why = mode.why(result.run)
    assert "billed only to the model server's job" in why
    if mode_name == "command":
        assert total_energy(why) == total_energy(result.summary)
    mode.audit(result.run)


@only("node")
def test_server_on_the_callers_node_pays_for_its_child_processes(mode):
    options = json.dumps(["127.0.0.1", 0, True, None])
    command = sys.executable, "-IS", inspect.getfile(ModelServer), options
    output_of("submit", "--node", mode.home.state, "--name=llm", "--funds", "1MJ", "--", *command)
    try:
        await_true("the server listens", lambda: mode.home.request("logs", "llm").strip())
        address = f"127.0.0.1:{mode.home.request('logs', 'llm').split()[0]}"
        environ = {"OPENAI_BASE_URL": f"http://{address}/v1", "OPENAI_API_KEY": "fake"}
        job = Job([compute(0.3)], services=(), environ=environ, model_servers=(address,))
        result = mode.run(job)
    finally:
        mode.home.request("kill", "llm")
    (server,) = json.loads(mode.home.cli("wait", "llm", "--json").out)
    assert call_credits(result) == 0
    assert 0 < result.billed("prepaid_uj") <= int(server["paid_credits"])


@only("command")
@pytest.mark.parametrize("limit", ["funds", "energy_max"])
def test_limits_count_the_energy_that_a_servers_job_pays_for(mode, server_job, limit):
    result = mode.run(job_for(server_job, *[compute(0.1)] * 60, **{limit: "5J"}))
    assert result.billed("refused") > 0, result.summary
    assert 0 < result.billed("energy_uj") - result.billed("overrun_uj") <= millionths("5J")
    assert call_credits(result) == 0
    mode.audit(result.run)


@pytest.mark.parametrize(
    "mode_name",
    ["command", "fleet", "node", "cluster"],
)
def test_calls_pay_once_for_server_gpu_energy_up_to_the_limit(private_mode, server, nvml, tmp_path):
    mode, card = private_mode(environ=nvml.environment), nvml.cards[1]
    card.set(pids=[server.process.pid])
    use, pipe = card.add_energy_command, tmp_path / "pipe"
    os.mkfifo(pipe)  # Both calls are in flight while it is open.
    overlapping = parallel(
        [compute(f"!{use(millijoules=10**7)} > {pipe}")], [compute(f"!cat {pipe}", stream=True)]
    )
    endless = compute(f"!{use(millijoules=10**9)}; while kill -0 $PPID 2>&-; do sleep 0.2; done")
    # A call that polls after the first jump of 10 kJ extrapolates it, and reserves up to 130 kJ.
    result = mode.run(
        job_for(server, overlapping, endless, energy_max="500kJ", environ=nvml.environment)
    )
    # The job may be stopped before it records the refusal.
    assert result.statuses in ([200, 200], [200, 200, 402]), result.summary
    assert (result.record["outcome"], result.billed("truncated")) == ("bankrupt", 1)
    assert millionths("1010000J") <= result.billed("energy_uj") < millionths("1011000J")
    why = mode.why(result.run)
    assert "plus GPU energy above idle" in why
    assert "any GPU energy of the model server" not in why
    assert "GPU not counted" not in why + result.summary
    mode.audit(result.run)


def test_call_is_cut_off_at_the_energy_limit(mode, server):
    result = mode.run(job_for(server, compute(30), energy_max="4J"))
    assert (result.record["outcome"], result.billed("refused")) == ("bankrupt", 1), result.summary
    assert result.statuses in ([402], [])  # SIGTERM may arrive before the job logs the response.
    assert result.billed("truncated") == 1
    assert 0 < result.billed("energy_uj") - result.billed("overrun_uj") <= millionths("4J")
    assert server.cpu_ns() < 15_000_000_000
    mode.audit(result.run)


@only("command")
def test_separate_runs_share_the_cost(mode, server, tmp_path):
    def run(cpu_s):
        return mode.run(job_for(server, PAUSE, compute(cpu_s)))

    with ThreadPoolExecutor() as pool:
        runs = pool.map(run, (0.4, 0.6))
        await_true(
            "both runs have paused",
            lambda: sum("pause" in path.read_text() for path in tmp_path.glob("*.jsonl")) == 2,
        )
        for journal in tmp_path.glob("*.jsonl"):
            (journal.with_suffix("") / "resume").touch()
        results = list(runs)
    assert [result.statuses for result in results] == [[200], [200]]
    assert_bills_cover(server, *results)


@only("node")
def test_killed_job_pays_for_its_unfinished_call(mode, server):
    run = mode.start(job_for(server, compute(30), energy_max="1kJ"))
    await_true("the server is computing", lambda: server.cpu_ns() > 300_000_000)
    mode.home.request("kill", run.name)
    result = mode.wait(run)
    assert result.record["outcome"] == "killed"
    assert result.cpu_uj(200_000_000) < result.billed("energy_uj")
    assert result.billed("energy_uj") <= result.cpu_uj(server.cpu_ns() + TICKS_NS)
    mode.audit(run)


def test_command_does_not_start_without_its_server(mode, mode_name, server):
    server.process.kill()
    server.process.wait()
    job = job_for(server, compute(0))
    if mode_name == "command":
        run = mode.prepare(job)
        done = cli("run", *job.flags(), *run.target, cwd=run.directory, environ=run.environ)
        assert done.code != 0
        assert "MX1062" in done.err
        message = done.err
    else:
        result = mode.run(job)
        run, message = result.run, result.record["reason"]
    assert "nothing listens on that address" in message
    assert not run.events()
