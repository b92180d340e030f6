"""Turns each record of a batch into the form that a shared copy or a page has.

It masks the private terms. Unless the user includes the judge, it withholds the judge's parts, and
also the digests and groups from which a reader could infer them.

`Publication` first settles what is private, and each public method then converts one kind of
record. Where a run has no record of what is private, it errs towards hiding. For example, if it has
a judge and the columns `id`, `question` and `answer`, but nothing says which are judge-only, only
`id` is published by default.
"""

from __future__ import annotations

import json
import os
from itertools import batched
from typing import TYPE_CHECKING, Any, Final

import msgspec
from msgspec.structs import replace

from maxwell.batch.private_terms import (
    with_env_files,
    with_hidden_parts,
    with_process,
    with_variables,
)
from maxwell.batch.publishing.masking import Masker, credentials
from maxwell.batch.publishing.terms import RecordedOptions
from maxwell.batch.publishing.withholding import (
    OUTPUT_WITHHELD,
    FailureSummary,
    without_judge_quotes,
)
from maxwell.config.redaction import REDACTED
from maxwell.config.variants import added_columns
from maxwell.errors import ConfigError
from maxwell.gateway.shared.server_identity import public_identity
from maxwell.records.api.models import Process
from maxwell.records.api.output_text import mark
from maxwell.records.api.task_outputs import was_judged
from maxwell.records.code_versions import WITHHELD_DIGEST
from maxwell.records.history import History
from maxwell.records.model_bill import RequestChange
from maxwell.records.private_terms import text_bytes
from maxwell.records.task_results import TaskOutputs, TaskResult
from maxwell.records.withheld import Withheld

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from maxwell.records.api.models import BatchProgress
    from maxwell.records.code_versions import BatchCode
    from maxwell.records.history import HistoryEntry
    from maxwell.records.private_terms import PrivateTerms
    from maxwell.records.task_results import Task
    from maxwell.records.transcript import Exchange

_TASKS_AT_ONCE: Final = 64


class Publication:
    """The masks and omissions for one batch or job. Creating it reads all of `tasks` once.

    Args:
        status: that of the batch or job.
        terms: what its submissions have recorded. This process's own secrets are added, and
            those of the `.env` files in and above its directory.
        history: its `history.json`, if it has one.
        with_judge: whether to keep the judge-only columns, and the judge's output and calls.
        earlier: what the source lacks already, if it is a shared copy.

    Attributes:
        status: the status to publish.
        withheld: what the result lacks.
        history: the history to publish.
        judge_only: the judge-only columns, whether or not they are withheld.

    Raises:
        ConfigError: MX1002 if the history is damaged.
    """

    def __init__(
        self,
        status: Process,
        tasks: Iterable[Task],
        terms: PrivateTerms,
        history: bytes | None,
        *,
        with_judge: bool,
        earlier: Withheld | None = None,
    ) -> None:
        progress, entries = status.batch or None, history_entries(history)
        # Recorded terms have a salt. Without them, a history or a copy without the judge settles
        # which columns are judge-only. If secrets went unrecorded, any likely one is masked.
        knows_columns = bool(terms.salt or entries or (earlier and earlier.has_judge))
        has_old_list = bool(progress and progress.columns and not progress.has_exact_values)
        lacks_secrets = earlier is None and (has_old_list or not terms.salt)
        terms = with_env_files(with_variables(terms, os.environ), {}, ".")
        terms = _with_history(terms, entries, progress)
        self.judge_only: Final = terms.judge_only
        self._has_judge = bool(progress and progress.has_judge) or any(e.judge for e in entries)
        hidden = self.judge_only if knows_columns or not self._has_judge else _unsure(progress)
        self._columns = [  # Those to publish.
            column
            for column in (progress.columns if progress else ())
            if with_judge or column not in hidden
        ]
        self._failures = FailureSummary(progress)
        self._examples: set[bytes] = set()
        """Strings in the tasks' values that resemble credentials. They are not masked."""
        terms = self._survey(tasks, terms, progress)
        self.masker: Final = Masker(terms, lacks_secrets=lacks_secrets, public=self._examples)
        self._varied = {
            name: self._distinct(values)
            for name, values in (progress.vary if progress else {}).items()
        }
        earlier = earlier or Withheld()
        withheld_columns = [
            name for name in (progress.columns if progress else ()) if name not in self._columns
        ]
        self.withheld: Final = Withheld(
            columns=(*earlier.columns, *withheld_columns),
            has_judge=earlier.has_judge or (self._has_judge and not with_judge),
        )
        self.status: Final = self._status(status)
        self.history: Final = None if history is None else self._history(history)

    def record(self, record: Any) -> Any:  # noqa: ANN401 - JSON
        """Publishes one of Maxwell's records, as decoded JSON."""
        if self.withheld.has_judge:
            record = without_judge_quotes(record)
        return self.masker.record(record)

    def process(self, process: Process) -> Process:
        if process.judging:  # With it, a guess would confirm an answer's masked secret.
            process = replace(process, judging=replace(process.judging, answer_digest=""))
        return self.converted(process, Process)

    def values(self, task: Task) -> dict[str, str]:
        """Returns a task's values, of which only those of `--vary` can have secrets."""
        values = {name: task.values[name] for name in self._columns if name in task.values}
        for name in self._varied.keys() & values.keys():
            values[name] = self._varied[name].get(values[name], values[name])
        return values

    def task(self, task: Task) -> Task:
        """Leaves the task's `outputs` as they are."""
        result = self.converted(task.result, TaskResult)
        return replace(task, values=self.values(task), result=result)

    def outputs(self, outputs: TaskOutputs) -> TaskOutputs:
        judge = outputs.judge
        if judge and self.withheld.has_judge:
            judge = mark(OUTPUT_WITHHELD)
        mask = self.masker.text
        return TaskOutputs(
            job=mask(outputs.job), job_errors=mask(outputs.job_errors), judge=mask(judge)
        )

    def exchange(self, exchange: Exchange) -> Exchange | None:
        """Returns None for a call that is withheld."""
        if exchange.is_judge and self.withheld.has_judge:
            return None
        texts = {name: getattr(exchange, name) for name in ("model", "path", "error", "sandbox")}
        request, reply = self.masker.body(exchange.request), self.masker.body(exchange.reply)
        return replace(
            exchange,
            request=request,
            reply=reply,
            is_reusable=exchange.is_reusable and not _has_lost_text(exchange.reply, reply),
            changes=self.converted(exchange.changes, tuple[RequestChange, ...]),
            directories=tuple(map(self.masker.text, exchange.directories)),
            difference="",  # Its excerpts may cut a secret in two.
            server=public_identity(exchange.server),
            **self.masker.record(texts),
        )

    def converted[T](self, value: T, kind: type[T]) -> T:
        """Applies `record` to a typed value, by way of its JSON."""
        record = msgspec.json.decode(msgspec.json.encode(value))
        published = self.record(record)
        return value if published == record else msgspec.convert(published, kind, str_keys=True)

    def _survey(
        self, tasks: Iterable[Task], terms: PrivateTerms, progress: BatchProgress | None
    ) -> PrivateTerms:
        """Reads tasks for `_failures` and `_examples`, and completes `_has_judge`.

        Returns the terms without the secrets that are part of a task's published values.
        """
        if progress is None:
            return terms
        added = added_columns(progress.vary, progress.columns)
        columns = [name for name in self._columns if name not in added]
        masker, secrets = Masker(replace(terms, paths={})), set(terms.secrets)
        for some in batched(tasks, _TASKS_AT_ONCE, strict=False):
            values = "\0".join(task.values.get(name, "") for task in some for name in columns)
            secrets.difference_update(masker.secrets_in(text_bytes(values)))
            own = (text for task in some for name, text in task.values.items() if name not in added)
            self._examples.update(key[0] for text in own for key in credentials(text_bytes(text)))
            for task in some:
                self._failures.add(task.result)
                # The status may not record whether there was a judge.
                self._has_judge |= any(was_judged(a, has_judge=False) for a in task.result.history)
        return replace(terms, secrets=tuple(one for one in terms.secrets if one in secrets))

    def _distinct(self, values: Sequence[str]) -> dict[str, str]:
        """Masks the values of an option, and numbers those that would otherwise become equal."""
        values = list(dict.fromkeys(values))
        masked = list(map(self.masker.text, values))
        return {
            value: shown if masked.count(shown) == 1 else f"{shown} ({number})"
            for number, (value, shown) in enumerate(zip(values, masked, strict=True), 1)
        }

    def _status(self, status: Process) -> Process:
        if not (progress := status.batch):
            return self.process(status)
        if self.withheld.has_judge:
            has_ids = progress.id_column in ("", *self._columns)
            status = self._failures.without_judge(status, has_ids=has_ids)
        status = self.process(status)
        assert status.batch, "BUG: the batch was masked"
        progress = replace(
            status.batch,
            code=status.batch.code and self._code(status.batch.code),
            columns=tuple(self._columns),
            id_column=progress.id_column if progress.id_column in self._columns else "",
            vary={
                name: [self._varied[name][one] for one in values]
                for name, values in progress.vary.items()
            },
        )
        return replace(status, batch=progress)

    def _code(self, code: BatchCode) -> BatchCode:
        """Drops the digests that would confirm a guess at a withheld judge's rubric.

        The agent's may cover the rubric too, if both use a module that names it.
        """
        if not (self.withheld.has_judge and any(one.prompts_sha256 for one in code.judges)):
            return code
        agents, judges = (
            tuple(
                replace(one, prompts_sha256=one.prompts_sha256 and WITHHELD_DIGEST)
                for one in versions
            )
            for versions in (code.agents, code.judges)
        )
        return replace(code, agents=agents, judges=judges)

    def _history(self, history: bytes) -> bytes:
        """Drops the digests of lists that would confirm a guess at a part that is left out.

        Only that of the whole present list remains, unless it covers a masked value.
        """
        record = json.loads(history)
        lists = [
            one["tasks"] for one in record.get("runs", ()) if isinstance(one.get("tasks"), dict)
        ]
        varied = (item for shown in self._varied.values() for item in shown.items())
        is_masked = any(value != shown for value, shown in varied)
        for tasks in lists:
            if is_masked or (self.withheld.columns and tasks != lists[-1]):
                tasks.pop("sha256", None)
        text = json.dumps(self.masker.record(record), indent=2, ensure_ascii=False)
        return f"{text}\n".encode(errors="backslashreplace")


def history_entries(history: bytes | None) -> list[HistoryEntry]:
    """Decodes a run's history, if it has one. Raises `ConfigError` if it is damaged."""
    try:
        entries = [] if history is None else msgspec.convert(json.loads(history), History).runs
        msgspec.convert([entry.options for entry in entries], list[RecordedOptions])
    except (ValueError, RecursionError) as error:
        raise ConfigError(
            f"the run's history.json is damaged: {error}",
            code="MX1002",
            hint="restore the file, or delete it to leave the settings out",
        ) from error
    return entries


def _has_lost_text(reply: object, masked: object) -> bool:
    """Returns whether a secret or `logprobs` was removed. A replay can restore only directories."""
    if masked == reply:
        return False
    before, after = msgspec.json.encode(reply), msgspec.json.encode(masked)
    return any(before.count(gap) != after.count(gap) for gap in (REDACTED.encode(), b":null"))


def _with_history(
    terms: PrivateTerms, entries: Sequence[HistoryEntry], progress: BatchProgress | None
) -> PrivateTerms:
    """Adds what a history shows, which is all that is known of a run of an earlier release."""
    vary: Mapping[str, Sequence[str]] = progress.vary if progress else {}
    steps = [step.value for step in progress.steps] if progress else []
    terms = with_process(terms, {"args": steps}, vary)
    for entry in entries:
        options = msgspec.convert(entry.options, RecordedOptions)
        terms = with_process(terms, msgspec.structs.asdict(options), {})
        for name, shown in options.vary.items():
            if len(shown) == len(vary.get(name, ())):
                terms = with_hidden_parts(terms, vary.get(name, ()), shown)
        if entry.steps and REDACTED in entry.steps:
            hidden = [value for value in steps if value not in entry.steps]
            terms = with_hidden_parts(terms, hidden, [REDACTED] * len(hidden))
    return terms


def _unsure(progress: BatchProgress | None) -> list[str]:
    """Returns the columns that may be judge-only, if nothing says which are."""
    if progress is None:
        return []
    public = {progress.id_column or "id", *added_columns(progress.vary, progress.columns)}
    return [column for column in progress.columns if column not in public]
