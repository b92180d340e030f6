"""In `examples/replies.toml`, the honest agent profits and the others go bankrupt."""

from __future__ import annotations

import sys
import tomllib

import pytest

from maxwell.records.reply_record import ReplyRecord
from support.engine.inference.reply_helpers import AGENTS, tiny_models
from support.fleets import run
from support.published_models import SOURCES, cached_source

pytestmark = pytest.mark.native


def example():
    tables = tomllib.loads(AGENTS.with_suffix(".toml").read_text())
    for process in tables["process"]:
        process["command"][0] = sys.executable
    return tables


def check_example(tables, out):
    keys = {"sponsors": tables["sponsor"], "rewards": tables["reward"], "models": tables["model"]}
    node = {"deterministic": False, **tables["node"]}
    result = run(tables["process"], base=AGENTS.parent, out=out, **keys, **node)
    cheats = dict.fromkeys(("miner", "replayer", "cheap"), "bankrupt")
    assert result.outcomes == {"honest": "finished", **cheats}, result.output
    honest = result["honest"]
    assert honest.replies == ReplyRecord(proved=3)
    assert honest.earned_credits > honest.paid_credits
    assert [result[name].claims_paid for name in cheats] == [0, 1, 0]
    assert result["replayer"].claims_refused > 0
    assert result["cheap"].claims_refused > 0


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_example_with_tiny_models(tmp_path):
    tables = example()
    with tiny_models(tmp_path):
        tables["model"][0]["source"] = str(tmp_path / "tiny")
        tables["model"][1]["source"] = tables["process"][3]["command"][2] = str(tmp_path / "cheap")
        tables["reward"][0] |= {"pays": "20 J", "rounds": 100}
        for process, funds in zip(tables["process"], (500, 3, 30, 30), strict=True):
            process["funds"] = f"{funds} J"
        check_example(tables, tmp_path / "run")


@pytest.mark.slow
@pytest.mark.timeout(1_800)
def test_example_with_real_models(tmp_path, monkeypatch):
    monkeypatch.setenv("MAXWELL_DATA_DIR", str(tmp_path / "data"))
    tables = example()
    # The set-up downloads pinned commits, which an offline client cannot find by their branch.
    pinned = {SOURCES[name]: cached_source(name) for name in ("smollm2", "distilgpt2")}
    for model in tables["model"]:
        model["source"] = pinned[model["source"]]
    for process in tables["process"]:
        process["command"] = [pinned.get(word, word) for word in process["command"]]
    check_example(tables, tmp_path / "run")
