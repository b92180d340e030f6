"""Every mode rewords the exit reason for display and leaves the stored reason unchanged."""

import json

from conformance.deployment import output_of
from conformance.job import Job
from conformance.modes import DAEMON_MODES
from conformance.steps import spin

DISPLAYED = "used 4.5 J of its 5 J budget (the rest is reserved for shutdown)"
REASONS = {
    "a tenth of its budget of 5 J was left": DISPLAYED,
    "a tenth of the 5 J that it was given was left": DISPLAYED,
    # On a busy machine, the command can use up the reserve before it handles SIGTERM.
    "its budget of 5 J is spent": "used all of its 5 J budget",
    "the purse could not pay its rent": "ran out of credits for memory rent",
}


def test_exhausted_budget_is_reworded_for_display_only(mode, mode_name):
    result = mode.run(Job([spin(10)], funds="5J", services=()))
    name, stored = result.run.name, result.record["reason"]
    assert result.record["outcome"] == "bankrupt"
    displayed = REASONS[stored.partition(":")[0]]

    outputs = [mode.why(result.run)]
    if mode_name != "fleet":  # A fleet's final table has no reasons.
        assert f"{name} stopped after " in result.summary
        outputs.append(result.summary)
    for output in outputs:
        assert displayed in output
        assert stored not in output

    if mode_name in DAEMON_MODES:
        data = json.loads(mode.home.request("why", name, "--json"))["process"]
        assert data["state"] == "dead"
    else:
        run_dir = result.run.directory.with_suffix(".run")
        data = json.loads(output_of("why", name, "--run", run_dir, "--json"))
        assert data["costs"][0]["name"] == "joules burned"
        for file in ("events.jsonl", "processes.csv"):
            assert stored in (run_dir / file).read_text()
    assert (data["outcome"], data["reason"]) == ("bankrupt", stored)
