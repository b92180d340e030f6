"""Frameworks that send no cache markers get the same answers for less with `--discount cache`."""

import pytest

from support.frameworks.billed_agent import assert_served_and_billed, settings
from support.frameworks.project import Project
from support.provider import Behavior, MarkedCache, serving

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("agent", "model"),
    [("pydantic_ai", "anthropic:claude-sonnet-4-6"), ("langgraph", "claude-sonnet-4-6")],
)
def test_the_saving_is_the_difference_between_the_invoices(installation, tmp_path, agent, model):
    def run(name, *options):
        (tmp_path / name).mkdir()
        project = Project(installation / "venv", tmp_path / name)
        with serving(Behavior(tool_calls=7, output_tokens=20)) as provider:
            provider.traffic.marked_cache = MarkedCache()
            environ = settings(provider, "anthropic", model) | {"CONTEXT": "Some context. " * 500}
            done = project.run_agent(agent, environ, *options)
        assert_served_and_billed(done, provider)
        return done

    plain, marked = run("plain"), run("marked", "--discount=cache")
    assert marked.stdout == plain.stdout
    saved_microusd = plain.billed("cost_microusd") - marked.billed("cost_microusd")
    assert marked.billed("cache_saved_microusd") == saved_microusd
    assert saved_microusd > plain.billed("cost_microusd") / 2
    assert plain.billed("cache_missed_microusd") == pytest.approx(saved_microusd, rel=0.01)
