"""Calls the pickled function in this file's directory, as a job's command or as its judge.

Every package has a copy of this script. It imports nothing from Maxwell, so it starts quickly, runs
in a sandbox, and behaves the same when a later release resumes the run.
"""

# ruff: noqa: ANN401, T201 - the values are the user's, and the output is the job's log

from __future__ import annotations

import json
import os
import pickle
import sys
from importlib.machinery import (
    BYTECODE_SUFFIXES,
    EXTENSION_SUFFIXES,
    SOURCE_SUFFIXES,
    ExtensionFileLoader,
    FileFinder,
    ModuleSpec,
    SourceFileLoader,
    SourcelessFileLoader,
)
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from types import CodeType, ModuleType

PICKLE_FILE: Final = "function.pickle"
SETTINGS_FILE: Final = "settings.json"
_REJECTED: Final = 1
_NOT_SCORED: Final = 75
_CANNOT_RUN: Final = 126
"""A judge with this exit code stops its batch before more answers are paid for."""
_MESSAGE_LENGTH_MAX: Final = 200
_LOADERS: Final = (
    (ExtensionFileLoader, EXTENSION_SUFFIXES),
    (SourceFileLoader, SOURCE_SUFFIXES),
    (SourcelessFileLoader, BYTECODE_SUFFIXES),
)


class _SavedLoader(SourceFileLoader):
    """Loads a module from its saved source. `__file__` still leads to the data files beside it."""

    def __init__(self, name: str, path: str, source: str) -> None:
        super().__init__(name, path)
        self._source = source

    def get_source(self, fullname: str) -> str:
        return self._source

    def get_code(self, fullname: str | None) -> CodeType:
        return compile(self._source, self.path, "exec", dont_inherit=True)


class _SavedFinder(FileFinder):
    """Finds the saved modules, and then the files of a directory if it `reads_files`.

    It is not in `sys.meta_path`, because a hook there would keep libraries from being preloaded.
    """

    def __init__(self, directory: str, modules: dict[str, Any], *, reads_files: bool) -> None:
        super().__init__(directory, *_LOADERS)
        self._modules = modules
        self._reads_files = reads_files

    def find_spec(self, fullname: str, target: ModuleType | None = None) -> ModuleSpec | None:
        if (saved := self._modules.get(fullname)) is None:
            return super().find_spec(fullname, target) if self._reads_files else None
        loader = _SavedLoader(fullname, saved["path"], saved["source"])
        spec = ModuleSpec(fullname, loader, origin=saved["path"] or None)
        spec.has_location = bool(saved["path"])
        spec.submodule_search_locations = saved["directories"]
        return spec


def _set_up_imports(home: str, settings: dict[str, Any]) -> None:
    modules = settings["modules"]
    finders: dict[str, Any] = sys.path_importer_cache
    finders[home] = _SavedFinder(home, modules, reads_files=False)
    for saved in modules.values():
        for directory in saved["directories"] or ():
            finders[directory] = _SavedFinder(
                directory, modules, reads_files=settings["reads_own_files"]
            )
    sys.path[:] = [home, *settings["path"]]


def _load(home: str, settings: dict[str, Any]) -> Any:
    version = "{}.{}".format(*sys.version_info)
    if version != settings["python"]:
        raise RuntimeError(f"it was pickled by Python {settings['python']}, and this is {version}")
    _set_up_imports(home, settings)
    with open(os.path.join(home, PICKLE_FILE), "rb") as file:
        return pickle.load(file)  # noqa: S301 - the user's own function, from a sealed run


def _row(columns: list[dict[str, Any]]) -> dict[str, Any]:
    row: dict[str, Any] = {}
    for column in columns:
        if (data := os.environb.get(column["variable"].encode())) is not None:
            row[column["name"]] = _value(column, data.decode())
    return row


def _value(column: dict[str, Any], text: str) -> Any:
    """Undoes the conversion to text; see `columns.Column`."""
    if text in column["json_texts"]:
        text = column["json_texts"][text]
    elif not column["is_json"] or int(os.environ["MAXWELL_INDEX"]) in column["string_indexes"]:
        return text
    if not text:
        return None
    try:
        return json.loads(text)
    except ValueError:
        return float(text) if text in ("inf", "-inf") else text


def _call(function: Any, *arguments: Any) -> Any:
    result = function(*arguments)
    if not hasattr(result.__class__, "__await__"):
        return result
    import asyncio

    async def awaited() -> Any:
        return await result

    return asyncio.run(awaited())


def answer_text(answer: Any) -> str:
    """Returns a job's output. Only a string ends with a newline, which tells 42 from "42"."""
    if answer is None:
        return ""
    if isinstance(answer, bytes | bytearray):
        answer = answer.decode(errors="backslashreplace")
    if not isinstance(answer, str):
        try:
            return json.dumps(answer, ensure_ascii=False, default=_plain)
        except Exception:  # The answer has been paid for.
            answer = str(answer)
    return str.__str__(answer) + "\n"


def _plain(value: Any) -> Any:
    """Converts a value that JSON lacks."""
    kind: Any = value.__class__
    if hasattr(kind, "model_dump"):
        return value.model_dump(mode="json")
    if hasattr(kind, "__dataclass_fields__"):
        import dataclasses

        return dataclasses.asdict(value)
    if hasattr(kind, "to_dict"):
        return value.to_dict()
    if hasattr(kind, "tolist"):
        return value.tolist()
    if issubclass(kind, set | frozenset):
        return sorted(value, key=str)
    return str(value)


def answer_of(output: str, *, is_from_function: bool) -> Any:
    """Reverses `answer_text`. A command's output loses its last newlines, as in a shell."""
    if not is_from_function:
        return output.rstrip("\n")
    if output.endswith("\n"):
        return output[:-1]
    return json.loads(output) if output else None


def verdict_of(result: Any) -> tuple[bool, float | None]:
    """Returns whether a judge's result accepts the answer, and its grade if it has one."""
    if not _is_pair(result):
        return _truth(result), None
    truth, grade = result
    if grade is None:
        return _truth(truth), None
    if not hasattr(grade, "__float__"):
        raise TypeError(f"the judge's grade must be a number, not {grade!r:.80}")
    if not abs(float(grade)) < float("inf"):
        raise ValueError(f"the judge's grade must be finite, not {grade}")
    return _truth(truth), float(grade)


def _is_pair(result: Any) -> bool:
    kind: Any = result.__class__
    if not issubclass(kind, tuple | list) or len(result) != 2:
        return False
    # Another list, such as that of `re.findall`, is a truth value itself.
    return issubclass(kind, tuple) or result[0].__class__.__name__ == "bool" or not result[0]


def _truth(value: Any) -> bool:
    if not value:
        return False
    if _is_doubtful(value):
        expected = "a truth value, or a pair of that and a grade"
        raise TypeError(f"the judge must return {expected}, not {value!r:.80}")
    return True


def _is_doubtful(value: Any) -> bool:
    """Python calls "no", 0.1 and `{"correct": False}` true, which would raise the score."""
    kind: Any = value.__class__
    if hasattr(kind, "as_integer_ratio"):
        return value % 1 != 0
    if hasattr(kind, "__bool__"):
        return False
    marks = ("__next__", "model_dump", "__dataclass_fields__")
    return issubclass(kind, str | bytes | tuple | dict) or any(hasattr(kind, m) for m in marks)


def _answer(function: Any, settings: dict[str, Any], stdout: int) -> int:
    text = answer_text(_call(function, _row(settings["columns"])))
    with open(stdout, "wb") as output:
        output.write(text.encode(errors="backslashreplace"))
    return 0


def _judge(function: Any, settings: dict[str, Any]) -> int:
    output = sys.stdin.buffer.read().decode(errors="replace")
    answer = answer_of(output, is_from_function=settings["judges_function"])
    result = _call(function, _row(settings["columns"]), answer)
    is_accepted, grade = verdict_of(result)
    if result is None or (result.__class__ is int and result not in (0, 1)):
        # This is often a forgotten `return`, or a rating that was meant as a grade.
        _end_line()
        truth = "true" if is_accepted else "false"
        print(f"maxwell: the judge returned {result}, which counts as {truth}", file=sys.__stderr__)
    if grade is not None:
        _end_line()
        print(f"maxwell: grade: {grade!r}", file=sys.__stderr__)
    return 0 if is_accepted else _REJECTED


def _end_line() -> None:
    """The function, or a process that it has started, may have left a line unfinished."""
    sys.stdout.flush()
    sys.stderr.flush()
    os.write(2, b"\n")


def _report(error: BaseException, prefix: str) -> None:
    """Prints a traceback, and then the line from which the node reads the exception's type."""
    import traceback

    frames = error.__traceback__
    while frames is not None and frames.tb_frame.f_globals is globals():
        frames = frames.tb_next
    if frames is None:
        _end_line()
    else:
        sys.stdout.flush()
        traceback.print_exception(type(error), error, frames, file=sys.__stderr__)
    message = " ".join(str(error).split())[:_MESSAGE_LENGTH_MAX]
    print(f"maxwell: {prefix} {type(error).__name__}: {message}", file=sys.__stderr__)


def main() -> int:
    home = os.path.dirname(os.path.abspath(__file__))
    with open(os.path.join(home, SETTINGS_FILE), "rb") as file:
        settings = json.load(file)
    # Whatever the function, its imports or its children print goes to the log, not to the answer.
    stdout = os.dup(1)
    os.dup2(2, 1)
    stream: Any = sys.stdout
    stream.reconfigure(line_buffering=True, errors="backslashreplace")
    del sys.argv[1:]
    if settings["judges_function"] and os.environ["MAXWELL_EXIT_CODE"] != "0":
        print("maxwell: there is no answer to judge")
        return _REJECTED
    try:
        function = _load(home, settings)
    except Exception as error:
        _report(error, "cannot load the function:")
        return _CANNOT_RUN if settings["is_judge"] else _NOT_SCORED
    try:
        if settings["is_judge"]:
            return _judge(function, settings)
        return _answer(function, settings, stdout)
    except KeyboardInterrupt:
        raise
    except BaseException as error:  # Also `asyncio.CancelledError`, and pytest's failures.
        # A judge may run the answer as code, whose `sys.exit()` must not accept it.
        is_judge = settings["is_judge"]
        if isinstance(error, SystemExit) and (error.code == _NOT_SCORED or not is_judge):
            raise
        _report(error, "the function raised")
        return _REJECTED


if __name__ == "__main__":
    sys.exit(main())
