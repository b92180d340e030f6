"""Every mode reports an exit's cause, and displays the reason that it stores."""

import json

from support.conformance.deployment import output_of
from support.conformance.job import Job
from support.conformance.modes import DAEMON_MODES
from support.conformance.steps import spin

REASONS = (
    "used 4.5 J of its 5 J budget (the rest is reserved for shutdown)",
    # On a busy machine, the command can use up the reserve before it handles SIGTERM.
    "used all of its 5 J budget",
    "ran out of credits for memory rent",
)


def test_exhausted_budget_has_one_cause_and_reason_everywhere(mode, mode_name):
    result = mode.run(Job([spin(10)], funds="5J", services=()))
    name, stored = result.run.name, result.record["reason"]
    assert (result.record["outcome"], result.record["cause"]) == ("bankrupt", "budget_exhausted")
    assert stored.startswith(REASONS)

    outputs = [mode.why(result.run)]
    if mode_name != "fleet":  # A fleet's final table has no reasons.
        assert f"{name} stopped after " in result.summary
        outputs.append(result.summary)
    for output in outputs:
        assert stored in " ".join(output.split())

    if mode_name in DAEMON_MODES:
        data = json.loads(mode.home.request("why", name, "--json"))["process"]
        assert data["state"] == "dead"
    else:
        run_dir = result.run.directory.with_suffix(".run")
        data = json.loads(output_of("why", name, "--run", run_dir, "--json"))
        assert data["costs"][0]["name"] == "joules burned"
        for file in ("events.jsonl", "processes.csv"):
            text = (run_dir / file).read_text()
            assert stored in text
            assert "budget_exhausted" in text
    assert (data["outcome"], data["cause"]) == ("bankrupt", "budget_exhausted")
    assert data["reason"] == stored
