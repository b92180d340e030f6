"""Calls the pickled function in this file's directory, as a job's command or as its judge.

Every package has a copy of this module. It imports nothing from Maxwell, so it starts quickly, runs
in a sandbox, and behaves the same when a later release resumes the run.
"""

# ruff: noqa: ANN401, T201 - the values are the user's, and the output is the job's log

from __future__ import annotations

import gc
import importlib
import json
import os
import pickle
import sys
from contextlib import contextmanager, suppress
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
    from collections.abc import Generator
    from types import CodeType, ModuleType

PICKLE_FILE: Final = "function.pickle"
"""Has two pickles that share objects: the function, and the state that `_restore` takes."""
BUFFERS_FILE: Final = "buffers.bin"
"""Has the contents of the pickles' large arrays, at the offsets in the setting `buffers`."""
SETTINGS_FILE: Final = "settings.json"
_REJECTED: Final = 1
_NOT_SCORED: Final = 75
_CANNOT_RUN: Final = 126
"""It is no verdict, and stops the batch before more answers are paid for."""
_MESSAGE_LENGTH_MAX: Final = 200
_LOADERS: Final = (
    (ExtensionFileLoader, EXTENSION_SUFFIXES),
    (SourceFileLoader, SOURCE_SUFFIXES),
    (SourcelessFileLoader, BYTECODE_SUFFIXES),
)


class _Generators:
    """Gives each job its own random numbers, where a loop would go on in one sequence.

    A generator that was copied, or that a module seeds on import, starts alike in every job. It is
    seeded again from its state and the attempt, so a seeded script stays repeatable.
    """

    def __init__(self) -> None:
        self.attempt = ""
        """Tells this call from the batch's others. Empty while nothing is to be seeded."""

    @contextmanager
    def separating(self) -> Generator[None]:
        """Seeds the generators that the block creates or changes, unless an outer block will."""
        attempt, self.attempt = self.attempt, ""
        if not attempt:
            yield
            return
        before = _generator_states()
        try:
            yield
        finally:
            self.attempt = attempt
        for generator, state in _generator_states().items():
            if before.get(generator) != state:
                self._seed(generator)

    def _seed(self, generator: Any) -> None:
        import random

        seed = random.Random(f"{_state_of(generator)} {self.attempt}").getrandbits(63)  # noqa: S311
        if isinstance(generator, random.Random):
            random.Random.seed(generator, seed)
        elif hasattr(generator, "manual_seed"):
            generator.manual_seed(seed)
        elif hasattr(generator, "random_raw"):
            generator.__init__(seed)  # NumPy has no other way to seed one in place.
        elif generator.get_state(legacy=False)["has_gauss"]:
            generator.standard_normal()  # A `RandomState` keeps one, apart from its generator.


def _generator_states() -> dict[Any, str]:
    """Only the garbage collector knows all generators, and it omits the preloaded ones."""
    kinds: tuple[type, ...] = ()
    found: list[Any] = []
    if random := sys.modules.get("random"):
        kinds += (random.Random,)
        found.append(random._inst)
    if numpy := sys.modules.get("numpy.random"):
        kinds += (numpy.BitGenerator, numpy.RandomState)
        found += (numpy.get_bit_generator(), numpy.mtrand._rand)
    if torch := sys.modules.get("torch"):
        kinds += (torch.Generator,)
        found.append(torch.default_generator)
    objects: list[object] = gc.get_objects()
    found += (one for one in objects if issubclass(type(one), kinds))
    return {one: _state_of(one) for one in found}


def _state_of(generator: Any) -> str:
    import random

    if isinstance(generator, random.Random):
        return repr(random.Random.getstate(generator))
    if hasattr(generator, "manual_seed"):
        return repr(generator.get_state().tolist())
    state = generator.state if hasattr(generator, "state") else generator.get_state(legacy=False)
    return json.dumps(state, default=_plain)


_GENERATORS: Final = _Generators()


class _SavedLoader(SourceFileLoader):
    """Loads a module from its saved source. `__file__` still leads to the data files beside it."""

    def __init__(self, name: str, path: str, source: str) -> None:
        super().__init__(name, path)
        self._source = source

    def get_source(self, fullname: str) -> str:
        return self._source

    def get_code(self, fullname: str | None) -> CodeType:
        return compile(self._source, self.path, "exec", dont_inherit=True)

    def exec_module(self, module: ModuleType) -> None:
        with _GENERATORS.separating():
            super().exec_module(module)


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


def set_up_imports(home: str, settings: dict[str, Any]) -> None:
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
    set_up_imports(home, settings)
    numbers = [os.environ.get(f"MAXWELL_{name}") for name in ("INDEX", "TASK_ATTEMPT")]
    _GENERATORS.attempt = f"{numbers} {settings['is_judge']}"
    with open(os.path.join(home, PICKLE_FILE), "rb") as file, _GENERATORS.separating():
        buffers = _mapped_buffers(home, settings["buffers"])
        unpickler = pickle.Unpickler(file, buffers=buffers)  # noqa: S301 - the user's own function
        gc.disable()  # It would examine the captured data again and again.
        try:
            function = unpickler.load()
        finally:
            gc.enable()
        _restore(*unpickler.load())
    return function


def _mapped_buffers(home: str, spans: list[list[int]]) -> list[memoryview]:
    """Maps the arrays, so that a job pays only for the pages that it uses. Writes stay its own."""
    if not spans:
        return []
    import mmap

    with open(os.path.join(home, BUFFERS_FILE), "rb") as file:
        contents = memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY))
    return [contents[start:end] for start, end in spans]


def _restore(modules: list[str], changes: list[Any], calls: list[Any]) -> None:
    """Repeats what the script did to its modules after importing them; see `module_changes`."""
    for name in modules:
        with suppress(Exception):  # It fails again if the function does need it.
            importlib.import_module(name)
    for path, action, value in changes:
        owner = value_at(path[:-1])
        how, key = path[-1]
        if action == "fill":
            container = value_at(path)
            container.clear()
            (container.extend if isinstance(value, list) else container.update)(value)
        elif how == "attribute":
            _set_attribute(owner, key, action, value)
        else:
            items: dict[Any, Any] = owner.__dict__ if how == "variable" else owner
            if action == "delete":
                items.pop(key, None)
            else:
                items[key] = value
    for call in calls:
        call()


def _set_attribute(owner: Any, name: str, action: str, value: Any) -> None:
    """Also changes a frozen object, which the script has replaced with another."""
    base: Any = type if isinstance(owner, type) else object
    if action == "delete":
        base.__delattr__(owner, name)
    else:
        base.__setattr__(owner, name, value)


def value_at(path: Any) -> Any:
    """Follows a path of `module_state`."""
    value: Any = None
    for how, key in path:
        if how == "module":
            value = importlib.import_module(key)
        elif how == "item":
            value = value[key]
        elif how == "variable" or isinstance(value, type):
            value = vars(value)[key]
        else:
            value = getattr(value, key)
    return value


def _row(columns: list[dict[str, Any]]) -> dict[str, Any]:
    row: dict[str, Any] = {}
    index = int(os.environ["MAXWELL_INDEX"])
    for column in columns:
        if (data := os.environb.get(column["variable"].encode())) is not None:
            row[column["name"]] = column_value(column, data.decode(), index)
    return row


def column_value(column: dict[str, Any], text: str, index: int) -> Any:
    """Undoes the conversion to text; see `columns.Column`."""
    if text in column["json_texts"]:
        text = column["json_texts"][text]
    elif not column["is_json"] or index in column["string_indexes"]:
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
    if _is_boolean(grade) or not hasattr(grade, "__float__"):
        raise TypeError(f"the judge's grade must be a number, not {grade!r:.80}")
    if not abs(float(grade)) < float("inf"):
        raise ValueError(f"the judge's grade must be finite, not {grade}")
    return _truth(truth), float(grade)


def _is_pair(result: Any) -> bool:
    return issubclass(result.__class__, tuple | list) and len(result) == 2


def _is_boolean(value: Any) -> bool:
    """NumPy's has the same name."""
    return value.__class__.__name__ == "bool"


def _truth(value: Any) -> bool:
    """Python also calls 2, -1, "no" and `[False]` true, which would raise the score.

    An empty value is false, because `found and found[0] == key` returns one.
    """
    if not value:
        return False
    kind: Any = value.__class__
    if kind.__name__ in ("Match", "BooleanTrue") or (hasattr(kind, "__float__") and value == 1):
        return True  # The classes are those of `re` and SymPy.
    expected = "a truth value, or a pair of that and a grade"
    raise TypeError(f"the judge must return {expected}, not {value!r:.80}")


def _answer(function: Any, settings: dict[str, Any], stdout: int) -> int:
    text = answer_text(_call(function, _row(settings["columns"])))
    with open(stdout, "wb") as output:
        output.write(text.encode(errors="backslashreplace"))
    return 0


def _judge(function: Any, settings: dict[str, Any]) -> int:
    output = sys.stdin.buffer.read().decode(errors="replace")
    answer = answer_of(output, is_from_function=settings["judges_function"])
    row = _row(settings["columns"])
    if settings["hides_columns"]:  # The judge may run the answer, which would inherit them.
        for name in [name for name in os.environ if name.startswith("MAXWELL_TASK_")]:
            del os.environ[name]
    result = _call(function, row, answer)
    try:
        is_accepted, grade = verdict_of(result)
    except Exception as error:  # The judge is at fault, not the answer.
        _report(error, "cannot use the judge's result:")
        return _CANNOT_RUN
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
