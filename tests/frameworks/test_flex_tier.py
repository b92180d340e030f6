"""Real frameworks get the same answers from a flex tier that refuses some of their calls."""

import pytest

from support.provider import ANSWER

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("agent", "service", "model", "answers"),
    [
        ("litellm", "openai", "gpt-5", 3),
        ("pydantic_ai", "openai", "openai:gpt-5", 6),
        ("google_genai", "gemini", "gemini-2.5-flash", 3),
    ],
)
def test_agent_pays_half(project, provider, agent, service, model, answers):
    provider.traffic.flex.refuses_next, provider.traffic.flex.refused_percent = 2, 30
    environ = provider.environ(service) | {"MODEL": model}
    run = project.run_agent(agent, environ, "--discount", "flex")
    assert (run.code, run.stdout.count(ANSWER)) == (0, answers), run.stderr
    cost = run.billed("cost_microusd")
    assert cost == provider.invoice.total_microusd
    assert run.billed("flex_saved_microusd") == pytest.approx(cost, abs=run.billed("calls"))
