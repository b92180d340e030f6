"""Keeps one score to one agent and one judge, by comparing the digests of their files.

The *agent* is the batch's command. Reports list each *version*, with the number of tasks that were
`scored_before` it. An *unplanned* one was edited during a run, without the user's consent.
`code_digests` reads the `FoundCode` on disk, and a batch stores its `TrackedCode`. A resume adopts
an edit through `with_agent` or `with_judge`, while `with_unplanned_agent` only lists one.
"""

from __future__ import annotations

import hashlib
from itertools import islice
from pathlib import PurePath
from posixpath import commonpath
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec
from msgspec.structs import replace

from maxwell.batch.named_inputs import is_public_prompt
from maxwell.batch.task_inputs import TaskPath
from maxwell.records.code_versions import BatchCode, CodeVersion

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from maxwell.records.task_results import TaskResult

type Digests = dict[str, str]
"""The SHA-256 of files by their absolute paths, with a command's own script first."""
type Outputs = dict[int, tuple[str, ...]]
"""The paths of the files that tasks have left in a shared directory, by their indexes."""
ENV_FILE: Final = ".env"
"""Code may load its model from this file, so it is tracked too. Its digest is never published."""
_FILES_SHOWN: Final = 20
"""Every status of the batch has them."""
_NAMES_MAX: Final = 3


class Code(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An agent or a judge, as it was on disk at one time.

    Attributes:
        command_sha256: identifies its command line.
        function_sha256: that of the function that it runs, if any.
        inputs: its prompts and other data; see `named_inputs`. Only the prompts count in the
            `version`, which is published. One that has gone missing has an empty digest.
        task_paths: where each task has one of the `inputs`, or an output.
    """

    command_sha256: str = ""
    function_sha256: str = ""
    files: Digests = {}
    inputs: Digests = {}
    task_paths: frozenset[TaskPath] = frozenset()
    git_commit: str = ""

    def without(self, paths: Collection[str]) -> Code:
        files = {k: v for k, v in self.files.items() if k not in paths}
        inputs = {k: v for k, v in self.inputs.items() if k not in paths}
        return replace(self, files=files, inputs=inputs)

    def with_edits(self, edits: Digests) -> Code:
        files = {path: edits.get(path, sha) for path, sha in self.files.items()}
        inputs = {path: edits.get(path, sha) for path, sha in self.inputs.items()}
        return replace(self, files=files, inputs=inputs)

    def with_new_inputs(self, found: Code | None) -> Code:
        """Adds the inputs that have appeared. One that has moved replaces its former path.

        A name that an unmoved input has too, as in `cases/{id}/key.txt`, shows no move.
        """
        if found is None:
            return self
        names = {PurePath(path).name for path in found.inputs.keys() - self.inputs.keys()}
        names -= {PurePath(path).name for path in found.inputs.keys() & self.inputs.keys()}
        moved = {k for k in self.inputs if k not in found.inputs and PurePath(k).name in names}
        inputs = found.inputs | self.without(moved).inputs
        return replace(self, inputs=inputs, task_paths=self.task_paths | found.task_paths)

    def changed_files(self, earlier: Code) -> list[str]:
        """An input that only one of the two lists does not count, as it may be an output."""
        paths = {**self.files, **earlier.files}
        changed = [path for path in paths if self.files.get(path) != earlier.files.get(path)]
        return changed + [k for k, sha in self.inputs.items() if earlier.inputs.get(k, sha) != sha]

    def differs_from(self, earlier: Code) -> bool:
        return self.command_sha256 != earlier.command_sha256 or bool(self.changed_files(earlier))

    def version(self) -> CodeVersion:
        prompts = "".join(sorted(sha for one, sha in self.inputs.items() if is_public_prompt(one)))
        version = CodeVersion(
            sha256=self.function_sha256,
            input_count=len(self.inputs),
            prompts_sha256=prompts and hashlib.sha256(prompts.encode()).hexdigest(),
            git_commit=self.git_commit,
        )
        if not (files := {path: sha for path, sha in self.files.items() if not is_env_file(path)}):
            return version
        root = commonpath([PurePath(path).parent for path in files])
        named = {str(PurePath(path).relative_to(root)): sha for path, sha in files.items()}
        listing = "".join(f"{named[name]}  {name}\n" for name in sorted(named))
        return replace(
            version,
            sha256=hashlib.sha256(listing.encode()).hexdigest(),
            files=dict(list(named.items())[:_FILES_SHOWN]),
            file_count=len(named),
        )


class FoundCode(msgspec.Struct, frozen=True, kw_only=True):
    """The current code of a batch's command and judge.

    Attributes:
        variant_files: the agent's files for each variant; empty if all have the same.
    """

    agent: Code
    judge: Code | None = None
    variant_files: list[list[str]] = []


class Leftover(NamedTuple):
    """A file that an attempt's judge would see, but that is older than the attempt."""

    path: str
    mtime_ns: int | None
    """None if all tasks write that file, so that no later version is this attempt's either."""


class SeenWork(msgspec.Struct, frozen=True, kw_only=True):
    """The stored state of `LeftoverWatch`, which tracks the files in a batch's shared directory.

    Attributes:
        leftovers: by the index of the task.
        suspects: the old files that are leftovers too, should another attempt write its own.
        write_counts: how many attempts have written at each path, until that proves an output.
        overwritten: a file that the judge reads and that each attempt replaces, if there is one.
        last_task: the index of the task that may have replaced it last; 0 if that is unknown.
    """

    leftovers: dict[int, Leftover] = {}
    suspects: Outputs = {}
    write_counts: dict[str, int] = {}
    overwritten: str = ""
    last_task: int = 0


class TrackedCode(msgspec.Struct, frozen=True, kw_only=True):
    """The code that a batch's jobs must run.

    Attributes:
        work: files that look like code or inputs, but that its jobs have turned out to write.
        rewritten: the judge's files that changed before its first verdict, and so may be work.
        changed_env: the variables that a run which only judged has changed for the agent too.
    """

    agent: Code
    judge: Code | None = None
    versions: BatchCode = BatchCode()
    work: frozenset[str] = frozenset()
    outputs: Outputs = {}
    seen: SeenWork = msgspec.field(default_factory=SeenWork)
    rewritten: frozenset[str] = frozenset()
    changed_env: tuple[str, ...] = ()

    @classmethod
    def first(cls, found: FoundCode, scored_before: int = 0) -> TrackedCode:
        """Starts the record, which a batch of a release up to 0.6.0 does after some verdicts."""
        agents = (replace(found.agent.version(), scored_before=scored_before),)
        judges = () if found.judge is None else (found.judge.version(),)
        versions = BatchCode(agents=agents, judges=judges)
        return cls(agent=found.agent, judge=found.judge, versions=versions)

    def with_agent(self, agent: Code, *, scored_before: int, has_answers: bool) -> TrackedCode:
        """Adopts another agent. Unless the last one `has_answers`, it leaves no trace."""
        earlier = self.versions.agents
        version = replace(agent.version(), scored_before=scored_before)
        if not has_answers:  # Replace the last planned version, and any unplanned ones after it.
            last = max(n for n, one in enumerate(earlier) if not one.is_unplanned)
            version = replace(version, scored_before=earlier[last].scored_before)
            earlier = earlier[:last]
        else:
            version = replace(version, changed_env=self._changed_settings(agent))
            if earlier[-1].is_unplanned and _is_same(earlier[-1], version):
                return replace(self, agent=agent)  # The edit is listed already.
        versions = replace(self.versions, agents=(*earlier, version))
        return replace(self, agent=agent, versions=versions, changed_env=())

    def with_unplanned_agent(self, agent: Code, scored_before: int) -> TrackedCode:
        """Shows an edit that running attempts may have seen. No further attempt may use it."""
        version = replace(agent.version(), scored_before=scored_before, is_unplanned=True)
        version = replace(version, changed_env=self._changed_settings(agent))
        agents = self.versions.agents
        if _is_same(agents[-1], version):
            return self
        return replace(self, versions=replace(self.versions, agents=(*agents, version)))

    def _changed_settings(self, agent: Code) -> tuple[str, ...]:
        """Names the changes that the digest of a version does not show."""
        changed = agent.changed_files(self.agent)
        files = (PurePath(one).name for one in changed if is_env_file(one) or one in agent.inputs)
        return (*self.changed_env, *islice(dict.fromkeys(files), _FILES_SHOWN))

    def with_judge(self, judge: Code, *, replaces_verdicts: bool) -> TrackedCode:
        earlier = self.versions.judges if replaces_verdicts else self.versions.judges[:-1]
        versions = replace(self.versions, judges=(*earlier, judge.version()))
        return replace(self, judge=judge, versions=versions)

    def with_work(self, paths: Iterable[str]) -> TrackedCode:
        """Stops counting files as code."""
        code = replace(self, work=self.work.union(paths))
        if (agent := self.agent.without(code.work)) != self.agent:
            *earlier, last = self.versions.agents
            version = replace(
                agent.version(), scored_before=last.scored_before, changed_env=last.changed_env
            )
            agents = self.versions.agents if last.is_unplanned else (*earlier, version)
            code = replace(code, agent=agent, versions=replace(self.versions, agents=agents))
        if self.judge is not None and (judge := self.judge.without(code.work)) != self.judge:
            code = code.with_judge(judge, replaces_verdicts=False)
        return code


def is_env_file(path: str) -> bool:
    return PurePath(path).name == ENV_FILE


def _is_same(last: CodeVersion, new: CodeVersion) -> bool:
    """Changed settings make a version new, unless an unplanned `last` has already listed them."""
    known = last.changed_env if last.is_unplanned else ()
    has_same_files = (last.sha256, last.prompts_sha256) == (new.sha256, new.prompts_sha256)
    return has_same_files and new.changed_env in ((), known)


def has_verdict(result: TaskResult) -> bool:
    """Returns whether any judge has accepted or rejected one of a task's attempts."""
    return result.score != "unscored" or any(
        attempt.verdict != "interrupted" or (attempt.work is not None and attempt.work.replaced)
        for attempt in result.history
    )


def has_answer(result: TaskResult) -> bool:
    """Returns whether a task has an attempt that counts, or that will once it is judged."""
    return has_verdict(result) or result.judged_next is not None


def describe_files(paths: Collection[str]) -> str:
    """Names changed files in a message."""
    names = ", ".join(PurePath(path).name for path in list(paths)[:_NAMES_MAX])
    more = len(paths) - _NAMES_MAX
    return f"{names} and {more:,} more" if more > 0 else names or "its command"
