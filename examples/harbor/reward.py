"""Reads the reward of a Harbor trial."""

import json
from pathlib import Path

# The judge reads the reward that this attempt printed, so it cannot find an earlier attempt's.
JUDGE = "awk '$1 >= 1' | grep -q '^[0-9]'"


def read_reward(trial: Path) -> float:
    """Returns the reward named `reward`, or else the lowest one.

    Raises:
        OSError: if Harbor wrote no result.
        ValueError: if the trial says nothing about the agent, as after a failed build.
    """
    result = json.loads((trial / "result.json").read_bytes())
    if rewards := (result["verifier_result"] or {}).get("rewards"):
        reward = float(rewards.get("reward", min(rewards.values())))
        # Work that passes the tests counts even if its last model call failed, as at --spend-max.
        # The reward of several steps may omit those that did not run.
        if result["reward_valid"] or (reward >= 1 and not result["step_results"]):
            return reward
    parts = [result, *(result["step_results"] or [])]
    errors = {part["exception_info"]["exception_type"] for part in parts if part["exception_info"]}
    raise ValueError(f"Harbor gave no valid reward ({', '.join(sorted(errors)) or 'no error'})")
