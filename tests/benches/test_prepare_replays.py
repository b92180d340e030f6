"""The replayed records are converted from a fixed commit of their public sources."""

import json
import subprocess

import pytest

from prepare_replays import RUNS_DIRECTORY, Source, agent_runs, outcomes

pytestmark = pytest.mark.slow


def committed(directory, files):
    for name, content in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(json.dumps(content))
    git = ["git", "-C", directory, "-c", "user.name=Test", "-c", "user.email=test@example.com"]
    for arguments in (["init", "-q"], ["add", "."], ["commit", "-q", "-m", "Add records"]):
        subprocess.run([*git, *arguments], check=True)
    return Source(directory, "HEAD")


def test_outcomes_keep_half_of_the_tasks_and_only_trustworthy_models(tmp_path):
    # The SHA-256 of "f" begins with 0x25, and those of "d", "c", "b" and "a" with 0x18, 0x2e, 0x3e
    # and 0xca. Each of the other tasks also begins with an odd byte.
    held_out = ["f", *map(str, [0, 1, 4, 5, 6, 7, 9, 11, 12, 13, 14, 16, 17, 20, 21])]
    rows = {task: {"cost": 1.0, "resolved": False} for task in held_out}
    rows["a"] = {"cost": 0.123456, "resolved": True}
    rows["b"] = {"cost": 2.0, "resolved": None}
    rows["c"] = {"cost": 3.0, "resolved": True}
    rows["d"] = {"cost": 4.0, "resolved": False}
    no_cost = {"cost": 0, "resolved": False}
    files = {}
    for model, own_rows, published_percent in (
        ("complete", rows, 10),
        ("one-missing", rows | {"d": no_cost}, 10),
        ("two-missing", rows | {"d": no_cost, "f": no_cost}, 10),
        ("contradicted", rows, 15),
    ):
        files[f"results/{model}/instance_results/gaia.json"] = own_rows
        files[f"results/{model}/scores.json"] = [{"benchmark": "gaia", "score": published_percent}]
    assert outcomes(committed(tmp_path, files), "gaia") == {
        "complete": [[[0, 4.0]], [[1, 3.0]], [[0, 2.0]], [[1, 0.1235]]],
        "one-missing": [[], [[1, 3.0]], [[0, 2.0]], [[1, 0.1235]]],
    }


def test_agent_runs_keep_the_tokens_of_every_second_task(tmp_path):
    instances = [{"instance_id": task, "resolved": task != "c"} for task in "abc"]
    files = {f"{RUNS_DIRECTORY}/results_summary.json": {"instances": instances}}
    for number, task in enumerate("abc", 1):
        usage = {"prompt_tokens": 100 * number, "completion_tokens": number}
        messages = [{"role": "user"}, {"extra": {"response": {"usage": usage}}}]
        files[f"{RUNS_DIRECTORY}/trajs/{task}/{task}.traj.json"] = {"messages": messages}
    assert agent_runs(committed(tmp_path, files)) == [
        {"solved": True, "steps": [[100, 1]]},
        {"solved": False, "steps": [[300, 3]]},
    ]


def test_clone_without_the_commit_is_named(tmp_path):
    committed(tmp_path, {"other.json": {}})
    with pytest.raises(SystemExit, match=f"cannot read commit {'1' * 40} in"):
        agent_runs(Source(tmp_path, "1" * 40))
