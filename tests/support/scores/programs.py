"""The behaviour of a scenario's agents and judges, and the true record of their runs."""

from collections import Counter
from pathlib import Path
from typing import NamedTuple

from support.scores.scenario import BROKEN_JUDGES, MODELS, Attempt, is_accepted
from support.scores.transcript import note

NOT_SCORED = 75
ERROR_STATUSES = {"outage": 500, "rejected": 400}
"""The errors that a provider gives, the second for a setting of the request."""
CUT_ANSWER = "the start of an answer\n"
"""An agent's output after a limit has cut its reply. Every working judge accepts it."""
ENDLESS = "no code"
"""Stands for the exit code of a judge that goes on until a limit stops it."""


class Run(NamedTuple):
    """A program that has started.

    Attributes:
        name: `agent`, or that of a judge.
        attempt: None for the judge of an agent that gave no answer.
        error: the one of `Scenario.errors` that it meets, if any.
        key: the value that a judge got from the list.
    """

    name: str
    attempt: Attempt | None
    number: int
    directory: Path
    calls_model: bool
    error: str
    key: str = "same"


class Programs:
    """A machine calls `start`, makes the run's model call, and exits as `finish` says.

    Attributes:
        finished: the `{attempt}` of each agent that has given an answer, by `Attempt`.
        problems: the wrong inputs that programs have received.
    """

    def __init__(self, scenario):
        self.scenario = scenario
        self._errors_met = Counter()
        self._events_left = None
        self.finished = {}
        self.problems = []

    @property
    def are_held(self):
        """Whether a fault is due. No program may `finish` until it has struck."""
        return self._events_left == 0

    def hold_after(self, events):
        self._events_left = events

    def release(self):
        self._events_left = None

    def output(self, attempt):
        return f"{self.scenario.answer(attempt).quality} answer of {attempt}\n"

    def start(self, name, environ, directory, stdin):
        task, number = environ["MAXWELL_TASK_ID"], int(environ["MAXWELL_TASK_ATTEMPT"])
        step = MODELS.index(environ.get("MAXWELL_TASK_MODEL", MODELS[0]))
        self._on_event(f"{name} starts attempt {number} of {task}, on step {step}")
        earlier = [one for one in self.finished if (one.task, one.step) == (task, step)]
        key = environ.get("MAXWELL_TASK_KEY")
        if (key is not None) != (self.scenario.has_keys and name != "agent"):
            self.problems.append(f"{name} got the key {key} for {task}")
        if name == "agent":
            attempt = Attempt(task, step, len(earlier))
            error = self._next_error("agent", attempt)
            return Run(name, attempt, number, directory, error != "75", error)
        attempt = next((one for one in earlier if self.finished[one] == number), None)
        if stdin == CUT_ANSWER and name not in BROKEN_JUDGES:
            return Run(name, None, number, directory, calls_model=False, error="fooled")
        self._check_work(attempt, environ, directory, stdin)
        if name in BROKEN_JUDGES or attempt is None:
            return Run(name, attempt, number, directory, calls_model=False, error="")
        error = self._next_error("judge", attempt)
        calls_model = self.scenario.judge_calls_model
        return Run(name, attempt, number, directory, calls_model, error, key or "same")

    def _next_error(self, role, attempt):
        errors = self.scenario.errors(role, attempt)[self._errors_met[role, attempt] :]
        return errors[0] if errors else ""

    def _check_work(self, attempt, environ, directory, stdin):
        seen, expected = [stdin.removeprefix(CUT_ANSWER)], [""]
        if attempt is not None:
            seen.append(int(environ["MAXWELL_EXIT_CODE"]))
            expected = [self.output(attempt), self.scenario.answer(attempt).exit_code]
            if self.scenario.has_directories:
                seen += [path.read_text() for path in directory.glob("answer")]
                expected.append(f"file of {attempt}")
        if seen != expected:
            self.problems.append(f"the judge of {attempt} got {seen}, not {expected}")

    def finish(self, run, *, has_call_failed):
        """Returns a run's exit code and output."""
        code, output = self._exit(run, has_call_failed)
        trouble = "a failed call" if has_call_failed else run.error
        self._on_event(f"{run.name} of {run.attempt} exits with {code}: {trouble or output!r}")
        return code, output

    def _exit(self, run, has_call_failed):
        if has_call_failed and run.error not in ERROR_STATUSES:
            return 1, ""
        if run.error == "fooled":
            return 0, "grade=1\n"
        if run.error:
            self._errors_met["agent" if run.name == "agent" else "judge", run.attempt] += 1
            codes = {"outage": 1, "rejected": 1, "no grade": 0, "cut": 0}
            return codes.get(run.error, NOT_SCORED), CUT_ANSWER if run.error == "cut" else ""
        if run.name in BROKEN_JUDGES:
            return BROKEN_JUDGES[run.name], "no such file\n"
        if run.attempt is None:
            return 1, ""
        answer = self.scenario.answer(run.attempt)
        if run.name != "agent" and self.scenario.is_endless(run.attempt):
            return ENDLESS, ""
        if run.name != "agent":
            grade = self.scenario.grade(run.name, run.attempt, run.key)
            output = f"grade={grade}\n" if self.scenario.is_graded else ""
            return (0 if is_accepted(run.name, answer.quality, run.key) else 1), output
        if run.attempt in self.finished:
            self.problems.append(f"two agents ran {run.attempt} at once")
        self.finished[run.attempt] = run.number
        if self.scenario.has_directories:
            (run.directory / "answer").write_text(f"file of {run.attempt}")
        return answer.exit_code, self.output(run.attempt)

    def _on_event(self, text):
        note(f"    {text}")
        if self._events_left:
            self._events_left -= 1
