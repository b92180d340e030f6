"""A limit that covers the work and one worst case changes no answer, and the bill is exact."""

import json
import subprocess
import sys
from pathlib import Path
from random import Random

import pytest

from support.conformance.deployment import cli
from support.conformance.script_job import ScriptJob
from support.provider import directive, faults, serving
from support.sizes import sized

AGENT = Path(__file__).with_name("answering_agent.py")
SERVICES = ("openai", "anthropic", "gemini", "openrouter")
WORST_CASE_MICROUSD = {
    "chat": 1_300_000,
    "responses": 1_300_000,
    "messages": 1_100_000,
    "gemini": 170_000,
    "openrouter": 1_100_000,
}
TRIED_APIS = ("chat", "responses", "messages", "gemini")


def call(api, is_stream, maximum, **behavior):
    text = directive(**behavior)
    body = {"model": "gpt-5", "stream": is_stream, "messages": [{"role": "user", "content": text}]}
    base, key, path = "OPENAI_BASE_URL", "OPENAI_API_KEY", "/chat/completions"
    if api == "chat":
        body["max_completion_tokens"] = maximum
    elif api == "responses":
        path, body["input"], body["max_output_tokens"] = "/responses", body.pop("messages"), maximum
    elif api == "messages":
        base, key, path = "ANTHROPIC_BASE_URL", "ANTHROPIC_API_KEY", "/v1/messages"
        body |= {"model": "claude-sonnet-4-6", "max_tokens": maximum or 64_000}
    elif api == "openrouter":  # Its answer depends on the maximum, even if nothing is cut.
        base, key = "OPENROUTER_API_BASE", "OPENROUTER_API_KEY"
        body |= {"model": "anthropic/claude-sonnet-4-5", "reasoning": {"effort": "low"}}
        body["max_tokens"] = maximum
    else:
        method = "streamGenerateContent?alt=sse" if is_stream else "generateContent"
        base, key = "GOOGLE_GEMINI_BASE_URL", "GEMINI_API_KEY"
        path, config = f"/v1beta/models/gemini-2.5-flash:{method}", {"maxOutputTokens": maximum}
        body = {"contents": [{"parts": [{"text": text}]}], "generationConfig": maximum and config}
    body = {name: value for name, value in body.items() if value is not None}
    return {"base": base, "key": key, "path": path, "body": body}


def write_samples(random, api, directory):
    is_stream, maximum = random.random() < 0.5, random.choice([None, None, 32_000, 2_000])
    usual, refusals = random.choice([200, 800, 3_000]), random.choice([0, 0, 5])

    def draw(latency_ms=30):
        is_long = random.random() < 0.05
        tokens = (
            random.randrange(20_000, 60_000) if is_long else usual * random.lognormvariate(0, 0.5)
        )
        behavior = {"output_tokens": int(tokens), "fault_percent": refusals}
        return call(api, is_stream, maximum, latency_ms=latency_ms, **behavior)

    names = [f"s{number}" for number in range(random.randrange(4, 17))]
    for name in names:
        sample = {
            "abandoned": [draw(300)] if random.random() < 0.1 else [],
            "calls": [draw() for _ in range(random.randrange(1, 5))],
            "killed": draw(300) if random.random() < 0.1 else None,
        }
        (directory / f"{name}.calls").write_text(json.dumps(sample))
    return names


def take_answers(directory):
    answers = {path: path.read_text() for path in directory.glob("*.answers")}
    for path in answers:
        path.unlink()
    return answers


def compare(seed, api, directory, node):
    """Returns the invoices without Maxwell and with it."""
    random = Random(seed)
    as_jobs = random.random() < 0.5
    names = write_samples(random, api, directory)
    command = [sys.executable, "-IS", AGENT, directory]
    with serving() as direct:
        groups = [[name] for name in names] if as_jobs else [names]
        environ = direct.environ(*SERVICES)
        for process in [subprocess.Popen([*command, *group], env=environ) for group in groups]:
            process.wait()
    expected = take_answers(directory)
    assert len(expected) == len(names)

    limit = direct.invoice.total_microusd + WORST_CASE_MICROUSD[api] * random.choice([1, 1, 3])
    dollars, name = f"{limit / 1e6:.6f}USD", f"{directory.name}-{seed}"
    options = ["--spend-max", dollars, "--", *command, *names]
    if as_jobs:
        (directory / "tasks.csv").write_text("\n".join(["id", *names]))
        node.request("account", "new", name, "--spend-max", f"{dollars}/day")
        options = ["--tasks", "tasks.csv", "--account", name, "--", *command, "{id}"]
    with serving() as provider:
        place = {"cwd": directory, "environ": provider.environ(*SERVICES)}
        submitted = cli("submit", "--node", node.state, "--name", name, *options, **place)
        assert submitted.code == 0, submitted.err
        jobs = json.loads(node.cli("wait", name, "--json").out)
    assert take_answers(directory) == expected, seed
    bills = [bill for job in jobs for bill in job["models"]]
    billed = sum(int(bill["cost_microusd"]) for bill in bills)
    assert billed == provider.invoice.total_microusd <= limit, seed
    return direct.invoice.total_microusd, billed


@pytest.fixture
def node(shared_deployment, monkeypatch):
    monkeypatch.setattr(faults, "FAULTS", ({"overload": True}, {"status": 429}))
    return shared_deployment("node").home


@pytest.mark.tier("ci", cases=["0-chat"])
@pytest.mark.parametrize(("seed", "api"), [*enumerate(TRIED_APIS), (5, "openrouter")])
def test_answers_and_bill(seed, api, tmp_path, node):
    compare(seed, api, tmp_path, node)


@pytest.mark.parametrize("seed", range(20))
def test_answers_that_depend_on_the_maximum(seed, tmp_path, node):
    compare(seed, "openrouter", tmp_path, node)


@pytest.mark.timeout(3_600)
def test_waste_of_many_workloads(tmp_path_factory, node, record_property):
    invoices = [
        compare(seed, TRIED_APIS[seed % 4], tmp_path_factory.mktemp("seed"), node)
        for seed in range(sized(small=20, large=200))
    ]
    direct, limited = map(sum, zip(*invoices, strict=True))
    record_property("invoice_ratio", limited / direct)
    assert limited <= 1.1 * direct


def test_long_replies_among_short_ones(mode, tmp_path):
    names = [f"s{number}" for number in range(16)]
    for number, name in enumerate(names):
        tokens = 30_000 if number > 13 else 500
        calls = [call("chat", number % 2 == 1, None, output_tokens=tokens, latency_ms=200)]
        sample = {"abandoned": [], "calls": calls, "killed": None}
        (tmp_path / f"{name}.calls").write_text(json.dumps(sample))
    script = f"import sys; sys.argv[1:] = {[str(tmp_path), *names]}\n{AGENT.read_text()}"
    result = mode.run(ScriptJob(script=script, funds=None, spend_max="5USD"))
    assert ['"stop"' in text for text in take_answers(tmp_path).values()] == [True] * 16
    assert result.billed("cost_microusd") == result.invoice.total_microusd
    cut = [line.cost_microusd for line in result.invoice.lines if line.truncated]
    assert result.billed("discarded_microusd") == sum(cut)
    assert ("discarded to retry with more room" in result.summary) == bool(cut)
