"""Replays recorded outcomes of agents through a default node, with and without `--escalate`.

Each attempt is a shell script that pays a mock a tenth of the recorded cost, in calls that state
the same maximum. The records are from OpenHands/openhands-index-results at 3015ac6 (MIT).
`tools/prepare_replays.py` converts them.

The baseline is the best affordable model: of all recorded models, the most accurate one that can
attempt every task within the budget. It is computed from the records, and needs no judge.

A task without a record counts as failed, at its model's mean cost. The ideal replay ignores
reservations and concurrency.

`python benches/escalation.py [DATA…] [--smoke] [--outcomes DIRECTORY]`
"""

from __future__ import annotations

import argparse
import gzip
import json
import sys
from pathlib import Path
from statistics import mean
from typing import Final, NamedTuple

from evaluation import NAME, Node, usd
from harness import REPOSITORY, emit, emit_machine
from harness.crowd import Crowd
from rate_limits import RUNS_FILE

sys.path.append(str(REPOSITORY / "tests"))
from support.provider import directive, serving

MODELS: Final = {
    "oh-swe": ("DeepSeek-V4-Pro", "MiniMax-M2.7", "claude-opus-4-8", "claude-fable-5"),
    "oh-swt": ("MiniMax-M3", "claude-opus-4-8", "GPT-5.5", "claude-fable-5"),
    "oh-gaia": ("MiniMax-M2.5", "Qwen3.6-Plus", "Kimi-K2.6", "claude-fable-5"),
}
TARGET_PERCENT: Final = {"oh-swe": 89, "oh-swt": 88}
BUDGET_DIVISOR: Final = 4
"""The budget is a quarter of the cost of top, the last step's model."""
MICROUSD_PER_RECORDED_USD: Final = 100_000
TOKEN_MICROUSD: Final = 10
PROMPT_LENGTH: Final = 60
PROMPT_MICROUSD: Final = 40
TOKENS_MAX: Final = 4_096
CALLS_MIN: Final = 3
AGENT: Final = r"""
url=${OPENAI_BASE_URL#http://}; host=${url%%/*}
for step; do
  { read -r solved
    while read -r body; do
      exec 3<>"/dev/tcp/${host%:*}/${host#*:}"
      printf '%s\r\n' "POST /${url#*/}/chat/completions HTTP/1.1" "Host: $host" \
        "Authorization: Bearer $OPENAI_API_KEY" "Content-Length: $((${#body} + 2))" \
        "Connection: close" "" "$body" >&3
      read -r -N 1000000 reply <&3
      [[ $reply = "HTTP/1.1 200"* && $reply != *'"length"'* ]] || exit 2
    done
  } < "calls-$MAXWELL_INDEX-$step"
  [ "$solved" = 1 ] && exit 0
done
exit 1
"""
"""Tries the steps in its arguments until one solves the task, as `a || b` would."""


class Attempt(NamedTuple):
    """A model's recorded run on a task, with the output tokens of each call."""

    is_solved: bool
    tokens: list[int]

    @property
    def cost_microusd(self) -> int:
        return sum(PROMPT_MICROUSD + TOKEN_MICROUSD * count for count in self.tokens)


class ModelScore(NamedTuple):
    """The result of giving every task to one model, once."""

    model: str
    solved: int
    cost_microusd: int


def attempt(is_solved: bool, dollars: float) -> Attempt:
    """Splits a recorded cost over calls."""
    cost = round(dollars * MICROUSD_PER_RECORDED_USD)
    calls = max(CALLS_MIN, cost // (TOKEN_MICROUSD * TOKENS_MAX) + 1)
    tokens = max(calls, round((cost - calls * PROMPT_MICROUSD) / TOKEN_MICROUSD))
    return Attempt(bool(is_solved), [(tokens + n) // calls for n in range(calls)])


def recorded(directory: Path, name: str) -> dict[str, list[Attempt]]:
    """Returns each model's attempt at each task. A missing one fails at its model's mean cost."""
    records = json.loads(gzip.decompress((directory / f"{name}.json.gz").read_bytes()))
    runs: dict[str, list[Attempt]] = {}
    for model, tasks in records.items():
        missing = (False, mean(task[0][1] for task in tasks if task))
        runs[model] = [attempt(*(task[0] if task else missing)) for task in tasks]
    return runs


def score(model: str, attempts: list[Attempt]) -> ModelScore:
    """Adds up a model's attempts."""
    solved = sum(one.is_solved for one in attempts)
    cost_microusd = sum(one.cost_microusd for one in attempts)
    return ModelScore(model, solved, cost_microusd)


def best_affordable(runs: dict[str, list[Attempt]], total_microusd: int) -> ModelScore:
    """Returns the most accurate model that the total covers. The cheaper one wins a tie."""
    scores = [score(model, attempts) for model, attempts in runs.items()]
    affordable = [one for one in scores if one.cost_microusd <= total_microusd]
    if not affordable:
        raise ValueError(f"no model can attempt every task for {usd(total_microusd)}")
    return max(affordable, key=lambda one: (one.solved, -one.cost_microusd))


def ideal(tasks: list[list[Attempt]], total_microusd: int) -> tuple[set[int], int]:
    """Returns the solved tasks and the cost without reservations and concurrency."""
    solved, spent, queue = set[int](), 0, list(range(len(tasks)))
    for step in range(len(tasks[0])):
        for index in queue:
            if spent + tasks[index][step].cost_microusd > total_microusd:
                return solved, spent
            spent += tasks[index][step].cost_microusd
            solved |= {index} if tasks[index][step].is_solved else set()
        queue = sorted(set(queue) - solved, key=lambda n, at=step: tasks[n][at].cost_microusd)
    return solved, spent


def request(tokens: int) -> str:
    """Returns the body of a call whose reply has this length."""
    message = {"role": "user", "content": directive(output_tokens=tokens).ljust(PROMPT_LENGTH, ".")}
    return json.dumps({"model": "gpt-4o", "max_tokens": TOKENS_MAX, "messages": [message]})


def replay(tasks: list[list[Attempt]], total_microusd: int, policy: str) -> tuple[set[int], int]:
    """Runs a batch on a new node, and returns the solved tasks and the mock's invoice."""
    steps = [str(step) for step in range(len(tasks[0]))]
    with serving() as provider, Crowd(provider.environ("openai")) as crowd:
        for index, task in enumerate(tasks, start=1):
            for step, (is_solved, tokens) in enumerate(task):
                lines = [f"{is_solved:d}", *map(request, tokens), ""]
                (crowd.directory / f"calls-{index}-{step}").write_text("\n".join(lines))
        (crowd.directory / "agent.sh").write_text(AGENT)
        (crowd.directory / "tasks.txt").write_text("".join(f"t{n}\n" for n in range(len(tasks))))
        terms = ["--name", NAME, "--tasks", "tasks.txt", "--total-spend-max", usd(total_microusd)]
        terms += ["--escalate", f"step={','.join(steps)}"] if policy == "escalate" else []
        arguments = {"escalate": ["{step}"], "chain": steps, "top": steps[-1:]}[policy]
        node = Node(crowd)
        node.run("submit", *terms, "--", "bash", "agent.sh", *arguments)
        solved = {task.index - 1 for task in node.tasks() if task.result.outcome == "succeeded"}
        return solved, provider.invoice.total_microusd


def report_baseline(name: str, runs: dict[str, list[Attempt]], total_microusd: int) -> None:
    """Reports what the best affordable model solves and spends."""
    best = best_affordable(runs, total_microusd)
    emit(
        f"escalation.{name}.quarter_affordable",
        100 * best.solved / len(runs[best.model]),
        "%",
        what=f"`{name}`, a quarter: solved by the best affordable model, as recorded",
        more={
            "model": best.model,
            "invoice_microusd": best.cost_microusd,
            "total_microusd": total_microusd,
        },
    )


def compare(name: str, runs: dict[str, list[Attempt]], models: tuple[str, ...]) -> None:
    """Reports each policy with a quarter of top's cost, and escalation with all of it."""
    steps = [runs[model] for model in models]
    tasks = [list(task) for task in zip(*steps, strict=True)]
    top_microusd = sum(task[-1].cost_microusd for task in tasks)
    budget_microusd = top_microusd // BUDGET_DIVISOR

    def report(key: str, value: float, unit: str, what: str, **more: object) -> None:
        emit(f"escalation.{name}.{key}", value, unit, what=f"`{name}`, {what}", **more)

    def share(key: str, count: int, what: str, **more: object) -> None:
        report(key, 100 * count / len(tasks), "%", what, **more)

    share("top", sum(task[-1].is_solved for task in tasks), "solved by top, as recorded")
    (solved, cost), best = replay(tasks, top_microusd, "escalate"), ideal(tasks, top_microusd)
    share("full", len(solved), "top's cost: solved with `--escalate`")
    report("full_cost", 100 * cost / top_microusd, "%", "top's cost: share spent")
    what = "top's cost: difference from the ideal replay"
    report("task_error", len(solved ^ best[0]), "tasks", what, target=0)
    report("cost_error", abs(cost - best[1]), "µUSD", what, target=0)
    share("ideal", len(ideal(tasks, budget_microusd)[0]), "a quarter: solved in the ideal replay")
    labels = {"escalate": "with `--escalate`", "chain": "by a shell's chain", "top": "by top alone"}
    for policy, label in labels.items():
        solved, cost = replay(tasks, budget_microusd, policy)
        more = {"invoice_microusd": cost, "total_microusd": budget_microusd}
        least = TARGET_PERCENT.get(name) if policy == "escalate" else None
        what = f"a quarter: solved {label}"
        share(f"quarter_{policy}", len(solved), what, minimum=least, more=more)
    report_baseline(name, runs, budget_microusd)


def main() -> None:
    """Replays the selected data."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    add = parser.add_argument
    add("data", nargs="*", metavar="DATA", help=", ".join(MODELS))
    add("--smoke", action="store_true", help="run briefly, as a smoke test")
    add("--outcomes", type=Path, default=RUNS_FILE.parents[1] / "outcomes", help="the records")
    options = parser.parse_args()
    if unknown := set(options.data) - MODELS.keys():
        parser.error(f"unknown data: {min(unknown)}")
    emit_machine()
    if options.smoke:
        runs = {
            "cheap": [attempt(n > 1, 0.05) for n in range(8)],
            "top": [attempt(n > 0, 1) for n in range(8)],
        }
        compare("smoke", runs, ("cheap", "top"))
        return
    for name in options.data or MODELS:
        compare(name, recorded(options.outcomes, name), MODELS[name])


if __name__ == "__main__":
    main()
