"""Every report, at every node, agrees with the provider's invoice for a batch, a job and a key."""

import csv
import json
import subprocess
from collections import Counter
from contextlib import ExitStack
from dataclasses import replace

import pytest

from maxwell.cluster.transport.local_nats_server import LocalServer
from maxwell.units import format_cost
from support.conformance.deployment import AMPLE_SUPPLY, Daemon, clean_environment, cli
from support.node.metrics import read_metrics
from support.program import await_true

AGENT = r"""
ask() {
    curl -sS -o /dev/null "${OPENAI_BASE_URL:?}/chat/completions" \
        -H "Authorization: Bearer $OPENAI_API_KEY" -H 'Content-Type: application/json' \
        -d '{"model":"'$1'","max_tokens":50,"messages":[{"role":"user","content":"'"$2"'"}]}'
}
ask gpt-4o '[[status=400]]'
ask unpriced-model hello
ask gpt-4o hello
echo "$@"
"""
"""Makes a call that fails, one that is refused, and one that is answered."""
BATCH = (
    "--name", "eval", "--tasks", "tasks.txt", "--total-spend-max", "50USD",
    "--escalate", "effort=low,high", "--judge", "grep -qE 'easy|hard high'",
    "--", "sh", "agent.sh", "{task}", "{effort}",
)  # fmt: skip
ATTEMPTS = 5
AMOUNTS = ("input_tokens", "output_tokens", "cost_microusd")


@pytest.fixture(
    params=[
        "a",
        "abc",
    ]
)
def nodes(request, provider, tmp_path_factory):
    root, names = tmp_path_factory.mktemp("n"), request.param
    with ExitStack() as stack:
        server = stack.enter_context(LocalServer(root / "nats")) if names[1:] else None
        daemons = []
        for name in names:
            join = ("--join", server.url, "--name", name) if server else ()
            daemon = Daemon(root / name, *AMPLE_SUPPLY, *join, environ=provider.environ("openai"))
            daemon.start()
            stack.callback(daemon.stop)
            daemons.append(daemon)
        for daemon in daemons:
            daemon.await_ready()
            if server:
                daemon.await_members(*names)
        yield daemons


def decline_first(request):
    if request.number == 1:
        request.behavior = replace(request.behavior, status=503)


def sums(rows, *keys):
    return [sum(int(row[key]) for row in rows) for key in keys]


def invoiced(lines):
    usage = [one for line in lines for one in line.passes]
    return [
        sum(one.input_tokens for one in usage),
        sum(one.output_tokens for one in usage),
        sum(line.cost_microusd for line in lines),
    ]


def listing(node, *command):
    return json.loads(node.request(*command, "--json"))


def table(node, *command):
    return list(csv.DictReader(node.request(*command, "--csv").splitlines()))


def check_calls(node, status, lines):
    """Compares a status and its list of calls with the invoice, which has a line for each run."""
    runs = len(lines)
    assert sums(status["models"], *AMOUNTS) == invoiced(lines)
    assert sums(status["models"], "calls", "failed", "refused") == [2 * runs, runs, runs]
    calls = list(map(json.loads, node.request("calls", status["name"], "--json").splitlines()))
    assert sums(calls, *AMOUNTS) == invoiced(lines)
    assert [len(calls), *sums(calls, "failed", "refused")] == [3 * runs, runs, runs]
    assert sums(calls, "retries") == sums(status["models"], "retries")
    why = " ".join(node.request("why", status["name"]).split())
    assert format_cost(invoiced(lines)[-1]) in why
    assert "(unlisted)" not in why


@pytest.mark.tier("ci", cases=["a"])
def test_reports_agree_with_the_invoice(nodes, provider, tmp_path):
    home = nodes[0]
    provider.draw_fault = decline_first
    (tmp_path / "agent.sh").write_text(AGENT)
    (tmp_path / "tasks.txt").write_text("easy\nhard\nimpossible\n")
    submit = ("submit", "--node", home.state, "--carry", "--wait")
    summary = cli(*submit, *BATCH, cwd=tmp_path).err
    cli(*submit, "--name", "plain", "--spend-max", "1USD", "--", "sh", "agent.sh", cwd=tmp_path)
    token = home.request("grant", "new", "--spend-max", "1USD").strip()
    variables = listing(home, "grant", "env", token)["variables"]
    subprocess.run(["sh", "-c", AGENT], env=clean_environment(variables), check=True)

    *batch_lines, job_line, key_line = provider.invoice.lines
    assert len(batch_lines) == ATTEMPTS, summary
    spent = format_cost(invoiced(batch_lines)[-1])
    assert f"spent {spent} of 50.00 USD on 10 model calls; 5 failed; 5 refused" in summary
    assert "model error" not in summary
    exits, calls, cost = ATTEMPTS + 1, 2 * (ATTEMPTS + 2), provider.invoice.total_microusd

    def is_billed():
        read_metrics(home.state)  # This samples the key's usage.
        counted, reserved = sums(table(home, "report"), "model_calls", "reserved_credits")
        return counted >= calls and not reserved

    await_true("every bill has arrived", is_billed)
    metrics = Counter()
    for node in nodes:
        listed = {status["name"]: status for status in listing(node, "ps", "--all")}
        (key,) = listed.keys() - {"eval", "eval-1", "eval-2", "eval-3", "plain"}
        check_calls(node, listed["eval"], batch_lines)
        check_calls(node, listed["plain"], [job_line])
        check_calls(node, listed[key], [key_line])
        assert sums(listed["eval"]["models"], "retries") == [1]
        assert sums(listed["eval"]["batch"]["steps"], "attempts", "solved") == [ATTEMPTS, 2]
        tasks = table(node, "report", "eval")
        assert sums(tasks, *AMOUNTS) == invoiced(batch_lines)
        assert sums(tasks, "attempts", "calls") == [ATTEMPTS, 2 * ATTEMPTS]
        usage = sums(table(node, "report"), "ended_processes", "model_calls", "model_cost_microusd")
        assert usage == [exits, calls, cost]
        assert sums(listing(node, "account", "ls"), "spent_today_microusd") == [cost]
        assert sums(listing(node, "grant", "ls"), "spent_microusd") == [key_line.cost_microusd]
        metrics.update(read_metrics(node.state))
    assert metrics["maxwell_ended_processes_total", "finished"] == exits
    assert metrics["maxwell_account_model_calls_total", "default"] == calls
    assert round(metrics["maxwell_account_model_cost_dollars_total", "default"] * 1e6) == cost
    assert metrics["maxwell_processes", listed[key]["state"]] == 1
