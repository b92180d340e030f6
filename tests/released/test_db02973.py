"""A judged, escalating batch that release db02973 stopped at its total still resumes."""

import csv
import json
import os
import secrets
import shutil
from pathlib import Path

import pytest

from maxwell.errors import NodeError
from maxwell.node.storage.database import Store
from maxwell.records.api.state_dir import fits_socket_address

pytestmark = pytest.mark.tier("ci")

RELEASE = "db02973"
AGENT = """#!/bin/sh
echo "$MAXWELL_TASK_ID:$MAXWELL_TASK_MODEL" | tee -a "$RIG/ran"
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "scores", "runs"),
    [
        ((), "solved solved solved unsolved", "c:large d:large"),
        (("--judge", "grep -q '^[bc]'"), "unsolved solved solved unsolved", "a:large d:large"),
    ],
)
def test_batch_resumes_without_repeating_an_attempt(user, provider_url, options, scores, runs):
    home = user.directory
    shutil.copytree(home / "seals", home / f".local/state/maxwell/maxwell-seals-{os.getuid()}")
    (home / "python").write_text(AGENT)  # The stored command runs "$RIG/python".
    (home / "python").chmod(0o700)
    assert "2 solved" in user.run("why", "eval", "--run=batch")

    flags = ("--total-spend-max=1USD", f"--env=RIG={home}", "--env=MAXWELL_TARIFF", *options)
    keys = {"OPENAI_API_KEY": "fake", "OPENAI_BASE_URL": provider_url}
    user.run("resume", "eval", "--run=batch", *flags, code=1, **keys)
    with (home / "batch/results.csv").open(encoding="utf-8-sig", newline="") as file:
        assert [row["score"] for row in csv.DictReader(file)] == scores.split()
    assert sorted((home / "ran").read_text().split()) == runs.split()
    total = user.json("audit", "batch")["score"]["total"]
    assert total["solved"] == scores.split().count("solved")


@pytest.mark.slow
def test_score_is_unsigned_in_the_run_and_in_its_shared_copy(user):
    user.run("report", "--run=batch", "--share=copy")
    for name in ("batch", "copy"):
        audit = user.json("audit", name)
        assert (audit["ok"], audit["score"]) == (True, None)
        assert "results.csv" in audit["unchecked"]
        assert "the score is unsigned" in user.run("audit", name)
    assert "2 solved" in user.run("why", "eval", "--run=copy")


@pytest.mark.slow
def test_batch_that_a_kill_left_unsaved_opens_and_resumes(user, provider_url):
    home, run = user.directory, user.directory / "batch"
    (home / "python").write_text(AGENT)
    (home / "python").chmod(0o700)
    node_id = secrets.token_hex(6)
    state = home / f".local/state/maxwell/maxwell-run-{node_id}"
    if not fits_socket_address(state / "node.sock"):
        state = Path("/var/tmp", state.name)
    state.parent.mkdir(parents=True, exist_ok=True)
    shutil.move(run / "node", state)
    try:
        state.chmod(0o700)
        file = json.loads((run / "batch.json").read_text())
        (run / "batch.json").write_text(json.dumps(file | {"node_id": node_id}))
        assert "2 solved" in user.run("why", "eval", "--run=batch")
        assert not (run / "node").exists()
        flags = ("--total-spend-max=1USD", f"--env=RIG={home}", "--env=MAXWELL_TARIFF")
        keys = {"OPENAI_API_KEY": "fake", "OPENAI_BASE_URL": provider_url}
        user.run("resume", "eval", "--run=batch", *flags, code=1, **keys)
    finally:
        shutil.rmtree(state)
    assert sorted((home / "ran").read_text().split()) == ["c:large", "d:large"]
    assert user.json("audit", "batch")["score"]["total"]["solved"] == 3


@pytest.mark.slow
def test_conversion_that_ends_before_the_first_commit_is_repeated(user, provider_url):
    home, run = user.directory, user.directory / "batch"
    seals = home / f".local/state/maxwell/maxwell-seals-{os.getuid()}"
    shutil.copytree(home / "seals", seals)
    (home / "python").write_text(AGENT)
    (home / "python").chmod(0o700)
    flags = ("--total-spend-max=1USD", f"--env=RIG={home}", "--env=MAXWELL_TARIFF")
    keys = {"OPENAI_API_KEY": "fake", "OPENAI_BASE_URL": provider_url}
    (run / "node/.gitignore").write_text("*\n")
    (run / "node/node.lock").mkdir()  # The node cannot start, and no seal covers a directory.
    user.run("resume", "eval", "--run=batch", *flags, code=NodeError("").exit_code, **keys)
    assert (run / "results.csv").exists()
    (run / "node/node.lock").rmdir()
    Store(run / "node/node.db").close()  # A boot first migrates the database.
    shutil.rmtree(seals)
    user.run("resume", "eval", "--run=batch", *flags, code=1, **keys)
    assert user.json("audit", "batch")["score"]["total"]["solved"] == 3
