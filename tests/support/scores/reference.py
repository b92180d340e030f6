"""The plain loop that runs each attempt once and judges it. It knows nothing of faults."""

from support.scores.scenario import WORKING_JUDGES, Attempt, is_accepted


class Reference:
    """The expected results of a scenario.

    Attributes:
        verdicts: `solved`, `unsolved` or None for each attempt that has run, oldest first.
        grades: the number that the judge printed with each of those verdicts, or None.
        endless: the attempts whose verdict is that of a judge that could not finish.
        lost: the rejected attempts whose output is gone, and which a later one has followed.
        edition: the number of times that the keys were corrected.
    """

    def __init__(self, scenario):
        self._scenario = scenario
        self._judge = scenario.phases[0].judge
        self.verdicts = {}
        self.grades = {}
        self.endless = set()
        self.lost = set()
        self.edition = 0

    def run(self, tasks, *, repeat=0, only=None):
        """Runs the loop. If the user did not let it end, it got through `only` some attempts."""
        for task in tasks:
            for step in range(self._scenario.steps or 1):
                attempt = Attempt(task, step, repeat)
                if only is not None and attempt not in only:
                    break
                if attempt not in self.verdicts:
                    self._judge_attempt(attempt)
                if self.verdicts[attempt] != "unsolved":
                    break

    def lose(self, attempt):
        """Returns whether the attempt must run again, because no new judge can see its output."""
        if attempt != self.attempts(attempt.task)[-1]:
            self.lost.add(attempt)
            return False
        del self.verdicts[attempt]
        return True

    def replace_judge(self, judge):
        self._judge = judge
        self.edition += 1
        for attempt in self.verdicts.keys() - self.lost:
            self._judge_attempt(attempt)

    def _judge_attempt(self, attempt):
        if self._judge in WORKING_JUDGES and self._scenario.is_endless(attempt):
            self.verdicts[attempt], self.grades[attempt] = "unsolved", None
            self.endless.add(attempt)
            return
        self.endless.discard(attempt)
        self.verdicts[attempt] = self._verdict(attempt)
        has_grade = self._scenario.is_graded and self._judge in WORKING_JUDGES
        key = self._scenario.key(attempt.task, self.edition)
        grade = self._scenario.grade(self._judge, attempt, key) if has_grade else None
        self.grades[attempt] = grade

    def _verdict(self, attempt):
        answer = self._scenario.answer(attempt)
        if self._judge == "missing":
            return None
        if self._judge in WORKING_JUDGES:
            key = self._scenario.key(attempt.task, self.edition)
            is_solved = is_accepted(self._judge, answer.quality, key)
        else:
            is_solved = not self._judge and answer.exit_code == 0
        return "solved" if is_solved else "unsolved"

    def attempts(self, task):
        return [attempt for attempt in self.verdicts if attempt.task == task]

    def solution(self, task):
        return next((one for one in self.attempts(task) if self.verdicts[one] == "solved"), None)

    def counts(self, attempt):
        """Returns False for an attempt that only an earlier judge had made necessary."""
        attempts, solution = self.attempts(attempt.task), self.solution(attempt.task)
        return solution is None or attempts.index(attempt) <= attempts.index(solution)

    def row(self, task):
        """Returns the columns of the export that give a task's score."""
        attempts, solution = self.attempts(task), self.solution(task)
        score = "solved" if solution else "unsolved"
        is_first_try = solution is not None and not self._extra_tries(solution)
        return {
            "id": task,
            "score": score if attempts else "unscored",
            "extra_tries": sum(map(self._extra_tries, attempts)),
            "solved_without_extra_tries": int(is_first_try),
        }

    def grade(self, task, judged):
        """Returns a task's grade, or None. Only the `judged` attempts can lower the floor."""
        if (solution := self.solution(task)) is not None:
            return self.grades[solution]
        if not (attempts := self.attempts(task)):
            return None
        if (grade := self.grades[attempts[-1]]) is not None:
            return grade
        return min([0.0, *(self.grades[attempt] or 0.0 for attempt in judged)])

    def _extra_tries(self, attempt):
        return attempt.repeat + self._scenario.errors("agent", attempt).count("75 after a reply")
