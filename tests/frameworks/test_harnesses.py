"""Agent harnesses are billed what was invoiced, and their ways around the gateway are named."""

import json

import pytest

from support.frameworks.billed_agent import assert_served_and_billed, settings, write_dotenv
from support.frameworks.project import NO_TELEMETRY
from support.runtimes.command.sandbox import skip_without_sandbox

pytestmark = [pytest.mark.slow, pytest.mark.tier("22")]


@pytest.mark.parametrize(
    ("agent", "service", "model"),
    [
        ("claude", "anthropic", "claude-sonnet-4-6"),
        ("crewai", "openai", "gpt-4o"),
        ("mini_swe", "anthropic", "anthropic/claude-sonnet-4-5"),
        ("inspect", "openai", "openai/gpt-5"),
    ],
)
def test_bill_equals_invoice(harness_project, provider, agent, service, model):
    run = harness_project.run_agent(agent, settings(provider, service, model))
    assert_served_and_billed(run, provider)
    assert "bypass" not in run.stderr


@pytest.fixture
def claude_environ(harness_project, provider):
    """Writes the provider's URL and key to the project's settings, which Claude Code prefers."""
    path = harness_project.directory / ".claude/settings.json"
    path.parent.mkdir()
    path.write_text(json.dumps({"env": provider.environ("anthropic") | NO_TELEMETRY}))
    return settings(provider, "anthropic", "claude-sonnet-4-6")


def test_unconfined_claude_settings_are_counted(harness_project, provider, claude_environ):
    assert_served_and_billed(harness_project.run_agent("claude", claude_environ), provider)


def test_confined_claude_settings_are_counted(harness_project, provider, claude_environ):
    skip_without_sandbox()
    run = harness_project.run_agent("claude", claude_environ, "--confine", "--env", "MODEL")
    assert_served_and_billed(run, provider)


def test_unconfined_mcp_server_is_warned_about(harness_project, provider):
    write_dotenv(harness_project, provider.environ("openai"))
    run = harness_project.run_agent("mcp", {}, "--env-file", ".env")
    assert (run.billed("calls"), len(provider.invoice.lines)) == (1, 2), run.stderr
    assert "like an MCP server" in run.stderr


def test_confined_mcp_server_is_counted(harness_project, provider):
    skip_without_sandbox()
    write_dotenv(harness_project, provider.environ("openai"))
    run = harness_project.run_agent("mcp", {}, "--confine", "--env-file", ".env")
    assert_served_and_billed(run, provider)


@pytest.mark.parametrize(
    ("agent", "model"),
    [("inspect", "openai-api/hosted-vllm/gpt-4o"), ("litellm", "hosted_vllm/gpt-4o")],
)
def test_named_server_is_billed(harness_project, provider, agent, model):
    environ = {k.replace("OPENAI", "HOSTED_VLLM"): v for k, v in provider.environ("openai").items()}
    environ |= {"MAXWELL_GATEWAY_SERVERS": "hosted-vllm", "MODEL": model}
    run = harness_project.run_agent(agent, environ)
    assert_served_and_billed(run, provider)
    assert "bypass" not in run.stderr
