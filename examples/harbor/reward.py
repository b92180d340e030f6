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
    if result["reward_valid"]:
        rewards = result["verifier_result"]["rewards"]
        return float(rewards.get("reward", min(rewards.values())))
    parts = [result, *(result["step_results"] or [])]
    errors = {part["exception_info"]["exception_type"] for part in parts if part["exception_info"]}
    if errors == {"AgentTimeoutError"}:
        return 0.0
    raise ValueError(f"Harbor gave no valid reward ({', '.join(sorted(errors)) or 'no error'})")
