"""The true history of a task list, over all of its retries and the steps of its escalation."""

from pathlib import Path

from msgspec.structs import replace

from maxwell.client import requests
from maxwell.config.batches import INDEX_VARIABLE, member_name
from maxwell.records.log_files import STDERR
from maxwell.records.task_results import TaskList
from maxwell.runtimes.command.judge import EXIT_CODE_VARIABLE
from support.simulation.jobs import PROVIDER_KEY, Job
from support.simulation.machine.programs import Script, Sleep

STEPS = ("small", "large")
BATCH_VARIABLE = "SIMULATED_BATCH"
"""Tells a judge the name of its batch, unless that is `eval`."""


class TaskJob(Job):
    """One job of a task. `number` is its `{attempt}`, and `step` its value of `--escalate`."""

    def __init__(self, batch, index, number, step):
        is_first = step == STEPS[0] if step else not batch.retries
        script = (batch.scripts | batch.failing if is_first else batch.scripts)[index]
        terms = batch.home, batch.kind, batch.options, batch.grant, batch
        super().__init__(member_name(batch.name, index), script, *terms)
        self.index, self.number, self.step, self.retries = index, number, step, batch.retries
        if step and not self.is_pinned:
            self.restart = "lost"  # An escalation repeats what the loss of a node interrupts.
        if row := batch.home.world.audit.rows.get(self.name):
            self.row_id, self.stored_fence = row.id, row.fence

    def __str__(self):
        return f"{self.name}#{self.number}"

    def script_on(self, node):
        return Script(exit_codes=(1,)) if node is self.batch.bad_node else self.script


class Judge(Job):
    """One run of a job's judge, which agrees with the job's exit code. The job's account pays."""

    def __init__(self, job, environ):
        script = Script((Sleep(0.5),), (int(environ[EXIT_CODE_VARIABLE] != "0"),))
        if next_judges := (job.batch or job).next_judges:
            script = next_judges.pop(0)
        super().__init__(f"{job}'s judge", script, job.home, job.kind, {"account": job.account})
        self._job = job
        job.judges.append(self)

    def __str__(self):
        return f"the judge of {self._job}"

    def has_accepted(self, attempt):
        (run,) = self.attempts
        has_files = all(self.files.get(k, "").endswith(text) for k, text in attempt.files.items())
        return run.supervisor.stdin == attempt.output and has_files and run.exit_code == 0

    def on_directory(self, directory):
        self.attempts[-1].supervisor.output_stream = STDERR
        files = filter(Path.is_file, directory.iterdir())
        self.files = {path.name: path.read_text() for path in files}


class TaskBatch(Job):
    """A batch with a task list. It has a directory of its own on `origin`, its submitting node.

    Attributes:
        failing: replaces `scripts` until the first retry, or on the first step.
        bad_node: the node on which its programs fail at once, if any.
        retries: the number of retries that have been sent.
        succeeded: the indexes that any table has shown as succeeded.
    """

    def __init__(self, scripts, home, origin, kind, options):
        tasks = TaskList(["id"], [[f"t{index}"] for index in scripts])
        super().__init__("eval", None, home, kind, options | {"tasks": tasks})
        self.scripts, self.failing, self.origin = scripts, {}, origin
        self.retries, self.succeeded, self.bad_node = 0, set(), None
        self.folder = origin.state.parent / "work"
        self.folder.mkdir()
        (self.folder / "input").write_text("input\n")

    def jobs_of(self, index):
        return [job for job in self.members.values() if job.index == index]

    def member_with(self, environ):
        index, number = int(environ[INDEX_VARIABLE]), int(environ["MAXWELL_TASK_ATTEMPT"])
        if (value := environ["MAXWELL_TASK_ID"]) != f"t{index}":
            self.home.world.fail("task values", f"task {index} has the ID {value}")
        if (index, number) not in self.members:
            job = TaskJob(self, index, number, environ.get("MAXWELL_TASK_MODEL"))
            self._check_new(job, self.jobs_of(index))
            self.members[index, number] = job
        return self.members[index, number]

    def _check_new(self, job, earlier):
        world = self.home.world
        attempts = [attempt for one in earlier for attempt in one.attempts]
        if job.index in self.succeeded:
            world.fail("runs once", f"{job} starts although its task has succeeded")
        is_repeat = any((one.retries, one.step) == (job.retries, job.step) for one in earlier)
        # An escalation repeats a step that was interrupted.
        is_answered = world.is_calm and not (self.bad_node or any(a.refused for a in attempts))
        if attempts and attempts[-1].lacked_memory:
            return
        if is_repeat and (is_answered or not job.step):
            world.fail("runs once", f"{job} starts without a retry")
        if job.step == STEPS[1] and not any(attempt.exit_code for attempt in attempts):
            world.fail("escalation", f"{job} escalates without a wrong answer")


async def send_resume(batch, via, **fields):
    """Continues a finished batch as `maxwell resume` does, and does not wait for it."""
    batch.retries += 1
    work = await via.client.ask(requests.retry_submission(batch.name, resume=True))
    env = work.process.get("env", {}) | PROVIDER_KEY
    work = replace(work, process=work.process | {"env": env}, **fields)
    await via.client.ask(requests.submit(work))
