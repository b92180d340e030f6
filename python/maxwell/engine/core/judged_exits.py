"""Turns the exit of a command or of its judge into the exit status of their job.

A job with a judge runs two processes in turn: its command, and then the judge, which accepts or
rejects the command's standard output (the *answer*). Each has its own `entry` and `entry.judge`.
`entry.job.judged_exit` links them: it is None in the command, and the command's exit in the judge.

`apply_judge` runs once at every exit, and moves `entry.judge.stage` on from `running`:

    The exit                                  Event      New stage     It sets in `entry.judge`
    a command's work needs a judge, or a      judge_due  awaits_judge  `unjudged_exit`, the
      shutdown has stopped the judge                                     command's status
    the same, but the job was killed or its   job_ended  unjudged      `unjudged_exit`
      batch will judge it later
    the judge accepts or rejects the answer   verdict    judged        `findings`
    the judge has failed                      job_ended  unjudged      `findings`
    any other                                 job_ended  unjudged      nothing

The node starts a judge for each process that ends in `awaits_judge`. Three accidents override the
table. The node sets the first two in `entry.judge` while it handles the job's log:

- `answer_failure`: the log lacks part of the answer. No judge runs, and the job gets this status.
- `loss`: an earlier attempt's stored answer cannot be read, so its judge could not start.
- The host has killed a process for lack of memory, so a failure is no verdict. `host_killed` turns
  `judged` into `unjudged`. If this is a judge whose command had lost a process, the event is
  `host_killed_after_shortage`, and the stage `void`: the command must run again.

`judging_of` reports the result. A *setback* is a pause or a long wait for a core, which may explain
a failure, so that a batch need not count it as a wrong answer.
"""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.config.tasks import variable_name
from maxwell.engine.core.exit_facts import job_facts
from maxwell.engine.core.host_kills import blamed_on_host, is_killed_outright
from maxwell.engine.core.judge_output import END_BYTES_MAX
from maxwell.engine.core.spending_limits import has_spent_own_funds
from maxwell.engine.core.withheld_keys import judges_key_problem, with_withheld_key
from maxwell.records import judge_rules as rules
from maxwell.records.exit_policy import ExitFacts, after_exit
from maxwell.records.exit_status import ExitStatus
from maxwell.records.function_command import requires_grade
from maxwell.records.judging import NO_CAPTURES, Judging

if TYPE_CHECKING:
    from maxwell.config import ProcessConfig
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.records.exit_policy import Decision
    from maxwell.records.judging import KeptAttempt

_OWN_FAILURES: Final = frozenset({"exited", "signal", "wrong_answer", "judge_failed"})


def watch_errors(entry: ProcessEntry, stderr: bytes, *, is_function: bool) -> None:
    """Takes in a command's standard error, which may name the exception of its Python function."""
    if entry.is_batch_job:
        entry.judge.errors = (entry.judge.errors + stderr)[-END_BYTES_MAX:]
    if is_function:
        from maxwell.engine.core.crashes import function_error

        if name := function_error(stderr.decode(errors="replace")):
            entry.judge.function_error = name


def is_judged_next(entry: ProcessEntry, status: ExitStatus) -> bool:
    """Returns whether a judge will continue a job whose command has ended with `status`."""
    if not entry.config.judge or entry.job.is_judge:
        return False
    if entry.judge.answer_failure:  # Part of the answer is lost, so no judge may see it.
        return False
    return _decide(entry, status, is_node_stopping=False) == "judge"


def apply_judge(entry: ProcessEntry, status: ExitStatus, stopping: ExitStatus | None) -> ExitStatus:
    """Returns the exit status of a job or of its judge, and advances `entry.judge`.

    `stopping` is the status that a shutdown gives to processes; None while the node is running.
    """
    state = entry.judge
    if state.answer_failure and rules.needs_judge(status, is_judge=False):
        state.advance("job_ended")
        return state.answer_failure
    status = _explained(entry, status)
    if entry.config.judge:
        status = _judged_status(entry, status, stopping)
    if state.stage == "awaits_judge":
        return status
    state.advance("job_ended")  # A stage of `judged` stays as it is.
    status = blamed_on_host(entry, status)
    if status.cause == "host_memory":
        had_shortage = entry.job.command_lacked_memory
        state.advance("host_killed_after_shortage" if had_shortage else "host_killed")
    return status


def judging_of(entry: ProcessEntry) -> Judging | None:
    """Returns `Process.judging`, or None unless the job's command has finished."""
    state = entry.judge
    if state.stage == "void":  # The command lacked memory, so its work is discarded.
        return None
    if (command := entry.job.judged_exit) is not None:  # This process is the judge.
        models = entry.job.command_usage.models
    elif (command := state.unjudged_exit) is not None:
        models = entry.bill.usage.models
    else:
        return None
    found = state.findings or Judging(command=command)
    judging = replace(
        found,
        command_models=models,
        answer_digest=state.answer_digest,
        has_verdict=state.has_verdict,
        had_setback=found.had_setback and not (state.has_verdict or found.reached_limit),
        **({} if state.has_verdict else NO_CAPTURES),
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


# The causes of a failure.


def _explained(entry: ProcessEntry, status: ExitStatus) -> ExitStatus:
    """Adds a process's exception, error message, setback, missing file or withheld key."""
    state = entry.judge
    if state.function_error and (status.cause, status.exit_code) == ("exited", 1):
        status = rules.raised_status(status, state.function_error)
    status = _with_setback(entry, _with_error(entry, status, state.errors))
    if state.errors and (status.cause, status.exit_code) == ("exited", 0):
        status = _with_missing_file(entry, status, state.errors)
    return with_withheld_key(entry, status)


def _with_error(entry: ProcessEntry, status: ExitStatus, output: bytes) -> ExitStatus:
    """Adds the line of `output` that states the error, if the process has failed by itself."""
    if not (output and status.exit_code and status.cause in _OWN_FAILURES):
        return status
    from maxwell.config.redaction import Redactor
    from maxwell.engine.core.crashes import error_of

    redactor = Redactor(entry.config.env)
    text = redactor.output(output.decode(errors="replace"))
    # The answer and the task's expected values (`keys`) show which of them broke a judge.
    start, answer = entry.judge.answer_start, None
    if entry.job.is_judge:
        answer = redactor.output(start.decode(errors="replace"))
    env = dict(entry.config.env)
    keys = [env.get(variable_name(column), "") for column in entry.config.judge_only]
    is_cut = len(start) >= END_BYTES_MAX
    error, kind = error_of(text, status.exit_code, answer, keys, is_cut=is_cut)
    if not error:
        return status
    return _with_missing_file(entry, replace(status, error=error, error_kind=kind), output)


def _with_setback(entry: ProcessEntry, status: ExitStatus) -> ExitStatus:
    if (clock := entry.launch.clock) is None:
        return status
    if clock.was_crowded and status.cause == "timeout":
        return replace(status, setback="crowded")
    return replace(status, setback="paused") if clock.was_paused else status


# Whether a judge is due.


def _judged_status(
    entry: ProcessEntry, status: ExitStatus, stopping: ExitStatus | None
) -> ExitStatus:
    """Handles the exit of either process of a job that has a judge."""
    command = entry.job.judged_exit  # None if this process is the command.
    if _needs_judge(entry, status):
        entry.judge.unjudged_exit = command or status
        return _before_judge(entry, status, stopping)
    # The engine sets this early if an exit must wait for model replies, but no judge is due now.
    entry.judge.unjudged_exit = None
    if command is None or rules.is_ended_from_outside(status):
        return status
    if entry.judge.loss:  # The stored answer could not be read, so the judge never saw it.
        return ExitStatus("trapped", "restore_failed", entry.judge.loss)
    return _apply_verdict(entry, command, status)


def _before_judge(
    entry: ProcessEntry, status: ExitStatus, stopping: ExitStatus | None
) -> ExitStatus:
    """Returns the exit status of a process whose job's work awaits a verdict."""
    if status.cause == "node_shutdown":  # `stopping` is still None in a shutdown's grace period.
        stopping = status
    match _decide(entry, status, is_node_stopping=stopping is not None):
        case "judge":
            entry.judge.advance("judge_due")
            return status
        case "batch":  # The batch judges the work later.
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
    """Returns whether an exit leaves work to judge, unless it is "not scored" or a host's kill."""
    if entry.is_batch_job and rules.is_not_scored(status):
        return False
    if is_killed_outright(entry, status):
        return False
    return rules.needs_judge(status, is_judge=entry.job.is_judge)


# The verdict.


def _apply_verdict(entry: ProcessEntry, command: ExitStatus, judge: ExitStatus) -> ExitStatus:
    """Returns a job's exit status once its judge has ended, and stores the judge's findings."""
    state = entry.judge
    if command.outcome == "bankrupt":  # The job is not restarted, whatever the verdict.
        entry.limit_reached = True
    found = _findings(entry, command, judge)
    if rules.has_accepted(judge) and not found.lacks_grade:
        entry.earnings.results += 1
    status = _verdict_status(entry, command, judge, lacks_grade=found.lacks_grade)
    if status.cause != "judge_failed":  # The judge has accepted or rejected the answer.
        state.advance("verdict")
        if judge.exit_code and state.output is not None:
            found = replace(found, crash=state.output.crash(judge.exit_code))
    state.findings = found
    # After a failed command, a crash is no news: the judge has had no proper answer to read.
    if found.crash and status.cause == "wrong_answer" and not command.exit_code:
        if not entry.is_batch_job:  # A batch's summary lists the errors.
            entry.warnings.append(rules.CRASH_WARNING)
        return rules.crashed_status(status, found.crash)
    return status


def _findings(entry: ProcessEntry, command: ExitStatus, judge: ExitStatus) -> Judging:
    """Returns what a judge's exit shows, whether or not it is a verdict."""
    found = Judging(command=command, exit_code=judge.exit_code)
    if (output := entry.judge.output) is not None:
        found = replace(found, **output.finish())
        entry.warnings.extend(output.warnings())
    if rules.has_accepted(judge) and requires_grade(entry.config.grade) and found.grade is None:
        return replace(found, lacks_grade=True)
    if not entry.is_batch_job:
        return found
    limit = _reached_limit(entry, judge)
    return replace(found, had_setback=bool(judge.setback), reached_limit=limit)


def _verdict_status(
    entry: ProcessEntry, command: ExitStatus, judge: ExitStatus, *, lacks_grade: bool
) -> ExitStatus:
    """Returns a judged job's status, which is the first of these that applies.

    1. `judge_failed`, which is not scored, if there is no verdict or a required grade is missing.
       For a batch's job, that includes a doubtful verdict.
    2. Success, if the judge has accepted the answer.
    3. The command's status, if a limit or a signal ended it. In a batch, any failure counts.
    4. `wrong_answer`. In a batch, the judge's own error can still turn that into `judge_failed`.
    """
    if lacks_grade:
        status = rules.ungraded_status()
    elif entry.is_batch_job:
        status = rules.judged_task_status(command, judge, entry.bill.models)
    else:
        status = rules.judged_status(command, judge)
    # In the third case, the rules return `command` itself, or a copy if it lacked a file or a
    # variable. Its error explains the rejection, so the judge's must not replace it.
    is_commands_failure = status is command or status.error_kind in ("file", "variable")
    if not entry.is_batch_job or entry.judge.output is None or is_commands_failure:
        return status
    return _with_judges_error(entry, status, entry.judge.output.end)


def _reached_limit(entry: ProcessEntry, judge: ExitStatus) -> str:
    clock = entry.launch.clock
    return rules.reached_limit(
        judge,
        entry.bill.models,
        was_kept_by_calls=clock is not None and clock.was_kept_by_calls,
        has_spent_funds=has_spent_own_funds(entry),
    )


def _with_judges_error(entry: ProcessEntry, status: ExitStatus, output: bytes) -> ExitStatus:
    """Adds a judge's error, and takes back its rejection if it could not use its model."""
    status = rules.heeding_outage(_with_error(entry, status, output))
    return rules.heeding_key_problem(status, judges_key_problem(entry, output))


# Missing files. Only a job with a `judge_folder` has its files divided between command and judge.


def _with_missing_file(entry: ProcessEntry, status: ExitStatus, output: bytes) -> ExitStatus:
    """Changes the error of a command or judge whose `output` names a file that it lacks."""
    if not (entry.config.judge and entry.config.judge_folder):
        return status
    explain = _with_judges_missing_file if entry.job.is_judge else _with_commands_missing_file
    return explain(entry.config, status, output.decode(errors="replace"))


def _with_commands_missing_file(job: ProcessConfig, status: ExitStatus, text: str) -> ExitStatus:
    """Names a file that a command's sandbox lacks, unless it is hidden on purpose."""
    if not job.confine:
        return status
    from maxwell.runtimes.command.own_files.missing import missing_file, skipped_file
    from maxwell.runtimes.command.own_files.ownership import Ownership

    files = Ownership(job)
    missing = missing_file(files, status.error or "", text, is_judge=False)
    if (missing := missing or skipped_file(files, text)) is None:
        return status
    if missing.is_hidden:
        return replace(status, error_kind="hidden")
    path = str(missing.path)
    error = f"its sandbox lacks {shlex.quote(path)}; show it with --dir {shlex.quote(f'{path}:ro')}"
    return replace(status, error=error, error_kind="file", missing_file=path)


def _with_judges_missing_file(job: ProcessConfig, status: ExitStatus, text: str) -> ExitStatus:
    """Blames the command for unwritten work, or voids the verdict if the judge lacks its file."""
    if not status.error:
        return status
    from maxwell.runtimes.command.own_files.missing import lacks_work, missing_file, missing_key
    from maxwell.runtimes.command.own_files.ownership import Ownership

    files = Ownership(job)
    if lacks_work(files, status.error):
        return replace(status, error_kind="work")
    missing = missing_file(files, status.error, text, is_judge=True) if job.confine else None
    if missing is not None and not missing.is_hidden:
        hint = "name it in --judge, or show it to the job too with --dir"
        error = f"its sandbox lacks {shlex.quote(str(missing.path))}; {hint}"
    elif status.error_kind != "answer" and (key := missing_key(files, status.error)):
        error = f"it cannot find the answer key {shlex.quote(key)}"
    else:
        return status
    reason = "its judge gave no verdict"
    return replace(status, outcome="trapped", cause="judge_failed", reason=reason, error=error)
