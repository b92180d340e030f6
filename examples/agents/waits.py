"""Shows who waited for the rate limit in a run, and at what price: `waits.py RUN_DIRECTORY`."""

import json
import sys
from collections import defaultdict
from pathlib import Path
from statistics import fmean
from typing import Any

calls: dict[str, list[dict[str, Any]]] = defaultdict(list)
stopped = 0
for line in Path(sys.argv[1], "events.jsonl").read_text().splitlines():
    event = json.loads(line)
    if event["event"] == "model_call" and event["status"] == 200:
        calls[event["process"].partition("-")[0]].append(event)
    stopped += event["event"] == "died" and event.get("cause") == "loop"

waits_s: dict[str, float] = {}
print("name     agents  calls  mean wait  highest price")
for name, own in sorted(calls.items(), reverse=True):
    agents = len({call["process"] for call in own})
    wait_s = waits_s[name] = fmean(int(call["delay_ns"]) for call in own) / 1e9
    price = max(1, *(int(call.get("price_ppm", 0)) / 1e6 for call in own))
    print(f"{name:<8} {agents:>6} {len(own):>6} {wait_s:>8.2f} s {price:>14.2f}")
urgent_s, patient_s = waits_s["urgent"], waits_s["patient"]
print(f"An urgent call waited {urgent_s:.2f} s, and a patient one {patient_s:.2f} s.")
print(f"Agents stopped for looping: {stopped}.")
