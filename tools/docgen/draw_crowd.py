"""Draws the model calls of the README's example into `docs/images/crowd.svg`.

Usage: run the README's first command, then `make picture-crowd RUN=runs/crowd-1`.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any, Final, cast

from docgen import DOCS

PICTURE: Final = DOCS / "images/crowd.svg"
COLOURS: Final = {"urgent": "#0072b2", "patient": "#555555", "stuck": "#d55e00"}
WAIT_COLOUR: Final = "#cfd8e0"


def read_calls(run: Path) -> dict[str, list[dict[str, Any]]]:
    """Returns each agent's answered calls, with the agents in the order of `COLOURS`."""
    calls: dict[str, list[dict[str, Any]]] = {}
    for line in (run / "events.jsonl").read_text(encoding="utf-8").splitlines():
        event = json.loads(line)
        if event["event"] == "model_call" and event["status"] == 200:
            calls.setdefault(event["process"], []).append(event)
    names = sorted(calls, key=lambda name: (list(COLOURS).index(name.partition("-")[0]), name))
    return {name: calls[name] for name in names}


def draw(run: Path, picture: Path) -> None:
    """Draws a row per agent, with its waits, its calls, its outcome and its cost."""
    import matplotlib as mpl

    mpl.use("Agg")
    mpl.rcParams["svg.hashsalt"] = "maxwell"
    from matplotlib import pyplot

    plt = cast(Any, pyplot)  # its types are incomplete

    calls = read_calls(run)
    report = json.loads((run / "report.json").read_text(encoding="utf-8"))
    outcomes = {process["name"]: process["outcome"] for process in report["processes"]}
    figure, axis = plt.subplots(figsize=(9, 3.4), layout="constrained")
    for row, (name, own) in enumerate(calls.items()):
        colour = COLOURS[name.partition("-")[0]]
        asked_s = [(int(call["t_ns"]) - int(call["duration_ns"])) / 1e9 for call in own]
        waits_s = [int(call["delay_ns"]) / 1e9 for call in own]
        sent_s = [asked + wait for asked, wait in zip(asked_s, waits_s, strict=True)]
        bars = axis.barh(row, waits_s, left=asked_s, height=0.5, color=WAIT_COLOUR)
        (dots,) = axis.plot(sent_s, [row] * len(own), "o", color=colour, markersize=5)
        if row == 1:
            labels = ["waits for the rate limit", "model call"]
            figure.legend([bars, dots], labels, loc="outside upper left", ncols=2, frameon=False)
        outcome = "finished" if outcomes[name] == "finished" else "stopped"
        cost_usd = sum(int(call["cost_microusd"]) for call in own) / 1e6
        label = f"{outcome}, {cost_usd:.2f} USD"
        place = {"xytext": (8, 0), "textcoords": "offset points", "va": "center"}
        axis.annotate(label, (sent_s[-1], row), color=colour, **place)
    axis.set_yticks(range(len(calls)), list(calls))
    axis.invert_yaxis()
    axis.set_xlim(0, 1.17 * axis.get_xlim()[1])
    axis.set_xlabel("seconds")
    axis.tick_params(left=False)
    axis.spines[["top", "right", "left"]].set_visible(False)
    figure.savefig(picture, metadata={"Date": None})


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(f"usage: {Path(__file__).name} RUN_DIRECTORY")
    draw(Path(sys.argv[1]), PICTURE)
