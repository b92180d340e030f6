"""Agents with the real SDKs finish under a limit when the provider fails 5 % of their calls."""

import shutil
import sys

import pytest

from support.frameworks.project import PROGRAMS, Run
from support.provider import Behavior, Invoice

pytestmark = pytest.mark.slow

AGENTS, STEPS = 15, 20


@pytest.mark.parametrize("cached_tokens", [0, 4_000])
@pytest.mark.parametrize("sdk", ["openai", "anthropic", "gemini"])
def test_bill_is_close_to_the_invoice(project, provider, sdk, cached_tokens, record_property):
    provider.behavior = Behavior(fault_percent=5, output_tokens=280, cached_tokens=cached_tokens)
    shutil.copy(PROGRAMS / "retrying_agents.py", project.directory)
    agents = ("python", "retrying_agents.py", sdk, str(AGENTS), str(STEPS))
    direct = project.execute(*agents, environ=provider.environ(sdk))
    assert direct.returncode == 0, direct.stderr
    limit = f"{max(1, 3 * provider.invoice.total_microusd / 1e6):.2f}USD"

    provider.invoice, out = Invoice(), project.home / "run"
    maxwell = (sys.executable, "-m", "maxwell", "run", "--out", out, "--spend-max", limit, "--")
    done = project.execute(*maxwell, *agents, environ=provider.environ(sdk))
    run = Run(done.returncode, done.stdout, done.stderr, out)
    assert (run.code, run.billed("refused")) == (0, 0), run.stderr
    assert run.billed("reserve_charged") > 0
    ratio = run.billed("cost_microusd") / provider.invoice.total_microusd
    record_property("bill_to_invoice", ratio)
    assert 1 <= ratio <= 1.5
