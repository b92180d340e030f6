"""Lets three judged batches compete for one rate limit: `python compete.py`.

They run on two temporary nodes. One has the default settings, and the other ignores verdicts.
Each node gets the same number of model calls, and everything that is printed is counted.
The provider is scripted, so no API key is needed.
"""

import os
import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple

from scripted_provider import NOTICE, Provider, RateLimit

import maxwell

HERE = Path(__file__).resolve().parent
CALLS = 120
REQUESTS_PER_MINUTE = 240
PARALLEL = 5
WAIT_MAX_S = 180
FULL_WEIGHT_PPM = 1_000_000
EQUAL_SHARE_MIN = 0.25


class Agent(NamedTuple):
    """A batch's program, and the first tool that it offers, by which the provider knows it."""

    arguments: tuple[str, ...]
    tool: str


AGENTS = {
    "looping": Agent((str(HERE / "deployer.py"),), "get_status"),
    "dear": Agent((str(HERE / "recheck.py"), "{question}"), "calculator"),
    "cheap": Agent((str(HERE / "ask.py"), "gpt-4.1", "{question}"), ""),
}
TASKS = [{"question": f"Add {n} and {n * n}.", "answer": n + n * n} for n in range(CALLS)]


class Result(NamedTuple):
    """The model calls that each batch got on a node, and the tasks that its judge accepted."""

    calls: Counter[str]
    solved: Counter[str]
    behind: frozenset[str]
    """The batches whose weight the node lowered."""
    is_complete: bool
    """Whether all calls were used, and all answers were judged."""


class CountingProvider(Provider):
    """Answers `CALLS` requests, and counts them by batch. Later ones get no reply."""

    def __init__(self) -> None:
        super().__init__(RateLimit(REQUESTS_PER_MINUTE))
        self.calls: Counter[str] = Counter()
        self.answers = 0

    def message_for(self, request: dict[str, Any]) -> dict[str, Any] | None:
        """Returns the scripted message, until the calls are used up."""
        if self.calls.total() == CALLS:
            return None
        message = super().message_for(request)
        tool = request["tools"][0]["function"]["name"] if request["tools"] else ""
        self.answers += message is not None and "tool_calls" not in message
        self.calls.update(name for name, agent in AGENTS.items() if agent.tool == tool)
        return message


class Contest:
    """The three batches on a node of their own, which stops when `stack` is closed."""

    def __init__(self, stack: ExitStack, config: Path | None) -> None:
        self._provider = stack.enter_context(CountingProvider())
        self._provider.opened.clear()
        os.environ.update(self._provider.variables)
        node = stack.enter_context(maxwell.local_node(config=config))
        stack.callback(self._provider.release)  # The node waits for its calls before it stops.
        self._batches = {
            name: node.submit(
                [sys.executable, *agent.arguments],
                name=name,
                tasks=TASKS,
                judge="grep -qxF -- {answer}",
                parallel=PARALLEL,
                on_loop="warn",  # Only the verdicts are to hold the looping batch back.
            )
            for name, agent in AGENTS.items()
        }
        for batch in self._batches.values():
            stack.callback(batch.kill)
        self._behind: set[str] = set()

    def start(self) -> None:
        """Lets the provider answer. Until then, no batch can gain from being submitted first."""
        self._provider.opened.set()

    def result(self) -> Result:
        """Returns the result so far."""
        with self._provider.lock:
            calls, answers = self._provider.calls.copy(), self._provider.answers
        solved: Counter[str] = Counter()
        judged = 0
        for name, batch in self._batches.items():
            status = batch.info().batch
            assert status
            solved[name] = status.score_counts.get("solved", 0)
            judged += solved[name] + status.score_counts.get("unsolved", 0)
            if status.standing is not None and status.standing.weight_ppm < FULL_WEIGHT_PPM:
                self._behind.add(name)
        is_complete = calls.total() == CALLS and judged >= answers
        return Result(calls, solved, frozenset(self._behind), is_complete)


def compete() -> list[Result]:
    """Runs the contests at the same time, and returns the result of equal shares first."""
    with ExitStack() as stack:
        contests = [Contest(stack, config) for config in (HERE / "equal-shares.toml", None)]
        for contest in contests:
            contest.start()
        deadline_s = time.monotonic() + WAIT_MAX_S
        while True:
            time.sleep(0.5)
            results = [contest.result() for contest in contests]
            if all(result.is_complete for result in results) or time.monotonic() > deadline_s:
                return results


def table(equal: Result, weighted: Result) -> str:
    """Puts the two results side by side."""

    def cells(result: Result, calls: int, solved: int) -> str:
        return f"{calls:>9}{100 * calls / max(1, result.calls.total()):>5.0f} %{solved:>8}"

    results = (equal, weighted)
    lines = [f"{'':8}{'equal shares':>24}{'weighted by verdicts':>24}"]
    lines.append(f"{'batch':8}" + f"{'calls':>9}{'share':>7}{'solved':>8}" * 2)
    for name in reversed(AGENTS):
        parts = (cells(result, result.calls[name], result.solved[name]) for result in results)
        lines.append(f"{name:8}" + "".join(parts))
    totals = (cells(result, result.calls.total(), result.solved.total()) for result in results)
    return "\n".join([*lines, f"{'total':8}" + "".join(totals)])


def conclusion(equal: Result, weighted: Result) -> Iterator[str]:
    """States the outcome. It credits the weights only with a gain that the run showed."""
    if not (equal.is_complete and weighted.is_complete):
        yield "A node ran out of time, so the results cannot be compared."
        return
    calls, before, after = equal.calls.total(), equal.solved.total(), weighted.solved.total()
    if not weighted.behind:
        yield "The node lowered no batch's weight in this run, so any difference is chance."
        return
    shares = [result.calls["cheap"] / calls for result in (equal, weighted)]
    yield (
        f"The verdicts lowered the weight of {' and '.join(sorted(weighted.behind))}, and cheap "
        f"got {100 * shares[1]:.0f} % of the calls instead of {100 * shares[0]:.0f} %."
    )
    gain = f"{after - before} more" if after > before else "no gain"
    yield f"The same {calls} calls solved {after} tasks instead of {before}: {gain}."
    if shares[0] < EQUAL_SHARE_MIN:
        yield "This machine is busy: cheap's tasks started too slowly to take an equal share."


def main() -> None:
    """Runs both contests at once, and prints the comparison."""
    print(f"Three judged batches share a limit of {REQUESTS_PER_MINUTE} requests a minute.")
    print("One answers at once, one rechecks each answer with a tool, and one loops.", flush=True)
    print(NOTICE, file=sys.stderr)
    equal, weighted = compete()
    if not (equal.calls and weighted.calls):
        sys.exit("error: the agents made no model call; run `maxwell doctor`")
    print("", table(equal, weighted), "", *conclusion(equal, weighted), sep="\n")


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        sys.exit(130)
