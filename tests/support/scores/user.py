"""Takes a batch through a scenario by following Maxwell's hints, and checks each result."""

import csv
import re
import shlex
from collections import Counter
from pathlib import Path
from random import Random

from support.scores.reference import Reference
from support.scores.scenario import MODELS, task_ids

BATCH = "eval"
AGENT_SCRIPT = "agent.sh"
JUDGE_SCRIPT = "judge.sh"
COMMANDS_MAX = 30
"""Hints that need more commands than this for one phase go round in circles."""
TIMEOUT_S = 3
MEMORY_MAX_MIB = 128
_HINT = re.compile(r"`maxwell (resume [^`]*)`")


def hint_in(text):
    """Returns the first advised `resume` that needs no new judge, or None."""
    commands = map(shlex.split, _HINT.findall(text))
    judge_options = {"--judge", "--grade", "--judge-timeout"}
    return next((words for words in commands if not judge_options & {*words}), None)


class User:
    """Works in the current directory, on a machine of `simulated` or `real`."""

    def __init__(self, scenario, programs, machine):
        self._scenario, self._programs, self._machine = scenario, programs, machine
        self._reference = Reference(scenario)
        self._rng = Random(f"user {scenario.seed}")
        self._printed = ""
        self._has_judge = False
        self._agent_edition = 0
        self._editions = {}
        """The edition of the agent that gave each answer."""
        self._may_mix_agents = False

    def play(self):
        for number, phase in enumerate(self._scenario.phases):
            if number == 0 or self._scenario.edits_agent(number):
                self._agent_edition, self._may_mix_agents = number, False
                self._write_script(AGENT_SCRIPT, number, "agent")
            if phase.change == "retry":
                self._retry(phase)
            else:
                self._continue(phase)

    def _continue(self, phase):
        tasks = task_ids(phase.rows)
        is_pilot = phase.change == "start" and self._scenario.pilot > 0
        if is_pilot:
            tasks = tasks[: self._scenario.pilot]
        if phase.change == "lose outputs" and self._machine.logs is not None:
            self._lose_outputs()
        if phase.change in ("replace judge", "lose outputs"):
            self._reference.replace_judge(phase.judge)
        self._write_list(phase)
        self._write_script(JUDGE_SCRIPT, self._reference.edition, phase.judge)
        self._follow(self._first_command(phase), phase, is_pilot=is_pilot)
        self._has_judge = bool(phase.judge)
        self._reference.run(tasks, only=None if phase.follows_hints else self._programs.finished)
        self._check(phase)
        if (phase.change, phase.judge) == ("start", "misspelt"):
            self._check_early_stop()

    def _write_list(self, phase):
        lines = ["id", *task_ids(phase.rows)]
        if self._scenario.has_keys:
            edition = self._reference.edition
            lines = ["id,key", *(f"{one},{self._scenario.key(one, edition)}" for one in lines[1:])]
        Path("tasks.csv").write_text("\n".join((*lines, "")))

    def _write_script(self, file, edition, name):
        if self._scenario.has_scripts:
            command = shlex.join([*self._machine.program, name])
            Path(file).write_text(f"# Edition {edition}\nexec {command}\n")

    def _program(self, file, name):
        if self._scenario.has_scripts:
            return ["/bin/sh", str(Path(file).absolute())]
        return [*self._machine.program, name]

    def _retry(self, phase):
        tasks = [task for task in task_ids(phase.rows) if not self._reference.solution(task)]
        if not tasks:
            return
        words = ["retry", BATCH, *self._machine.selector]
        if self._scenario.steps or self._rng.random() < 0.5:
            tasks = self._rng.sample(tasks, self._rng.randint(1, len(tasks)))
            words += [f"--task={task}" for task in tasks]
        self._follow(words, phase)
        self._reference.run(tasks, repeat=1)
        self._check(phase)

    def _first_command(self, phase):
        resume = ["resume", BATCH, *self._machine.selector]
        if phase.change == "start":
            return self._submission(phase)
        if phase.change == "add rows":
            return [*resume, "--tasks=tasks.csv"]
        if phase.change == "grow":
            assert hint_in(self._printed), "no hint continues the pilot"
            return hint_in(self._printed)
        if self._scenario.has_keys:
            resume.append("--tasks=tasks.csv")
        elif self._scenario.has_scripts and self._has_judge:
            return resume  # The edit suffices.
        return [*resume, *self._judge_options(phase)]

    def _judge_options(self, phase):
        options = [f"--judge={shlex.join(self._program(JUDGE_SCRIPT, phase.judge))}"]
        if self._scenario.limit == "time" and self._machine.allows_timeouts:
            options.append(f"--judge-timeout={TIMEOUT_S}s")
        if self._scenario.is_graded:
            options.append(r"--grade=grade=(\S+)")
        return options

    def _submission(self, phase):
        scenario = self._scenario
        words = [*self._machine.submit, f"--name={BATCH}", "--tasks=tasks.csv"]
        words.append(f"--parallel={scenario.parallel}")
        if phase.judge:
            words += self._judge_options(phase)
        if scenario.has_keys:
            words.append("--judge-only=key")
        if scenario.steps:
            words.append(f"--escalate=model={','.join(MODELS[: scenario.steps])}")
        if scenario.total_cents:
            words.append(f"--total-spend-max={scenario.total_cents / 100}USD")
        if scenario.pilot:
            words.append(f"--tasks-max={scenario.pilot}")
        if scenario.limit == "time" and self._machine.allows_timeouts:
            words.append(f"--timeout={TIMEOUT_S}s")
        elif scenario.limit:
            words.append(f"--memory-max={MEMORY_MAX_MIB}MiB")
        if scenario.has_directories:
            words.append("--workdir=runs/{id}/{attempt}")
        placeholders = ["{id}", "{model}"] if scenario.steps else ["{id}"]
        return [*words, "--", *self._program(AGENT_SCRIPT, "agent"), *placeholders]

    def _lose_outputs(self):
        reference = self._reference
        kept = sorted(self._programs.finished.keys() - reference.lost)
        kept = [
            attempt
            for attempt in kept
            if attempt == reference.attempts(attempt.task)[-1]
            or reference.verdicts[attempt] == "unsolved"
        ]
        kept = [attempt for attempt in kept if reference.counts(attempt)]
        if self._scenario.limit:  # Without it, nothing might show that the next judge works.
            kept = [attempt for attempt in kept if attempt != self._scenario.finite_attempt]
        for attempt in sorted(self._rng.sample(kept, min(2, len(kept)))):
            output = self._programs.output(attempt).encode()
            files = [path for path in self._machine.logs.rglob("*") if path.is_file()]
            copies = [path for path in files if output in path.read_bytes()]
            assert copies, f"the output of {attempt} was not kept"
            self._machine.delete(copies)
            if reference.lose(attempt):
                del self._programs.finished[attempt]
                self._editions.pop(attempt, None)

    def _follow(self, words, phase, *, is_pilot=False):
        """Runs a command, and then each hint, until the batch or its pilot is complete."""
        faults = iter(phase.faults)
        for number in range(COMMANDS_MAX):
            fault = next(faults, None)
            self._run(words, fault)
            if number == 0 and "[MX1006]" in self._printed:  # The total has no room for the change.
                total = re.search(r"hint: .*(--total-spend-max) ([^ `]+)", self._printed)
                assert total, "the hint gives no total"
                self._run([*words, *total.groups()], fault)
            assert not re.search("^error: ", self._printed, re.MULTILINE)
            words = hint_in(self._printed)
            if not phase.follows_hints or words is None:
                return
            if is_pilot and "--tasks-max" not in words:
                return
        raise AssertionError(f"{COMMANDS_MAX} hints did not complete the batch")

    def _run(self, words, fault):
        """Runs a command, and agrees to an edited agent if Maxwell asks."""
        finished = self._programs.finished
        is_edited = bool(finished) and self._agent_edition not in self._editions.values()
        if is_edited and not self._may_mix_agents:  # It may before the first verdict.
            self._may_mix_agents = {task.result.score for task in self._machine.tasks()} == {
                "unscored"
            }
        self._printed = self._machine.run_batch(words, fault)
        if "--allow-new-agent" in self._printed:
            assert finished.keys() == self._editions.keys()
            assert self._agent_edition, "the agent was not edited"
            self._may_mix_agents = True
            self._printed = self._machine.run_batch([*words, "--allow-new-agent"], fault)
        if answers := finished.keys() - self._editions.keys():
            assert self._may_mix_agents or not is_edited
            self._editions |= dict.fromkeys(answers, self._agent_edition)

    # Checks.

    def _check(self, phase):
        assert not self._programs.problems
        assert sorted(self._programs.finished) == sorted(self._reference.verdicts)
        if phase.follows_hints:
            rows = [self._reference.row(task) for task in task_ids(phase.rows)]
            self._check_verdicts()
            self._check_export(rows)
            self._check_grades(phase)
            is_pilot = phase.change == "start" and self._scenario.pilot > 0
            self._check_summary(rows[: self._scenario.pilot] if is_pilot else rows)
            self._check_endless_answers()

    def _check_early_stop(self):
        """Only a crash on the answer of an agent that has not failed makes the judge suspect."""
        finished, answer = self._programs.finished, self._scenario.answer
        clean = {one.task for one in finished if one.step == 0 and answer(one).exit_code == 0}
        if len(clean) >= 3:
            assert not [one for one in finished if one.step and one.task in clean]

    def _check_verdicts(self):
        recorded = {
            (task.values["id"], attempt.number): attempt.verdict
            for task in self._machine.tasks()
            for attempt in task.result.history
            if attempt.verdict != "interrupted"
        }
        expected = {}
        for attempt, verdict in self._reference.verdicts.items():
            key = attempt.task, self._programs.finished[attempt]
            # A judge that fails is not repeated once the task is solved.
            if self._reference.counts(attempt) or key in recorded:
                expected[key] = verdict
        assert recorded == expected

    def _check_export(self, rows):
        exported = csv.DictReader(self._machine.export().splitlines())
        expected = [{key: str(value) for key, value in row.items()} for row in rows]
        assert [{key: row[key] for key in rows[0]} for row in exported] == expected

    def _check_grades(self, phase):
        exported = list(csv.DictReader(self._machine.export().splitlines()))
        if not (self._scenario.is_graded and phase.judge):
            assert "grade" not in exported[0]
            return
        recorded = {
            (task.values["id"], attempt.number)
            for task in self._machine.tasks()
            for attempt in task.result.history
            if attempt.verdict != "interrupted"
        }
        finished = self._programs.finished
        judged = [one for one, number in finished.items() if (one.task, number) in recorded]
        grades = [float(row["grade"]) if row["grade"] else None for row in exported]
        assert grades == [self._reference.grade(task, judged) for task in task_ids(phase.rows)]

    def _check_endless_answers(self):
        reference, cause = self._reference, "limit twice"
        for row in csv.DictReader(self._machine.export().splitlines()):
            attempts = reference.attempts(row["id"])
            is_endless = row["score"] == "unsolved" and attempts[-1] in reference.endless
            assert (cause in row["reason"]) == is_endless

    def _check_summary(self, rows):
        assert "no model call was counted" not in self._printed
        if (editions := len({*self._editions.values()})) > 1:
            assert int(re.search(r"the agent has (\d+) versions", self._printed)[1]) >= editions
        counts = Counter(row["score"] for row in rows)
        scores = ("solved", "unsolved", "unscored")
        summary = ", ".join(f"{counts[score]} {score}" for score in scores)
        if counts["solved"] and not self._has_judge:
            summary = summary.replace(" solved", " succeeded (not judged)")
        assert summary in self._printed
        for score in scores[1:]:
            groups = re.findall(rf"^(?:maxwell: )?{score}: (\d+) ×", self._printed, re.MULTILINE)
            assert sum(map(int, groups)) == counts[score], self._printed
        if any(row["extra_tries"] for row in rows):
            solved = sum(row["solved_without_extra_tries"] for row in rows)
            assert f"; {solved} solved without the" in self._printed
        else:
            assert "solved without the" not in self._printed
        named = re.search(r"\(([^()]*)\) could not be judged again", self._printed)
        lost = {attempt.task for attempt in self._reference.lost}
        assert set(named[1].split(", ") if named else ()) == lost
