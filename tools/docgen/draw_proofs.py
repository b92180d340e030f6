"""Writes the plot and table that compare Maxwell with EZKL. Run by `make bench-ezkl`."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any, Final, cast

from docgen import DOCS
from docgen.benchmark_tables import quantity
from harness.onnx_cases import title as case_title
from maxwell.util.machine_label import machine_label

PICTURE: Final = DOCS / "images/proofs.svg"
TABLE: Final = DOCS / "measurements/ezkl/table.md"

PANELS: Final = (
    ("prove_ms", "proving, ms"),
    ("verify_ms", "verifying, ms"),
    ("proof_bytes", "proof, bytes"),
    ("rss_bytes", "peak memory, MiB"),
)
SERIES: Final = (("plain", "Maxwell, plain", "C0"), ("zk", "Maxwell, zero-knowledge", "C2"))


def shown(key: str, figures: dict[str, Any]) -> float:
    """Converts a metric to the unit of its panel."""
    return figures[key] / (2**20 if key == "rss_bytes" else 1)


def draw(results: list[dict[str, Any]], picture: Path) -> None:
    """Draws one panel per metric, with a row per case and a logarithmic x-axis."""
    import matplotlib as mpl

    mpl.use("Agg")
    mpl.rcParams["svg.hashsalt"] = "maxwell"
    from matplotlib import pyplot, ticker

    plt = cast("Any", pyplot)  # its types are incomplete

    names = [result["case"].partition("_")[2] for result in results]
    figure, axes = plt.subplots(1, len(PANELS), figsize=(12, 0.42 * len(names) + 1.4), sharey=True)
    for axis, (key, title) in zip(axes, PANELS, strict=True):
        for row, result in enumerate(results):
            peer = result["ezkl"]
            if peer is not None:
                axis.plot(
                    shown(key, peer), row, "s", color="C3", label="EZKL" if row == 0 else None
                )
            for mode, label, colour in SERIES:
                if mode in result["ours"]:
                    value = shown(key, result["ours"][mode])
                    axis.plot(value, row, "o", color=colour, label=label if row == 0 else None)
        axis.set_xscale("log")
        axis.xaxis.set_minor_formatter(ticker.NullFormatter())
        axis.set_title(title, fontsize=10)
        axis.grid(axis="x", alpha=0.3)
    axes[0].set_yticks(range(len(names)), names)
    axes[0].invert_yaxis()
    handles, labels = axes[0].get_legend_handles_labels()
    figure.legend(handles, labels, loc="lower center", ncols=3, fontsize=9, frameon=False)
    figure.tight_layout(rect=(0, 0.06, 1, 1))
    figure.savefig(picture, metadata={"Date": None})
    plt.close(figure)


def table(results: list[dict[str, Any]], machine: dict[str, Any]) -> str:
    """Returns the results as a Markdown table, with blanks where EZKL has no result."""
    head = (
        "", "prove", "prove, hiding", "prove, EZKL", "speed-up, hiding",
        "verify", "verify, hiding", "verify, EZKL", "proof, hiding", "proof, EZKL",
    )  # fmt: skip
    lines = [f"| {' | '.join(head)} |", "|" + "---|" * len(head)]
    for result in results:
        peer, ours = result["ezkl"], result["ours"]
        cells = [case_title(result["case"])]
        for key in ("prove_ms", "verify_ms"):
            cells += [quantity(ours[mode][key], "ms") for mode in ("plain", "zk")]
            cells.append(quantity(peer[key], "ms") if peer else "")
            if key == "prove_ms":
                cells.append(f"{peer[key] / ours['zk'][key]:,.0f}" if peer else "")
        cells.append(quantity(ours["zk"]["proof_bytes"], "bytes"))
        cells.append(quantity(peer["proof_bytes"], "bytes") if peer else "")
        lines.append(f"| {' | '.join(cells)} |")
    on = machine_label(machine["date"], machine["cpu"], machine["cores"])
    return "\n".join([*lines, "", f"`make bench-ezkl`, {on}.", ""])


def main(arguments: list[str]) -> int:
    """Plots the given result file and returns the exit code."""
    if len(arguments) != 1:
        sys.stderr.write(f"usage: {Path(__file__).name} RESULT.json\n")
        return 2
    whole = json.loads(Path(arguments[0]).read_text(encoding="utf-8"))
    draw(whole["results"], PICTURE)
    TABLE.parent.mkdir(parents=True, exist_ok=True)
    TABLE.write_text(table(whole["results"], whole["machine"]), encoding="utf-8")
    sys.stderr.write(f"wrote {PICTURE} and {TABLE}\n")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
