"""A node from release 7fbb819 keeps its 5 W on every processor until it is calibrated."""

import json

import pytest

from support.released.installation import RELEASED

pytestmark = pytest.mark.tier("ci")

RELEASE = "7fbb819"
NOW_S = json.loads((RELEASED / RELEASE / "state/node.fence").read_text())["written_s"] + 60


def explain_new_job(user, name):
    with user.daemon(NOW_S):
        user.run("submit", "--name", name, "--funds", "1J", "--wait", "--", "true")
        return " ".join(user.run("why", name).split())


@pytest.mark.slow
def test_node_keeps_its_power_until_calibrate(user):
    del user.env["MAXWELL_CORE_POWER"]
    before = explain_new_job(user, "before")
    if "RAPL" in before:
        pytest.skip("this machine has energy counters")
    assert "at 5 W per core (earlier default" in before
    user.run("calibrate")
    assert "earlier default" not in explain_new_job(user, "after")
