"""Checks that a new batch can replay a run, and copies that run's replies into its directory."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import chain
from typing import TYPE_CHECKING, cast

import msgspec
from msgspec.structs import replace

from maxwell.batch.core.continuations import continuation_of, replayed_attempts
from maxwell.batch.replay.baseline import BASELINE_FILE, REPLAY_PATH, Baseline, first_verdict
from maxwell.batch.replay.offline import recorded_limits
from maxwell.batch.replay.source import open_source, replay_error
from maxwell.batch.runs.node_results import NodeResults
from maxwell.batch.runs.saved_logs import SEGMENT_BYTES_MAX, LogCopies, log_name, read_frames
from maxwell.batch.runs.task_pairing import (
    PairedList,
    TaskPairing,
    list_of_run,
    row_places,
    shared_positions,
)
from maxwell.config.escalation import parse_escalation
from maxwell.config.job_rules import is_enabled, runs_command
from maxwell.config.replay_source import is_offline
from maxwell.config.tasks import TaskTemplate
from maxwell.config.variants import rows_per_task, with_repeat
from maxwell.records.judging import NO_JUDGE_COST
from maxwell.records.log_files import frame
from maxwell.records.recordings import REPLAY_STREAM, replay_number
from maxwell.records.run_files import RunFiles
from maxwell.records.transcript import Exchange
from maxwell.records.transcript_log import TRANSCRIPTS_STREAM, read_transcript

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from pathlib import Path

    from maxwell.batch.replay.baseline import FirstVerdict
    from maxwell.batch.replay.source import SourceRun
    from maxwell.batch.runs.observer import RunObserver
    from maxwell.records.api.models import BatchProgress, Submission
    from maxwell.records.task_results import Task


@dataclass(frozen=True)
class Replay:
    """The plan of a new batch that replays a run."""

    work: Submission
    """The batch's submission, with the options of the replay."""
    source: Path
    pids: dict[int, list[int]]
    """The processes of the source whose transcripts make up each log of the new run."""
    baseline: Baseline

    def copy_to(self, run: Path) -> None:
        """Writes the transcripts and the baseline to a new run. Raises `OSError`."""
        (run / REPLAY_PATH).parent.mkdir(mode=0o700, exist_ok=True)
        (run / REPLAY_PATH).mkdir(mode=0o700)
        with RunFiles(self.source) as files, LogCopies(run) as logs:
            for number, pids in sorted(self.pids.items()):
                logs.add(number, REPLAY_STREAM, _frames(files, pids))
        (run / BASELINE_FILE).write_bytes(msgspec.json.encode(self.baseline))


def plan_replay(path: Path, work: Submission, observer: RunObserver) -> Replay:
    """Pairs a new batch with the run in a directory.

    Raises:
        MaxwellError: as for `open_source`, and MX1009 if the batch could reuse nothing, or lacks a
            sandbox that it needs.
    """
    if not runs_command(process := work.process or {}):
        raise replay_error("applies only to commands", "a module has no transcript to replay")
    with open_source(path) as source:
        if source.identity.is_foreign and not is_enabled(process, "confine"):
            raise replay_error(
                f"someone else may have written the replies in {path}, which can make an agent "
                "run any command",
                "add --confine or --vm, or confine=True in Python; either covers the judge too",
            )
        verdicts, pids = _paired(source, work)
        if not verdicts:
            raise replay_error(
                f"no task matches one in {path}",
                "keep that run's IDs, or without IDs its values, and its values of --vary",
            )
        _check_replies(source.saved.files, chain.from_iterable(pids.values()))
        if process.get("judge") and _withholds_judge_calls(source):
            observer.warning(
                f"{path} withholds its judge's model calls, so they cannot be reused; its author "
                "can include them with `maxwell report --share DIR --with-judge`"
            )
        process = process | {"replay": msgspec.to_builtins(source.identity)}
        if is_offline(process):
            process |= recorded_limits(source, process, observer)
        baseline = Baseline(
            tasks_sha256=source.tasks_sha256,
            code=source.progress.code,
            verdicts=verdicts,
            providers=tuple(sorted({bill.provider for bill in source.saved.status.process.models})),
        )
    count = len(work.tasks.rows if work.tasks else ())
    if unpaired := count - len(verdicts):
        observer.warning(f"{path} lacks {unpaired:,} of {count:,} rows, which reuse nothing")
    return Replay(replace(work, process=process), path.absolute(), pids, baseline)


def _paired(
    source: SourceRun, work: Submission
) -> tuple[dict[int, FirstVerdict | None], dict[int, list[int]]]:
    """Returns `Baseline.verdicts` and `Replay.pids`."""
    verdicts: dict[int, FirstVerdict | None] = {}
    pids: dict[int, list[int]] = {}
    taken: set[int] = set()  # A crafted run could list one large transcript under every task.
    steps = paired_steps(source.progress, work)
    results = source.saved.results
    active_pids = results.active_pids if isinstance(results, NodeResults) else {}
    for index, task in paired_tasks(source, work):
        verdicts[index] = first_verdict(task.result, source.progress)
        for step, earlier in enumerate(steps):
            if earlier is None:
                continue
            found = [attempt.latest_pid for attempt in replayed_attempts(task.result, earlier)]
            if task.index in active_pids and continuation_of(task.result).replayed_step == earlier:
                found.append(active_pids[task.index])
            if own := [pid for pid in dict.fromkeys(found) if pid not in taken]:
                pids[replay_number(index, step, len(steps))] = own
                taken.update(own)
    return verdicts, pids


def _withholds_judge_calls(source: SourceRun) -> bool:
    withheld = source.saved.status.withheld
    if withheld is None or not withheld.has_judge:
        return False
    attempts = (attempt for task in source.saved.tasks() for attempt in task.result.history)
    return any(attempt.work and attempt.work.judge_cost != NO_JUDGE_COST for attempt in attempts)


def _check_replies(files: RunFiles, pids: Iterable[int]) -> None:
    """Reads all transcripts with one decoder, which limits how far they expand in total."""
    items = read_transcript(frame(*part) for part in _frames(files, pids))
    if not any(isinstance(item, Exchange) and item.is_reusable for item in items):
        raise replay_error(
            f"{files.path} has no reusable reply for these tasks",
            "replay a run whose calls succeeded and have transcripts, or omit --replay",
        )


def _frames(files: RunFiles, pids: Iterable[int]) -> Iterator[tuple[int, bytes]]:
    for pid in pids:
        yield from read_frames(files, log_name(pid, TRANSCRIPTS_STREAM), SEGMENT_BYTES_MAX)


def paired_tasks(source: SourceRun, work: Submission) -> Iterator[tuple[int, Task]]:
    """Yields the index of each new row that has a counterpart, with that counterpart.

    Raises:
        ConfigError: as for `TaskPairing`.
    """
    saved = source.saved
    earlier = list_of_run(saved.process(saved.name), source.progress, source.history)
    new = _list_of(work)
    tasks = shared_positions(TaskPairing([earlier, new]).positions)
    places = shared_positions([row_places(earlier.vary), row_places(new.vary)])
    earlier_size, new_size = rows_per_task(earlier.vary), rows_per_task(new.vary)
    for at, task in enumerate(saved.tasks()):
        number, place = divmod(at, earlier_size)
        if number in tasks and place in places:
            yield tasks[number][1] * new_size + places[place][1] + 1, task


def paired_steps(progress: BatchProgress, work: Submission) -> list[int | None]:
    """Returns the earlier step for each new one: that of its value, or the first without steps."""
    escalate = (work.process or {}).get("escalate")
    values = parse_escalation(escalate).values if escalate else ()
    if not (values and progress.steps):
        return [0, *(None for _ in values[1:])]
    unused = dict(enumerate(step.value for step in progress.steps))
    steps: list[int | None] = []
    for value in values:
        steps.append(step := next((n for n, one in unused.items() if one == value), None))
        if step is not None:
            del unused[step]
    return steps


def _list_of(work: Submission) -> PairedList:
    tasks = work.tasks
    assert tasks is not None, "BUG: a replay without tasks"
    vary = with_repeat(tasks.vary, tasks.repeat)
    return PairedList(
        columns=tasks.columns,
        vary=vary,
        id_column=TaskTemplate(tasks.columns, vary=vary).with_other_id(tasks.rows).id_column,
        judge_only=cast("list[str]", (work.process or {}).get("judge_only", ())),
        rows=lambda: (dict(zip(tasks.columns, row, strict=True)) for row in tasks.rows),
    )
