"""Runs a race in each mode that has races."""

import json

import pytest

from support.conformance.deployment import cli

TRIAL = """
n=40
while :; do
    i=0; while [ $i -lt 20000 ]; do i=$((i+1)); done
    case $1 in
        learner) n=$((n-1)); echo "loss=$n"; [ $n = 0 ] && echo done > model && exit 0;;
        looper) echo loss=50;;
        crasher) exit 7;;
    esac
done
"""
RACE_MODES = ("command", "node", "cluster")


@pytest.fixture
def race(mode, mode_name, tmp_path):
    """Runs a race on a temporary node, on the shared node, or on the cluster's other node."""
    directory = tmp_path / "project"
    directory.mkdir()
    (directory / "trial.sh").write_text(TRIAL)

    def run(*arguments, cwd=directory, environ=None):
        where = () if mode_name in ("command", "fleet") else ("--node", mode.home.state)
        if mode_name == "cluster":
            where += ("--carry", *(f"--env={name}" for name in environ or {}))
        options = ("--minimize", r"loss=(\S+)", "--json", "--out", tmp_path / "out", *where)
        environ = {"MAXWELL_NODE": "", **(environ or {})}
        done = cli("race", *options, *arguments, cwd=cwd, environ=environ)
        return done, json.loads(done.out or "{}")

    return run
