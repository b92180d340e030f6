"""Keeps a run's functions, and provides them to its jobs.

The originals are in the node's state, and the run's signed settings have their digests. No sandbox
sees that directory, and it can move. Jobs therefore use copies in the user's *store*, where each
package is named after its digest, and stays while any run has a mark on it.
"""

from __future__ import annotations

import compileall
import fcntl
import hashlib
import os
import shutil
import sys
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, cast

import msgspec
from msgspec.structs import replace

from maxwell.client import requests
from maxwell.config.job_rules import is_enabled
from maxwell.errors import ConfigError
from maxwell.records.api import state_dir
from maxwell.records.function_command import STORE_PREFIX, function_of

if TYPE_CHECKING:
    from collections.abc import Generator, Mapping

    from maxwell.batch.functions.columns import Column
    from maxwell.batch.functions.package import Package
    from maxwell.batch.functions.preparation import PreparedJob
    from maxwell.client.sync import SyncNode
    from maxwell.records.api.models import BatchProgress, Process, Submission
    from maxwell.records.function_command import FunctionId

FUNCTIONS_DIR: Final = "functions"
_COLUMNS_FILE: Final = "columns.json"
_LOCK_FILE: Final = "lock"


def store_directory() -> Path:
    return state_dir.default_state_dir().with_name(f"{STORE_PREFIX}{os.getuid()}").resolve()


def functions_of(process: Mapping[str, Any]) -> dict[str, FunctionId]:
    """Returns the functions of a submitted job, under the keys `command` and `judge`."""
    found = {key: function_of(process.get(key) or "") for key in ("command", "judge")}
    return {key: function for key, function in found.items() if function is not None}


class RunFunctions:
    """The functions in the state directory of a run's private node."""

    def __init__(self, state: Path, node: SyncNode) -> None:
        self._node = node
        self._directory = state / FUNCTIONS_DIR
        self._holder = _holder(state)

    def keep(self, job: PreparedJob) -> None:
        """Stores the functions of a new run."""
        if not job.packages:
            return
        for package in job.packages:
            self._add(package)
        with _storing():
            (self._directory / _COLUMNS_FILE).write_bytes(msgspec.json.encode(job.columns))

    def for_next_run(self, terms: dict[str, Any], status: Process) -> dict[str, Any]:
        """Returns the options of a resume or retry, in which a judge function is replaced."""
        if "tasks" in terms and status.batch and (self._directory / _COLUMNS_FILE).exists():
            from maxwell.batch.functions.preparation import checked_tasks

            earlier = self._node.process(status.name).tasks()
            tasks = checked_tasks(terms["tasks"], self._columns(status.batch), earlier)
            terms = terms | {"tasks": tasks}
        if not (callable(judge := terms.get("judge")) and status.batch):
            return terms
        from maxwell.batch.functions.preparation import prepare_judge

        job = self._node.ask(requests.retry_submission(status.name, resume=True)).process or {}
        package, judge_terms = prepare_judge(judge, terms, job, self._columns(status.batch))
        self._add(package)
        return {**terms, **judge_terms}

    def attach(self, work: Submission) -> Submission:
        """Copies a submission's functions to the store, and returns it with what they need."""
        process = dict(work.process or {})
        functions = functions_of(process)
        for function in functions.values():
            self._provide(function)
        if "judge" not in functions:
            return work
        # A sandbox shows this directory to a judge that names it, and not to the job.
        process["judge_folder"] = functions["judge"].directory
        if is_enabled(process, "confine"):
            _separate_judge(process, functions["judge"])
        return replace(work, process=process)

    def _add(self, package: Package) -> None:
        with _storing():
            (directory := self._directory / package.sha256).mkdir(parents=True, exist_ok=True)
            for name, content in package.files.items():
                (directory / name).write_bytes(content)

    def _columns(self, batch: BatchProgress) -> list[Column]:
        """A run that began without functions has only text."""
        from maxwell.batch.functions.columns import Column

        with suppress(FileNotFoundError):
            data = (self._directory / _COLUMNS_FILE).read_bytes()
            return msgspec.json.decode(data, type=list[Column])
        return [Column(name=name) for name in (*batch.columns, batch.escalate) if name]

    def _provide(self, function: FunctionId) -> None:
        from maxwell.batch.functions.old_packages import converted_files

        original, copy = self._directory / function.sha256, Path(function.directory)
        if not original.is_dir():
            raise ConfigError(
                f"the run does not have the {function}",
                code="MX1002",
                hint="pass the function itself to `maxwell.run_batch`",
            )
        with _storing(), _locked(copy.parent):
            copy.with_suffix(f".{self._holder}").touch()
            copy.mkdir(exist_ok=True)
            converted = converted_files(original)
            # The jobs of another run may be reading the same package.
            for file in original.iterdir():
                partial = shutil.copyfile(file, copy / f".{file.name}")
                if file.name in converted:
                    partial.write_bytes(converted[file.name])
                partial.replace(copy / file.name)
            compileall.compile_dir(copy, quiet=2)  # A confined job cannot write bytecode there.


def release_functions(state: Path) -> None:
    """Removes a stopped node's copies from the store, unless another node uses them."""
    if not (state / FUNCTIONS_DIR).is_dir():
        return
    with suppress(OSError), _locked(store := store_directory()):
        for mark in list(store.glob(f"*.{_holder(state)}")):
            mark.unlink()
            if not any(store.glob(f"{mark.stem}.*")):
                shutil.rmtree(store / mark.stem)


def _holder(state: Path) -> str:
    return hashlib.sha256(os.fsencode(state)).hexdigest()


def _separate_judge(process: dict[str, object], judge: FunctionId) -> None:
    """Gives a confined judge its interpreter, and hides its function from the job.

    With any hidden file, a sandbox also hides saved runs, which have the judge's pickle too.
    """
    hidden = cast("list[str]", process.get("judge_only_files") or [])
    process["judge_only_files"] = list(dict.fromkeys([*hidden, judge.directory]))
    env = dict(cast("Mapping[str, str]", process.get("env") or {}))
    # A sandbox shows the installation of the first `python3` in PATH.
    path = env.get("PATH") or os.environ.get("PATH", os.defpath)
    directories = [os.path.dirname(sys.executable), *path.split(":")]
    process["env"] = env | {"PATH": ":".join(dict.fromkeys(directories))}


@contextmanager
def _locked(store: Path) -> Generator[None]:
    store.mkdir(mode=0o700, parents=True, exist_ok=True)
    with (store / _LOCK_FILE).open("wb") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield


@contextmanager
def _storing() -> Generator[None]:
    try:
        yield
    except OSError as error:
        text = f"cannot store a function for its jobs: {error}"
        raise ConfigError(text, code="MX1002") from error
