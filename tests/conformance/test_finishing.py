"""Any limit that covers 57 % of a job's conversations pays for some of them to their end."""

import subprocess
import sys

from support.conformance.deployment import AMPLE_SUPPLY, cli, deploy
from support.conformance.marks import only
from support.conformance.script_job import ScriptJob
from support.program import await_true
from support.provider import serving

SCRIPT = """
import json, os, pathlib, threading, urllib.request

def post(url, body):
    headers = {"Authorization": "Bearer " + os.environ["OPENAI_API_KEY"]}
    request = urllib.request.Request(url, json.dumps(body).encode(), headers)
    return json.load(urllib.request.urlopen(request))

def solve(number):
    behavior = "[[tool_calls=5 output_tokens=500 latency_ms=50 hold=%d]]"
    messages = [{"role": "user", "content": f"{number} {behavior % 0}"}]
    tools = [{"type": "function", "function": {"name": "lookup"}}]
    while True:
        body = {"model": "gpt-5", "messages": messages, "tools": tools}
        reply = post(os.environ["OPENAI_BASE_URL"] + "/chat/completions", body)
        message = reply["choices"][0]["message"]
        if not message.get("tool_calls"):
            return pathlib.Path(DIRECTORY, f"{os.getpid()}-{number}.done").touch()
        result = {"role": "tool", "tool_call_id": message["tool_calls"][0]["id"]}
        messages += [message, result | {"content": behavior % ("HOLD" in os.environ)}]

if part := os.environ.get("PART"):
    os.environ |= post(os.environ["MAXWELL_GATEWAY"] + "/parts", {"spend_max": part})
threading.excepthook = lambda _: None
for number in range(int(os.environ.get("SAMPLES", 20))):
    threading.Thread(target=solve, args=[number]).start()
"""
LIMIT = "0.35USD"


def job(directory, **options):
    return ScriptJob(script=f"DIRECTORY = {str(directory)!r}{SCRIPT}", funds=None, **options)


def assert_some_finished(directory):
    assert 8 <= len(list(directory.glob("*.done"))) < 20


def test_spend_max(mode, tmp_path):
    mode.run(job(tmp_path, spend_max=LIMIT))
    assert_some_finished(tmp_path)


@only("command")
def test_sub_budget(mode, tmp_path):
    mode.run(job(tmp_path, spend_max="100USD", environ={"PART": LIMIT}))
    assert_some_finished(tmp_path)


@only("command")
def test_energy_max(mode, tmp_path, tmp_path_factory):
    whole = mode.run(job(tmp_path_factory.mktemp("whole"), spend_max="100USD"))
    assert whole.billed("delayed") == 0
    # Calls leave a tenth of the limit for CPU time.
    mode.run(job(tmp_path, energy_max=f"{whole.billed('energy_uj') * 57 // 90_000_000}J"))
    assert_some_finished(tmp_path)


@only("node", "cluster")
def test_daily_limit(mode, tmp_path):
    mode.home.request("account", "new", "finishers", "--spend-max", f"{LIMIT}/day")
    mode.run(job(tmp_path, account="finishers"))
    assert_some_finished(tmp_path)


@only("node")
def test_two_jobs_of_a_grant(mode, tmp_path):
    token = mode.home.request("grant", "new", "--spend-max", LIMIT).strip()
    environ = {"MAXWELL_GRANT": token, "SAMPLES": "10"}
    for run in [mode.start(job(tmp_path, environ=environ)) for _ in range(2)]:
        mode.wait(run)
    assert_some_finished(tmp_path)


@only("node")
def test_batch_total_and_explanation(mode, tmp_path):
    node = mode.home
    (tmp_path / "tasks.csv").write_text("id\n1\n")
    (tmp_path / "agent.py").write_text(job(tmp_path).script)
    options = "--name", "finishers", "--tasks", "tasks.csv", "--total-spend-max", LIMIT
    with serving() as provider:
        place = {"cwd": tmp_path, "environ": provider.environ("openai") | {"HOLD": "1"}}
        command = job(tmp_path).python, "agent.py", "{id}"
        submitted = cli("submit", "--node", node.state, *options, "--", *command, **place)
        assert submitted.code == 0, submitted.err
        await_true(
            "the wait is explained",
            lambda: (
                b"conversations to finish" in b" ".join(node.cli("why", "finishers").out.split())
            ),
        )
        provider.release.set()
        await_true("eight finish", lambda: len(list(tmp_path.glob("*.done"))) >= 8)
        node.cli("kill", "finishers")


def test_key_of_a_grant(tmp_path):
    with (
        serving() as provider,
        deploy("node", tmp_path, AMPLE_SUPPLY, environ=provider.environ("openai")) as site,
    ):
        token = site.home.request("grant", "new", "--spend-max", LIMIT).strip()
        lines = site.home.request("grant", "env", token).splitlines()
        environ = dict(line.split("=", 1) for line in lines)
        subprocess.run([sys.executable, "-c", job(tmp_path).script], env=environ, check=True)
    assert_some_finished(tmp_path)
