"""The guide's recipes for Codex and Claude Code work as printed, with their default models."""

import json
import re
import sys

import pytest

from maxwell.gateway.engine.bypass.codex_command import RECIPE
from maxwell.gateway.shared.environment import TOOL_SEARCH_VARIABLE, variables
from support.conformance.deployment import AMPLE_SUPPLY, deploy
from support.conformance.key_calls import remote_url
from support.frameworks.billed_agent import assert_served_and_billed
from support.frameworks.project import Run
from support.guests import REPOSITORY
from support.program import HANG_S
from support.provider import ANSWER, MODELS, Behavior, openai_api
from support.provider.billing import Model
from support.provider.openai_api import SEARCH_RESULT
from support.provider.request import ApiError, Request, Stream, data_event

pytestmark = [pytest.mark.slow, pytest.mark.tier("22")]

LONG_RUN_S = 1_500
NOTE = "The river is the Nile."
TOOL_CALLS = {
    "openai": ("exec", 'text(await tools.exec_command({cmd: "cat note.txt"}))'),
    "anthropic": ("Bash", {"command": "cat note.txt"}),
}
each_agent = pytest.mark.parametrize("agent", ["codex", "claude"])


def recipe(agent):
    guide = (REPOSITORY / "docs/guides/agents.md").read_text().replace("\\\n", "")
    (command,) = re.findall(rf"^maxwell run .* {agent} .*", guide, re.MULTILINE)
    return command


@pytest.fixture
def project(harness_project, installation, provider, monkeypatch):
    """A repository with both agents and Maxwell on its PATH."""
    monkeypatch.setitem(MODELS, "gpt-6.2-sol", Model(128_000, {"default": "2 0.1 10"}))
    monkeypatch.setitem(MODELS, "claude-opus-5-6", Model(128_000, {"default": "4 0.2 20"}))
    (packages,) = installation.glob("harnesses/lib/*/site-packages")
    home = harness_project.home
    (home / "maxwell").write_text(f'#!/bin/sh\nexec "{sys.executable}" -m maxwell "$@"\n')
    (home / "maxwell").chmod(0o755)
    paths = home, packages / "codex_cli_bin/bin", packages / "claude_agent_sdk/_bundled"
    harness_project.environ["PATH"] = ":".join([*map(str, paths), harness_project.environ["PATH"]])
    # Codex puts the helper of its sandbox in its home, but not if that is a temporary directory.
    (home / "tmp").mkdir(exist_ok=True)
    harness_project.environ["TMPDIR"] = str(home / "tmp")
    harness_project.execute("git", "init").check_returncode()
    (harness_project.directory / "note.txt").write_text(NOTE)
    return harness_project


@pytest.fixture
def use_tool(monkeypatch):
    """Makes the model read the note in each of its first replies."""

    def use_tool(times):
        def tool_call(request, *_):
            results = re.findall(
                '"(?:tool_result|custom_tool_call_output)"', json.dumps(request.body)
            )
            return TOOL_CALLS[request.service] if len(results) < times else None

        monkeypatch.setattr(Request, "tool_call", tool_call)

    return use_tool


def run(project, provider, command, options="", timeout_s=HANG_S):
    out = project.home / "run"
    command = command.replace("maxwell run", f"maxwell run --out {out} --name agent {options}")
    environ = provider.environ("openai", "anthropic")
    done = project.execute("sh", "-c", command, environ=environ, timeout_s=timeout_s)
    return Run(done.returncode, done.stdout, done.stderr, out)


@each_agent
def test_task_is_one_conversation_billed_as_invoiced(project, provider, use_tool, agent):
    use_tool(2)
    done = run(project, provider, recipe(agent))
    assert_served_and_billed(done, provider)
    assert NOTE in json.dumps(provider.requests[-1].body), done.stderr
    assert not re.search("Reconnecting|bypass|Codex ignores", done.stderr)
    listed = project.execute("maxwell", "calls", "agent", "--run", done.directory, "--json")
    calls = [json.loads(line) for line in listed.stdout.splitlines()]
    assert [call["conversation"] for call in calls] == [1, 1, 1]


MINI_SWE_AGENT = """
from minisweagent.agents.default import DefaultAgent
from minisweagent.environments.local import LocalEnvironment
from minisweagent.models import get_model

DefaultAgent(
    get_model("anthropic/claude-sonnet-4-5"), LocalEnvironment(), system_template="Use the shell.",
    instance_template="{{task}}", step_limit=100, cost_limit=0,
).run("Read the note.")
"""


@pytest.mark.parametrize("agent", ["codex", "claude", "mini"])
def test_transcript_of_100_steps(project, provider, use_tool, monkeypatch, agent):
    use_tool(99)
    if agent == "mini":
        monkeypatch.setitem(TOOL_CALLS, "anthropic", ("bash", {"command": "cat note.txt"}))
        (project.directory / "agent.py").write_text(MINI_SWE_AGENT)
    command = "maxwell run -- python agent.py" if agent == "mini" else recipe(agent)
    options = "--transcripts --on-loop ignore"
    done = run(project, provider, command.replace("5USD", "500USD"), options, LONG_RUN_S)
    assert done.code == 0, done.stderr
    view = ("maxwell", "calls", "agent", "--run", done.directory, "--transcript")
    kept = list(map(json.loads, project.execute(*view, "--json").stdout.splitlines()))
    seen = [one for one in provider.requests if not one.path.endswith("okens")]
    assert len(kept) == 100
    assert [one["request"] for one in kept] == [one.body for one in seen]

    name, arguments = TOOL_CALLS[seen[0].service]
    *calls, answer = ((one["reply"].get("output") or one["reply"]["content"])[-1] for one in kept)
    assert [(call["name"], call["input"]) for call in calls] == [(name, arguments)] * 99
    assert answer.get("content", [answer])[0]["text"] == ANSWER
    text = project.execute(*view).stdout
    assert (text.count(f"\n  → {name} "), text.count("\ntool:\n")) == (99, 99)

    (path,) = (done.directory / "transcripts").glob("*.log")
    assert path.stat().st_size <= 2 * int(seen[-1].headers["content-length"])


@each_agent
def test_agent_stops_at_the_first_refusal(project, provider, use_tool, agent):
    use_tool(1_000)
    done = run(project, provider, recipe(agent).replace("5USD", "0.4USD"), "--on-loop ignore")
    assert (done.code, done.billed("refused")) == (120, 1), done.stderr
    assert 200_000 < done.billed("cost_microusd") == provider.invoice.total_microusd <= 400_000


@each_agent
@pytest.mark.parametrize("options", ["", "--on-loop stop"])
def test_loop_is_stopped(project, provider, use_tool, agent, options):
    use_tool(30)
    done = run(project, provider, recipe(agent), options)
    assert done.code == 120, done.stderr
    assert done.billed("calls") < 15


@pytest.mark.parametrize("limit", ["--spend-max 5USD", ""])
def test_codex_searches_the_web(project, provider, use_tool, monkeypatch, limit):
    search = 'text(await tools.web__run({search_query: [{q: "longest river"}]}))'
    monkeypatch.setitem(TOOL_CALLS, "openai", ("exec", search))
    use_tool(1)
    done = run(project, provider, recipe("codex").replace("--spend-max 5USD", limit))
    assert_served_and_billed(done, provider)
    assert SEARCH_RESULT in json.dumps(provider.requests[-1].body), done.stderr


def test_claude_code_searches_its_tools(project, provider, use_tool):
    # The mock's URL is a custom one, so take the value that a job gets with Anthropic's.
    value = variables(0, "key", {}, ["anthropic"])[TOOL_SEARCH_VARIABLE]
    project.environ[TOOL_SEARCH_VARIABLE] = value
    use_tool(0)
    done = run(project, provider, recipe("claude"))
    assert_served_and_billed(done, provider)
    names = [tool["name"] for tool in provider.requests[-1].body["tools"]]
    assert "ToolSearch" in names


def run_at_once(project, provider, agent, count, limit, between=""):
    line = recipe(agent).partition(" -- ")[2]
    # Each gets its own home, because they would race to create its database.
    lines = [f"HOME=$(mktemp -d -p $HOME) {line} &" for _ in range(count)]
    (project.directory / "agents.sh").write_text(f"\n{between}\n".join(lines) + "\nwait")
    command = f"maxwell run --spend-max {limit} -- sh agents.sh"
    return run(project, provider, command, timeout_s=LONG_RUN_S)


@pytest.mark.timeout(LONG_RUN_S)
def test_codex_streams_that_outlast_its_timeout_are_paid_once(project, provider, use_tool):
    use_tool(0)
    provider.behavior = Behavior(stream_ms=315_000)
    done = run_at_once(project, provider, "codex", 4, "5USD")
    assert "Reconnecting" not in done.stderr
    assert_served_and_billed(done, provider)
    assert len(done.stdout.splitlines()) == len(provider.invoice.lines) == 4


@each_agent
@pytest.mark.timeout(LONG_RUN_S)
def test_agent_waits_ten_minutes_for_funds(project, provider, monkeypatch, agent):
    def hasten_later_replies(*_):
        provider.behavior = Behavior()
        (project.directory / "called").touch()

    provider.behavior = Behavior(stream_ms=630_000)
    monkeypatch.setattr(Request, "tool_call", hasten_later_replies)
    done = run_at_once(project, provider, agent, 2, "1USD", "until [ -e called ]; do sleep 1; done")
    assert "Reconnecting" not in done.stderr
    assert_served_and_billed(done, provider)
    assert len(done.stdout.splitlines()) == len(provider.invoice.lines) == 2
    assert (done.billed("delayed"), done.billed("failed")) == (1, 0)


def test_codex_stops_at_an_error_in_an_open_stream(project, provider, monkeypatch):
    overload = {"type": "error", "error": {"code": "server_is_overloaded"}}
    events = [{"type": "response.created", "response": {}}, overload]
    attempts = []

    def overload_then_reject(request):
        attempts.append(request)
        if len(attempts) > 1:
            raise ApiError(400, "The tool is unknown.")
        return Stream(list(map(data_event, events)))

    path = next(path for path in openai_api.ROUTES if path.endswith("/responses"))
    monkeypatch.setitem(openai_api.ROUTES, path, overload_then_reject)
    provider.behavior = Behavior(stream_ms=5_000)
    done = run(project, provider, recipe("codex"))
    assert "The tool is unknown." in done.stderr
    assert (done.code, len(attempts)) == (1, 2), done.stderr


def test_codex_without_the_recipe_is_given_it(project, provider):
    done = run(project, provider, "maxwell run --spend-max 5USD -- codex exec --help")
    assert RECIPE in done.stderr
    assert RECIPE in recipe("codex")


@each_agent
def test_agent_stops_when_the_limit_cuts_a_reply(project, provider, use_tool, agent):
    use_tool(1_000)
    provider.behavior = Behavior(output_tokens=100_000)
    done = run(project, provider, recipe(agent))
    assert done.code != 0
    assert "a limit cut 1 reply short" in done.stderr
    assert done.billed("cost_microusd") == provider.invoice.total_microusd <= 5_000_000


@each_agent
@pytest.mark.parametrize("has_tls", [False, True])
def test_recipe_works_with_the_variables_of_a_grant(project, provider, use_tool, agent, has_tls):
    use_tool(1)
    options = (*AMPLE_SUPPLY, "--http", "127.0.0.1:0")
    with deploy(
        "node", project.home, options, environ=provider.environ("openai", "anthropic")
    ) as nodes:
        token = nodes.home.request("grant", "new", "--spend-max", "5USD").strip()
        node = remote_url(nodes.home) if has_tls else nodes.home.state
        exports = f"export $(maxwell grant env {token} --node '{node}');"
        done = project.execute("sh", "-c", exports + recipe(agent).partition(" -- ")[2])
    assert (done.returncode, done.stdout.strip()) == (0, ANSWER), done.stderr
    assert "Reconnecting" not in done.stderr
    assert NOTE in json.dumps(provider.requests[-1].body)
