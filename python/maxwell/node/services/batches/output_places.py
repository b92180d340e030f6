"""The paths in a shared directory at which a batch's attempts may leave their work."""

from __future__ import annotations

import os
import re
import sys
from dataclasses import dataclass
from itertools import islice, product
from pathlib import Path
from typing import TYPE_CHECKING, Final

from maxwell.batch.directories.shared_files import is_collection
from maxwell.batch.named_inputs import is_prompt, named_directories
from maxwell.node.services.batches.file_mentions import is_told
from maxwell.records.function_command import function_of
from maxwell.runtimes.command.own_files.named_paths import (
    FILE_NAME,
    is_answer_key,
    paths_of_code,
    shape,
    without_base,
)
from maxwell.runtimes.command.own_files.ownership import WORK_NAME, strings_of

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from maxwell.batch.core.versions import Code
    from maxwell.batch.task_inputs import TaskPath
    from maxwell.config import ProcessConfig
    from maxwell.runtimes.command.own_files.ownership import Ownership

type TaskFiles = Mapping[TaskPath, Mapping[int, str]]
"""The file of each task, by its index, for each path with placeholders."""

_OUTPUT_NAME: Final = re.compile(rf"(^|/)({WORK_NAME.pattern}|(answer|pred)s?\b)")
_LOOKUPS_MAX: Final = 200
"""The limit on each kind of path that is looked up around a job."""
_PROMPTS_MAX: Final = 10
"""Each task may have its own, but they name the same shared file."""


@dataclass(kw_only=True)
class OutputPlace:
    """One such path, which may also hold inputs or keys.

    Attributes:
        name: the path from the shared directory, with any placeholders.
        files: the file of each task by its index, or the one that all share.
        is_sparse: whether only some tasks had a file when the run began.
        is_named: whether the agent spells it.
        is_visibly_written: whether the agent's code writes it.
        is_replaceable: whether the agent names a shared file, and does not seem to add to it.
        write_count: how many attempts of this batch have written it, if that is a sign.
    """

    name: str
    files: Mapping[int, str] | str
    is_sparse: bool = False
    is_named: bool
    is_visibly_written: bool
    is_replaceable: bool = False
    write_count: int = 0

    @property
    def is_shared(self) -> bool:
        return isinstance(self.files, str)

    @property
    def has_output_name(self) -> bool:
        return _OUTPUT_NAME.search(self.name) is not None

    @property
    def is_like_output(self) -> bool:
        return self.has_output_name or self.is_sparse

    @property
    def may_prove_output(self) -> bool:
        return self.is_like_output or self.is_replaceable

    @property
    def was_written(self) -> bool:
        """Whether attempts have proved it an output. One may also fetch a file for all others."""
        return self.write_count >= (2 if self.is_shared and not self.has_output_name else 1)

    @property
    def is_certain_output(self) -> bool:
        return self.was_written or (self.is_visibly_written and self.is_like_output)

    def file_of(self, index: int) -> str:
        return self.files if isinstance(self.files, str) else self.files.get(index, "")

    def is_output(self, job: ProcessConfig, *, has_answered: bool) -> bool:
        """No sign is enough alone, as an agent may also read inputs, edit them or keep a cache."""
        if self.was_written:
            return True
        sign_count = self.has_output_name + self.is_sparse + (not has_answered)
        if self.is_visibly_written:
            return sign_count >= 1
        return sign_count >= 2 and (self.is_named or is_told(self.file_of(job.index), job, ()))


def output_places(
    ownership: Ownership, agent: Code, task_files: TaskFiles, *, is_serial: bool
) -> list[OutputPlace]:
    """Returns a batch's places, given the `ownership` of any of its jobs.

    Nothing shows which of the tasks that run at once has added to a file that all of them share.
    """
    places = [*_task_places(ownership, agent, task_files)]
    own = {place.file_of(ownership.job.index) for place in places}
    shared = (place for place in _shared_places(ownership, agent) if place.files not in own)
    places += islice((place for place in shared if is_serial or place.is_replaceable), _LOOKUPS_MAX)
    return [place for place in places if not is_answer_key(place.name)]


def files_of_judge(ownership: Ownership) -> Iterator[str]:
    """Yields the files that a job's judge may read, whether or not they exist."""
    folder = ownership.job.folder or ownership.folder
    names = sorted(map(str, ownership.named_by_judge), key=lambda one: not FILE_NAME.fullmatch(one))
    directories = [folder, *named_directories(ownership.judge_paths, [folder])]
    for name, directory in islice(product(names, directories), _LOOKUPS_MAX):
        if not os.path.isdir(path := os.path.normpath(directory / name)):
            yield path


def _task_places(ownership: Ownership, agent: Code, task_files: TaskFiles) -> Iterator[OutputPlace]:
    job = ownership.job
    named = {task_files[spelled].get(job.index) for spelled in agent.task_paths}
    code = ownership.command_paths
    if function := function_of(job.command):  # Other code of its script may write inputs.
        code = paths_of_code([*map(Path, function.sources().files)])
    written = {shape(one) for name in code.built_written for one in (name, without_base(name))}
    for spelled, files in task_files.items():
        if file := files.get(job.index):
            name = os.path.relpath(os.path.join(*spelled), job.folder)
            is_built = file in named and shape(name) in written
            yield OutputPlace(
                name=name,
                files=files,
                is_sparse=not all(map(os.path.exists, files.values())),
                is_named=file in named,
                is_visibly_written=is_built
                or os.path.relpath(file, job.folder) in ownership.written,
            )


def _shared_places(ownership: Ownership, agent: Code) -> Iterator[OutputPlace]:
    """Under a neutral name, a file is visibly written, or asked for in a sentence."""
    job, command = ownership.job, ownership.command_paths
    named = {*map(os.path.normpath, strings_of(job.command, command.mentioned))}
    arguments = {*map(os.path.normpath, command.read)}
    replaced = {*map(os.path.normpath, command.replaced)}
    prompts = [*islice(filter(is_prompt, agent.inputs), _PROMPTS_MAX)]
    for name in sorted(_fixed_files_of_judge(ownership)):
        file = os.path.normpath(os.path.join(job.folder or ownership.folder, name))
        is_told_about = is_told(file, job, prompts)
        is_asked_for = is_told_about and not (name in arguments or is_prompt(name))
        if is_asked_for or name in replaced or _OUTPUT_NAME.search(name):
            is_named = is_told_about or name in named
            yield OutputPlace(
                name=name,
                files=file,
                is_named=is_named,
                is_visibly_written=name in replaced,
                is_replaceable=is_named and not is_collection(name, ownership),
            )


def is_in_common(place: OutputPlace, jobs: Iterable[Ownership]) -> bool:
    """Each task may have tests of its own, which spell its own file."""
    return all(place.name in _fixed_files_of_judge(one) for one in jobs)


def _fixed_files_of_judge(ownership: Ownership) -> set[str]:
    """Returns the files that a judge spells without placeholders, and does not write."""
    judge = ownership.judge_paths
    modules = (f"{name}.py" for name in judge.modules - sys.stdlib_module_names)
    names = map(without_base, (*strings_of(ownership.job.judge, judge.read), *modules))
    files = {*map(os.path.normpath, filter(FILE_NAME.fullmatch, names))}
    return files.difference(map(os.path.normpath, judge.written))
