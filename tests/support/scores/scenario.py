"""Draws a batch, its agent's answers, and everything that happens to it."""

from dataclasses import dataclass
from random import Random
from typing import NamedTuple

MODELS = ("small", "medium", "large")
WORKING_JUDGES = {"strict": {"right"}, "lenient": {"right", "sloppy"}, "contrary": {"sloppy"}}
"""The qualities that each judge accepts."""
BROKEN_JUDGES = {"misspelt": 2, "missing": 127}
"""The exit code with which each judge always fails."""
FAULTS = ("pause", "interrupt", "terminate", "kill", "crash")


class Attempt(NamedTuple):
    """An agent's run to its end. `repeat` counts the earlier ones for that task and step."""

    task: str
    step: int
    repeat: int = 0


class Answer(NamedTuple):
    quality: str
    exit_code: int


class Fault(NamedTuple):
    """One of `FAULTS`, which strikes once programs have started or exited `events` times."""

    kind: str
    events: int


class Phase(NamedTuple):
    """A command of the user's own, and the hints that follow it.

    Attributes:
        change: `start`, `grow`, `add rows`, `replace judge`, `lose outputs` (which also replaces
            the judge) or `retry`.
        judge: the judge from now on, if any.
        rows: the length of the task list from now on.
        faults: one for each of the first commands.
        follows_hints: if not, the next phase finds the batch unfinished.
    """

    change: str
    judge: str
    rows: int
    faults: tuple[Fault, ...]
    follows_hints: bool


@dataclass(frozen=True)
class Scenario:
    """`steps`, `total_cents` and `pilot` are 0 if their option is omitted. A call costs a cent."""

    seed: int
    steps: int
    parallel: int
    total_cents: int
    pilot: int
    has_directories: bool
    judge_calls_model: bool
    error_share: float
    phases: tuple[Phase, ...]

    def answer(self, attempt):
        rng = Random(f"answer {self.seed} {attempt}")
        quality = rng.choice(("right", "sloppy", "wrong"))
        has_failed = rng.random() < (0.8 if quality == "wrong" else 0.2)
        return Answer(quality, 3 if has_failed else 0)

    @property
    def is_graded(self):
        """Whether each judge comes with `--grade`."""
        return Random(f"graded {self.seed}").random() < 0.5

    def grade(self, judge, attempt, key):
        """Returns the number that a working judge prints. It may reject an answer without one."""
        rng = Random(f"grade {self.seed} {judge} {attempt}")
        if is_accepted(judge, self.answer(attempt).quality, key):
            return rng.choice((0.0, 7.5, 9.0, 10.0))
        return rng.choice((None, None, -2.5, -1.0, 0.0, 3.0))

    @property
    def is_overloaded(self):
        """Whether the engine learns of exits late, and the programs compete for cores."""
        return Random(f"overloaded {self.seed}").random() < 0.4

    @property
    def pauses_agents(self):
        """Whether a simulated `pause` freezes the running agents, whose clients then time out."""
        return Random(f"frozen {self.seed}").random() < 0.5

    @property
    def limit(self):
        """`time` or `memory`, which a working judge reaches on an endless answer; or empty."""
        return Random(f"limit {self.seed}").choice(("", "", "time", "memory"))

    def is_endless(self, attempt):
        """Returns whether no judge finishes on an answer. It does on that of `finite_attempt`."""
        if not self.limit or attempt == self.finite_attempt:
            return False
        return Random(f"endless {self.seed} {attempt}").random() < 0.4

    @property
    def finite_attempt(self):
        tasks = task_ids(self.pilot or self.phases[0].rows)
        return Attempt(Random(f"finite {self.seed}").choice(tasks), 0)

    @property
    def has_keys(self):
        """Whether the list has a judge-only column, which each new judge comes with changes to."""
        return bool(self.phases[0].judge) and Random(f"keys {self.seed}").random() < 0.5

    @property
    def has_scripts(self):
        """Whether the agent and the judge are scripts, which the user edits between phases."""
        return Random(f"scripts {self.seed}").random() < 0.4

    def edits_agent(self, phase_number):
        return self.has_scripts and Random(f"edit {self.seed} {phase_number}").random() < 0.5

    def key(self, task, edition):
        """Returns `same`, or `opposite` for a key that reverses a working judge's verdict."""
        if not self.has_keys:
            return "same"
        return Random(f"key {self.seed} {task} {edition}").choice(("same", "same", "opposite"))

    def errors(self, role, attempt):
        """Returns the errors with which the `agent` or `judge` of an attempt ends at first."""
        rng = Random(f"errors {self.seed} {role} {attempt}")
        if rng.random() >= self.error_share:
            return []
        if role == "judge":
            kinds = ["75", "outage", "rejected"] if self.judge_calls_model else ["75"]
            if self.is_graded:
                kinds.append("no grade")
        elif self.steps or self.phases[0].judge:
            kinds = ["75", "75 after a reply", "outage", "rejected", "cut"]
        else:
            kinds = ["outage", "rejected", "cut"]
        return rng.choices(kinds, k=rng.choice((1, 1, 2, 4)))


def is_accepted(judge, quality, key):
    return (quality in WORKING_JUDGES[judge]) == (key == "same")


def task_ids(rows):
    return [f"t{number}" for number in range(1, rows + 1)]


def draw(seed):
    rng = Random(seed)
    rows = rng.randint(2, 5)
    pilot = rng.choice((0, 0, rng.randrange(1, rows)))
    return Scenario(
        seed=seed,
        steps=rng.choice((0, 0, 1, 2, 2, 3)),
        parallel=rng.randint(1, 4),
        total_cents=rng.choice((0, rng.randint(2, 2 * rows))),
        pilot=pilot,
        has_directories=rng.random() < 0.5,
        judge_calls_model=rng.random() < 0.4,
        error_share=rng.choice((0, 0.15, 0.3)),
        phases=tuple(_draw_phases(rng, rows, pilot)),
    )


def _draw_phases(rng, rows, pilot):
    def phase(change, *, may_stop_early):
        count = rng.choice((0, 1, 1, 2))
        faults = tuple(Fault(rng.choice(FAULTS), rng.randint(1, 2 * rows)) for _ in range(count))
        stops_early = judge in BROKEN_JUDGES or (may_stop_early and rng.random() < 0.3)
        return Phase(change, judge, rows, faults, follows_hints=not stops_early)

    judge = rng.choice(("", "", "strict", "strict", "lenient", *BROKEN_JUDGES))
    phases = [phase("start", may_stop_early=True)]
    if pilot and phases[0].follows_hints:
        phases.append(phase("grow", may_stop_early=True))
    while not phases[-1].follows_hints or rng.random() < 0.6 / len(phases):
        changes = ["replace judge"]
        if judge not in BROKEN_JUDGES:
            changes.append("add rows")
        if phases[-1].follows_hints:
            changes.append("lose outputs")
        change = rng.choice(changes)
        is_early = len(phases) < 3
        if change == "add rows":
            rows += rng.randint(1, 2)
        else:
            is_broken = is_early and rng.random() < 0.2
            judge = rng.choice(list(BROKEN_JUDGES if is_broken else WORKING_JUDGES))
        phases.append(phase(change, may_stop_early=is_early))
    if rng.random() < 0.3:
        phases.append(phase("retry", may_stop_early=False))
    return phases
