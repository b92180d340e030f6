"""Runs stored by release 5a25aae still open."""

import pytest

import maxwell

RELEASE = "5a25aae"


@pytest.mark.parametrize("run", ["run", "run-deterministic", "run-inferences"])
def test_stored_run_passes_audit(user, run):
    key = (user.directory / "node.pub").read_text().strip()
    assert user.json("audit", run, "--key", key)["ok"]


def test_why_and_logs_read_a_stored_run(user):
    assert "bankrupt" in user.run("why", "leech", "--run", "run")
    assert "Ada" in user.run("logs", "hello", "--run", "run")


def test_fleet_file_loads(user):
    assert maxwell.load_fleet(user.directory / "small.toml").processes
