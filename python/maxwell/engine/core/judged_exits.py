"""Applies the rules of `maxwell.records.judge_rules` to a process that has ended."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.config.tasks import variable_name
from maxwell.engine.core.exit_facts import job_facts
from maxwell.engine.core.host_kills import blamed_on_host, is_killed_outright
from maxwell.engine.core.judge_output import END_BYTES_MAX
from maxwell.engine.core.missing_files import with_missing_file
from maxwell.engine.core.spending_limits import has_spent_own_funds
from maxwell.engine.core.withheld_keys import judges_key_problem, with_withheld_key
from maxwell.records import judge_rules as rules
from maxwell.records.exit_policy import ExitFacts, after_exit
from maxwell.records.exit_status import ExitStatus
from maxwell.records.function_command import requires_grade
from maxwell.records.judging import Judging

if TYPE_CHECKING:
    from maxwell.config import ProcessConfig
    from maxwell.engine.core.judge_output import JudgeOutput
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.records.exit_policy import Decision
    from maxwell.records.judging import KeptAttempt

_OWN_FAILURES: Final = frozenset({"exited", "signal", "wrong_answer", "judge_failed"})


class JudgeState:
    """The facts about a judge that its job's exit status does not have."""

    def __init__(self) -> None:
        self.is_next = False
        """Whether the process has exited, and its job continues with its judge."""
        self.unjudged_exit: ExitStatus | None = None
        """How the command ended, if a judge was due after this process."""
        self.answer_digest = ""
        self.answer_start = b""
        """The beginning of the judge's input."""
        self.answer_failure: ExitStatus | None = None
        """Set if the log lacks some of the command's standard output, which no judge may see."""
        self.loss = ""
        """Why the output of a kept attempt cannot be judged, now or later."""
        self.output: JudgeOutput | None = None
        """Set once the judge has been given its input."""
        self.exit_code: int | None = None
        self.has_verdict = False
        self.grade: float | None = None
        self.lacks_grade = False
        self.reached_limit = ""
        """See `Judging.reached_limit`."""
        self.had_setback = False
        self.crash = ""
        self.function_error = ""
        """The type of the exception that the job's own command has raised, if it is a function."""
        self.errors = b""
        """The end of the standard error of a batch's command."""
        self.answer_end = b""
        """The end of its standard output, if it has had a key withheld."""
        self.is_work_void = False
        """Whether the command lacked memory and was not accepted, so that it must run again."""


def watch_errors(entry: ProcessEntry, stderr: bytes, *, is_function: bool) -> None:
    """Takes in a command's standard error, which may name the exception of its Python function."""
    if entry.is_batch_job:
        entry.judge.errors = (entry.judge.errors + stderr)[-END_BYTES_MAX:]
    if is_function:
        from maxwell.engine.core.crashes import function_error

        if name := function_error(stderr.decode(errors="replace")):
            entry.judge.function_error = name


def _with_error(entry: ProcessEntry, status: ExitStatus, output: bytes) -> ExitStatus:
    """Adds the error to the status of a process that has failed by itself."""
    if not (output and status.exit_code and status.cause in _OWN_FAILURES):
        return status
    from maxwell.config.redaction import Redactor
    from maxwell.engine.core.crashes import error_of

    redactor = Redactor(entry.config.env)
    text = redactor.output(output.decode(errors="replace"))
    start, answer = entry.judge.answer_start, None
    if entry.job.judged_exit is not None:
        answer = redactor.output(start.decode(errors="replace"))
    env = dict(entry.config.env)
    keys = [env.get(variable_name(column), "") for column in entry.config.judge_only]
    is_cut = len(start) >= END_BYTES_MAX
    error, kind = error_of(text, status.exit_code, answer, keys, is_cut=is_cut)
    if not error:
        return status
    return with_missing_file(entry, replace(status, error=error, error_kind=kind), output)


def is_judged_next(entry: ProcessEntry, status: ExitStatus) -> bool:
    """Returns whether a judge will continue a job whose command has ended with `status`."""
    if not entry.config.judge or entry.job.judged_exit is not None or entry.judge.answer_failure:
        return False
    return _decide(entry, status, is_node_stopping=False) == "judge"


def apply_judge(entry: ProcessEntry, status: ExitStatus, stopping: ExitStatus | None) -> ExitStatus:
    """Returns the exit status of a job or of its judge, and updates `entry.judge`.

    `stopping` is `Engine.stopping`.
    """
    if entry.judge.answer_failure and rules.needs_judge(status, is_judge=False):
        return entry.judge.answer_failure
    if entry.judge.function_error and (status.cause, status.exit_code) == ("exited", 1):
        status = rules.raised_status(status, entry.judge.function_error)
    status = _with_setback(entry, _with_error(entry, status, entry.judge.errors))
    if entry.judge.errors and (status.cause, status.exit_code) == ("exited", 0):
        status = with_missing_file(entry, status, entry.judge.errors)
    status = with_withheld_key(entry, status)
    if entry.config.judge:
        status = _judged_status(entry, status, stopping)
    if entry.judge.is_next:
        return status
    status = blamed_on_host(entry, status)
    if status.cause == "host_memory":
        entry.judge.has_verdict = False
        entry.judge.is_work_void = entry.job.command_lacked_memory
    return status


def _with_setback(entry: ProcessEntry, status: ExitStatus) -> ExitStatus:
    if (clock := entry.launch.clock) is None:
        return status
    if clock.was_crowded and status.cause == "timeout":
        return replace(status, setback="crowded")
    return replace(status, setback="paused") if clock.was_paused else status


def _judged_status(
    entry: ProcessEntry, status: ExitStatus, stopping: ExitStatus | None
) -> ExitStatus:
    command = entry.job.judged_exit
    entry.judge.unjudged_exit = None  # A limit may have changed the status since it was set.
    if _needs_judge(entry, status):
        entry.judge.unjudged_exit = command or status
        return _before_judge(entry, status, stopping)
    if command is None or rules.is_ended_from_outside(status):
        return status
    if entry.judge.loss:
        return ExitStatus("trapped", "restore_failed", entry.judge.loss)
    return _apply_verdict(entry, command, status)


def _before_judge(
    entry: ProcessEntry, status: ExitStatus, stopping: ExitStatus | None
) -> ExitStatus:
    """Returns the exit status of a process whose job's work awaits a verdict."""
    if status.cause == "node_shutdown":  # A shutdown's grace period precedes `stopping`.
        stopping = status
    match _decide(entry, status, is_node_stopping=stopping is not None):
        case "judge":
            entry.judge.is_next = True
            return status
        case "batch":
            assert stopping is not None, "BUG: a running node has not judged a job"
            return stopping
        case _:
            assert entry.job.kill_reason is not None, "BUG: only a kill skips a judge"
            return ExitStatus("killed", "kill_requested", entry.job.kill_reason)


def _decide(entry: ProcessEntry, status: ExitStatus, *, is_node_stopping: bool) -> Decision:
    exited = ExitFacts(
        status.outcome,
        status.cause,
        status.exit_code,
        needs_judge=_needs_judge(entry, status),
        is_node_stopping=is_node_stopping,
    )
    return after_exit(exited, job_facts(entry.config, entry.job, is_attached=entry.is_attached))


def _needs_judge(entry: ProcessEntry, status: ExitStatus) -> bool:
    if entry.is_batch_job and rules.is_not_scored(status):
        return False
    if is_killed_outright(entry, status):
        return False
    return rules.needs_judge(status, is_judge=entry.job.judged_exit is not None)


def _apply_verdict(entry: ProcessEntry, command: ExitStatus, judge: ExitStatus) -> ExitStatus:
    if command.outcome == "bankrupt":
        entry.limit_reached = True
    entry.judge.grade = _read_grade(entry)
    if rules.has_accepted(judge):
        entry.judge.lacks_grade = requires_grade(entry.config.grade) and entry.judge.grade is None
        if not entry.judge.lacks_grade:
            entry.earnings.results += 1
    if entry.judge.lacks_grade:
        status = rules.ungraded_status()
    elif entry.is_batch_job:
        status = rules.judged_task_status(command, judge, entry.bill.models)
        entry.judge.had_setback = bool(judge.setback)
        clock = entry.launch.clock
        entry.judge.reached_limit = rules.reached_limit(
            judge,
            entry.bill.models,
            was_kept_by_calls=clock is not None and clock.was_kept_by_calls,
            has_spent_funds=has_spent_own_funds(entry),
        )
    else:
        status = rules.judged_status(command, judge)
    entry.judge.exit_code = judge.exit_code
    is_commands = status is command or status.error_kind in ("file", "variable")
    if entry.is_batch_job and entry.judge.output is not None and not is_commands:
        status = rules.heeding_outage(_with_error(entry, status, entry.judge.output.end))
        problem = judges_key_problem(entry, entry.judge.output.end)
        status = rules.heeding_key_problem(status, problem)
    entry.judge.has_verdict = status.cause != "judge_failed"
    if entry.judge.has_verdict and judge.exit_code and entry.judge.output is not None:
        entry.judge.crash = entry.judge.output.crash(judge.exit_code)
    # After a failed command, a crash is no news: the judge has had no proper answer to read.
    if status.cause == "wrong_answer" and not command.exit_code:
        return _with_crash(entry, status)
    return status


def _with_crash(entry: ProcessEntry, rejected: ExitStatus) -> ExitStatus:
    """Names a crash of the judge in the reason, if there was one."""
    if not entry.judge.crash:
        return rejected
    if not entry.is_batch_job:  # A batch's summary lists the errors.
        entry.warnings.append(rules.CRASH_WARNING)
    return rules.crashed_status(rejected, entry.judge.crash)


def _read_grade(entry: ProcessEntry) -> float | None:
    """Ends the search of the judge's output, and adds its warnings to the job's."""
    output = entry.judge.output
    if output is None or output.grade_reader is None:
        return None
    grade = output.grade_reader.finish()
    entry.warnings.extend(output.grade_reader.warnings())
    return grade


def judging_of(entry: ProcessEntry) -> Judging | None:
    """Returns `Process.judging`, or None unless the job's command has finished."""
    state = entry.judge
    if state.is_work_void:
        return None
    if (command := entry.job.judged_exit) is not None:
        models = entry.job.command_usage.models
    elif (command := state.unjudged_exit) is not None:
        models = entry.bill.usage.models
    else:
        return None
    judging = Judging(
        command=command,
        command_models=models,
        answer_digest=state.answer_digest,
        has_verdict=state.has_verdict,
        exit_code=state.exit_code,
        reached_limit=state.reached_limit,
        had_setback=state.had_setback and not (state.has_verdict or state.reached_limit),
        grade=state.grade if state.has_verdict else None,
        lacks_grade=state.lacks_grade,
        crash=state.crash,
    )
    if state.output is None or judging.is_accepted:
        return judging
    return replace(judging, output=state.output.tail(), output_digest=state.output.digest())


def with_remaining_limits(config: ProcessConfig, kept: KeptAttempt) -> ProcessConfig:
    """Gives a job that runs only a judge the part of its own limits that the attempt has left."""
    if (limit_microusd := config.own_spend_max_microusd) is not None:
        config = replace(config, spend_max_microusd=max(1, limit_microusd - kept.cost_microusd))
    if (limit_uj := config.energy_max_uj) is not None:
        config = replace(config, energy_max_uj=max(1, limit_uj - kept.energy_uj))
    return config
