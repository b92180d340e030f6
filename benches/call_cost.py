"""Measures the CPU time that an unstreamed model call costs a default node.

One job with a dollar limit calls a TLS mock provider, one call at a time. A second node shows
what `--transcripts` adds, also to a streamed call, whose events arrive a millisecond apart. The
nodes take turns, and each figure is the median of their rounds. CPU time is that of all of a node's
processes. The run fails unless all bills are exact.

`python benches/call_cost.py [--smoke]`
"""

from __future__ import annotations

import argparse
import asyncio
import tempfile
from contextlib import ExitStack
from itertools import product
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING, Final

from active_agents import FORMATS
from harness import emit, emit_machine
from harness.agent_calls import CHUNKS, LARGE, MEDIUM, SMALL
from harness.proxy_targets import Rig

if TYPE_CHECKING:
    from harness.proxy_targets import Target

TRANSCRIPT_PERCENT_MAX: Final = 25
ROUNDS: Final = 7
SIZES: Final = {
    "small": ("a small call", SMALL, 20, 0, 200),
    "large": ("a call with 100,000 tokens", LARGE, CHUNKS, 0, 48),
    "streamed": ("a streamed call with 17,000 tokens", MEDIUM, CHUNKS, 1, 8),
}
"""Each size's description, steps of history, output tokens, event gap and calls per round."""


async def cpu_ms_per_call(target: Target, call: tuple[str, int, int, int], count: int) -> float:
    """Makes one round of calls."""
    before_ms = target.cpu_ms()
    for _ in range(count):
        target.owed_microusd += (await target.agents[0].call(*call)).cost_microusd
    await asyncio.sleep(0.2)  # The node logs the last calls at the end of an epoch.
    return (target.cpu_ms() - before_ms) / count


async def measure(targets: list[Target], *, is_smoke: bool) -> None:
    """Prints the results of a node without transcripts and of one with them."""
    for api, (size, (what, steps, tokens, gap_ms, count)) in product(FORMATS, SIZES.items()):
        call = (api, steps, tokens, gap_ms), 1 if is_smoke else count
        rounds = [
            [await cpu_ms_per_call(target, *call) for target in targets]
            for _ in range(1 if is_smoke else ROUNDS)
        ]
        ours, recording = (median(column) for column in zip(*rounds, strict=True))
        emit(
            f"call_cost.{api}.{size}.transcripts",
            100 * (recording / ours - 1),
            "%",
            what=f"{FORMATS[api]} format: added by `--transcripts` to {what}",
            target=None if is_smoke else TRANSCRIPT_PERCENT_MAX,
        )
        emit(
            f"call_cost.{api}.{size}",
            ours,
            "ms",
            what=f"{FORMATS[api]} format: CPU time of {what}",
        )
    for target in targets:
        target.agents[0].close()


def main() -> None:
    """Starts both nodes."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--smoke", action="store_true", help="run briefly, as a smoke test")
    options = parser.parse_args()
    emit_machine()
    with tempfile.TemporaryDirectory(prefix="bench") as directory, ExitStack() as stack:
        rig = Rig(stack, Path(directory))
        nodes = [rig.node(1), rig.node(1, transcripts=True)]
        targets = list(map(stack.enter_context, nodes))
        asyncio.run(measure(targets, is_smoke=options.smoke))


if __name__ == "__main__":
    main()
