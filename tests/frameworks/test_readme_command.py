"""The README's agent command works with each framework's defaults and bills what was invoiced."""

import pytest

from support.frameworks.billed_agent import assert_served_and_billed, settings, write_dotenv
from support.frameworks.project import NO_TELEMETRY, readme_arguments
from support.runtimes.command.sandbox import skip_without_sandbox

pytestmark = pytest.mark.slow

LOAD_DOTENV = "import dotenv; assert dotenv.load_dotenv(override={})"
VARIABLE_NAMES = {
    "litellm": {
        "AZURE_OPENAI_ENDPOINT": "AZURE_API_BASE",
        "AZURE_OPENAI_API_KEY": "AZURE_API_KEY",
    }
}


@pytest.mark.tier("ci", cases=["openai_agents-openai-default"])
@pytest.mark.parametrize(
    ("agent", "service", "model"),
    [
        ("openai_agents", "openai", "default"),
        ("pydantic_ai", "anthropic", "anthropic:claude-sonnet-4-6"),
        ("pydantic_ai", "openai", "openai:gpt-5"),
        ("pydantic_ai", "gemini", "google:gemini-2.5-flash"),
        ("langgraph", "anthropic", "claude-sonnet-4-6"),
        ("langgraph", "openai", "gpt-4o"),
        ("langgraph", "azure", "gpt-4o"),
        ("litellm", "anthropic", "anthropic/claude-sonnet-4-5"),
        ("litellm", "openai", "gpt-4o"),
        ("litellm", "openrouter", "openrouter/openai/gpt-4o"),
        ("litellm", "azure", "azure/gpt-4o"),
        ("litellm", "gemini", "gemini/gemini-2.5-flash"),
        ("google_genai", "gemini", "gemini-2.5-flash"),
        ("openai", "azure", "gpt-4o"),
        ("ollama", "ollama", "llama3.2"),
    ],
)
def test_bill_equals_invoice(project, provider, agent, service, model):
    names = VARIABLE_NAMES.get(agent, {})
    environ = {names.get(k, k): v for k, v in settings(provider, service, model).items()}
    assert_served_and_billed(project.run_agent(agent, environ), provider)


@pytest.mark.parametrize(
    ("service", "model"),
    [("anthropic", "anthropic:claude-sonnet-4-6"), ("openai", "openai:gpt-4o")],
)
def test_endless_agent_spends_most_of_its_limit_and_no_more(project, provider, service, model):
    assert "0.50USD" in readme_arguments()
    run = project.run_agent("endless", settings(provider, service, model))
    assert run.code != 0
    assert 450_000 <= provider.invoice.total_microusd <= 500_000, run.stderr
    assert run.billed("cost_microusd") == provider.invoice.total_microusd


def test_keys_from_env_file_are_counted(project, provider):
    write_dotenv(project, settings(provider, "openai", "gpt-4o"))
    run = project.run_agent("openai", {}, "--env-file", ".env", prelude=LOAD_DOTENV.format(False))
    assert_served_and_billed(run, provider)


def test_unconfined_dotenv_override_is_counted(project, provider):
    environ = settings(provider, "openai", "gpt-4o")
    write_dotenv(project, environ)
    run = project.run_agent("openai", environ, prelude=LOAD_DOTENV.format(True))
    assert_served_and_billed(run, provider)


@pytest.mark.parametrize(
    ("agent", "service", "model"),
    [
        ("langgraph", "anthropic", "claude-sonnet-4-6"),
        ("litellm", "openrouter", "openrouter/openai/gpt-4o"),
        ("google_genai", "gemini", "gemini-2.5-flash"),
        ("openai", "azure", "gpt-4o"),
        ("ollama", "ollama", "llama3.2"),
    ],
)
def test_confined_dotenv_override_is_counted(project, provider, agent, service, model):
    skip_without_sandbox()
    write_dotenv(project, settings(provider, service, model) | NO_TELEMETRY)
    options = ("--confine", "--env-file", ".env")
    run = project.run_agent(agent, {}, *options, prelude=LOAD_DOTENV.format(True))
    assert_served_and_billed(run, provider)
