"""Agents against a real llama.cpp server, checked by its metrics and the kernel's accounting."""

import os
import shutil
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
import urllib3
from prometheus_client.parser import text_string_to_metric_families

from support.frameworks.project import PROGRAMS
from support.model_server import tree_cpu_ns
from support.program import await_true, report_of

pytestmark = pytest.mark.slow

TARIFF = """
"smol" = { input = "1 USD", output = "2 USD", output_energy = "0.5 J", output_tokens_max = 32 }
"""
"""Without the maximum, the gateway would add a larger one, which overrides `--n-predict`."""


def metrics(url):
    """Returns the server's counters; none while it is starting."""
    try:
        reply = urllib3.request(
            "GET", f"{url}/metrics", headers={"Connection": "close"}, retries=False
        )
    except urllib3.exceptions.HTTPError:
        return {}
    families = text_string_to_metric_families(reply.data.decode() if reply.status == 200 else "")
    return {sample.name: sample.value for family in families for sample in family.samples}


@pytest.fixture
def llama(installation, project):
    """A running server's URL and process ID."""
    program = shutil.which("llama-server", path=f"{installation}/llama/bin:{os.environ['PATH']}")
    assert program, "llama-server is not installed"
    with socket.create_server(("127.0.0.1", 0)) as unused:
        port = unused.getsockname()[1]
    # The metrics leave out cached prompt tokens, so the cache is off.
    options = f"""--alias smol --host 127.0.0.1 --port {port} --offline --metrics --no-cache-prompt
        --threads 1 --parallel 2 --ctx-size 2048 --temp 0 --n-predict 32"""
    argv = [program, "--model", installation / "model.gguf", *options.split()]
    url = f"http://127.0.0.1:{port}"
    with (
        (project.home / "llama.log").open("wb") as log,
        subprocess.Popen(argv, env=project.environ, stdout=log, stderr=log) as process,
    ):
        try:
            await_true("llama-server is ready", lambda: metrics(url), while_runs=process)
            yield url, process.pid
        finally:
            process.kill()


@pytest.fixture
def server(llama):
    return llama[0]


@pytest.mark.parametrize(
    ("agent", "model", "variable", "path"),
    [
        ("openai", "smol", "OPENAI_BASE_URL", "/v1"),
        ("langgraph", "smol", "OPENAI_BASE_URL", "/v1"),
        ("litellm", "anthropic/smol", "ANTHROPIC_BASE_URL", ""),
    ],
)
def test_bill_matches_the_servers_token_counts(project, server, agent, model, variable, path):
    tariff = project.home / ".config/maxwell/tariff.toml"
    tariff.parent.mkdir(parents=True)
    tariff.write_text(TARIFF)
    run = project.run_agent(agent, {variable: server + path, "MODEL": model})
    assert run.code == 0, run.stderr
    assert run.stdout.strip()
    counters = metrics(server)
    input_tokens = counters["llamacpp:prompt_tokens_total"]
    output_tokens = counters["llamacpp:tokens_predicted_total"]
    assert run.billed("input_tokens") == input_tokens > 0
    assert run.billed("output_tokens") == output_tokens > 0
    assert run.billed("cost_microusd") == input_tokens + 2 * output_tokens
    assert run.billed("energy_uj") == 500_000 * output_tokens


def test_model_without_a_price_is_rejected_with_the_tariff_line_to_add(project, server):
    run = project.run_agent("openai", {"OPENAI_BASE_URL": f"{server}/v1", "MODEL": "smol"})
    assert run.code != 0
    assert 'tariff.toml: "smol" = {' in run.stderr
    assert f"--model-server {server.removeprefix('http://')}" in run.stderr
    assert metrics(server)["llamacpp:prompt_tokens_total"] == 0


def test_two_agents_share_the_servers_cpu_time(project, llama, record_property):
    url, pid = llama
    maxwell = sys.executable, "-m", "maxwell"

    def run_agent(name, budget, calls):
        out = project.home / name
        options = "--out", out, "--budget", budget, "--model-server", url
        environ = {"OPENAI_BASE_URL": f"{url}/v1", "OPENAI_API_KEY": "fake", "CALLS": str(calls)}
        agent = "python", PROGRAMS / "repeating_agent.py"
        done = project.execute(*maxwell, "run", *options, "--", *agent, environ=environ)
        assert project.execute(*maxwell, "audit", out).returncode == 0, done.stderr
        report = report_of(out)
        (process,) = report["processes"]
        (bill,) = process["models"]
        billed_ns = int(bill["energy_uj"]) * 1_000_000 // int(report["model"]["core_power_mw"])
        return (done.returncode, process["outcome"]), billed_ns, int(process["paid_credits"])

    start_ns = tree_cpu_ns(pid)
    with ThreadPoolExecutor() as pool:
        funded, exhausted = pool.map(
            run_agent, ("funded", "exhausted"), ("1kJ", "25J"), (8, 10_000)
        )
    used_ns = tree_cpu_ns(pid) - start_ns
    record_property("server_ns, billed_ns", (used_ns, funded[1], exhausted[1]))
    assert (funded[0], exhausted[0]) == ((0, "finished"), (120, "bankrupt"))
    assert min(funded[1], exhausted[1]) > 0
    assert exhausted[2] <= 25_000_000
    assert funded[1] + exhausted[1] == pytest.approx(used_ns, rel=0.05)
