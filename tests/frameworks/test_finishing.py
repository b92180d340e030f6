"""A limit that covers only some of an evaluation's samples pays for those to their end."""

import sys

import pytest

from support.frameworks.project import PROGRAMS, Run
from support.provider import directive

pytestmark = pytest.mark.slow
WORST_CASE_MICROUSD = 2_570_000
"""The reservation for a call to gpt-5 that names no tier: its longest reply at priority price."""


@pytest.mark.parametrize(
    ("agent", "fixture"), [("inspect", "harness_project"), ("openai_agents", "project")]
)
def test_some_samples_finish(request, provider, agent, fixture, record_property):
    project, program = request.getfixturevalue(fixture), PROGRAMS / f"{agent}_evaluation_agent.py"
    prompt = directive(tool_calls=4, output_tokens=600, latency_ms=200)

    def evaluate(microusd):
        out = project.home / str(microusd)
        options = "--out", out, "--spend-max", f"{microusd / 1e6:.6f}USD"
        done = project.execute(
            *(sys.executable, "-m", "maxwell", "run", *options, "--", "python", program),
            environ=provider.environ("openai") | {"PROMPT": prompt},
        )
        assert done.stdout, done.stderr
        return int(done.stdout.split()[-1]), Run(done.returncode, done.stdout, done.stderr, out)

    finished, run = evaluate(21 * WORST_CASE_MICROUSD)
    assert (finished, run.billed("delayed")) == (20, 0)
    finished, _ = evaluate(run.billed("cost_microusd") * 57 // 100)
    record_property("finished", finished)
    assert finished >= 8
