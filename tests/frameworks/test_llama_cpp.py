"""The README's agent command against a real llama.cpp server, checked by the server's metrics."""

import os
import shutil
import socket
import subprocess

import pytest
import urllib3
from prometheus_client.parser import text_string_to_metric_families

from support.program import await_true

pytestmark = pytest.mark.slow

TARIFF = '"smol" = { input = "1 USD", output = "2 USD", output_energy = "0.5 J" }\n'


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
def server(installation, project):
    program = shutil.which("llama-server", path=f"{installation}/llama/bin:{os.environ['PATH']}")
    assert program, "llama-server is not installed"
    with socket.create_server(("127.0.0.1", 0)) as unused:
        port = unused.getsockname()[1]
    # The metrics leave out cached prompt tokens, so the cache is off.
    options = f"""--alias smol --host 127.0.0.1 --port {port} --offline --metrics --no-cache-prompt
        --threads 1 --parallel 1 --ctx-size 1024 --temp 0 --n-predict 32"""
    argv = [program, "--model", installation / "model.gguf", *options.split()]
    url = f"http://127.0.0.1:{port}"
    with (
        (project.home / "llama.log").open("wb") as log,
        subprocess.Popen(argv, env=project.environ, stdout=log, stderr=log) as process,
    ):
        try:
            await_true("llama-server is ready", lambda: metrics(url), while_runs=process)
            yield url
        finally:
            process.kill()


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
    assert metrics(server)["llamacpp:prompt_tokens_total"] == 0
