"""Checks the keyword arguments of `run_batch`, `resume` and `retry`, which mirror the flags.

A flag's keyword is its name with underscores. Its *term*, the name that `submit` has for it, also
works. Each keyword has a *reader*, such as `_count`, which checks a value and converts it.
"""

from __future__ import annotations

import operator
import os
import re
import shlex
from collections.abc import Iterable, Mapping
from datetime import timedelta
from decimal import Decimal
from numbers import Real
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Literal, SupportsIndex, cast

from maxwell.config.env_file import read_env_file
from maxwell.config.job_options import FLAG_NAMES, PRIVATE_NODE_OPTIONS, options_of
from maxwell.config.job_rules import check_values, process_table
from maxwell.errors import ConfigError, choices_hint
from maxwell.records.pick_options import check_pick_values
from maxwell.records.threshold import parse_solved_min
from maxwell.units import parse_bytes

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.config.job_options import Flag

    _Reader = Callable[[str, object], object]

Operation = Literal["run_batch", "resume", "retry"]

_MEANT: Final = {
    "budget": "total_spend_max",
    "epochs": "repeat",
    "limit": "tasks_max",
    "log_dir": "out",
    "margin": "pick_margin",
    "max_samples": "parallel",
    "model": "vary",
    "scorer": "judge",
    "time_limit": "timeout",
}
"""Options of other harnesses, for which a similar spelling would be the wrong suggestion."""
_MODULE_PREFIXES: Final = ("pypi:", "samples:", "cache:")
_SHELL_OPERATORS: Final = frozenset({"|", "||", "&", "&&", ";", "<", ">", ">>", "2>&1"})


def _wrong_type(name: str, expected: str, value: object) -> ConfigError:
    found = type(value).__name__  # The value itself is not shown, because it may be an API key.
    return ConfigError(f"{name}: expected {expected}, found {found}", code="MX1006")


def _unchanged(_name: str, value: object) -> object:
    return value


def _switch(name: str, value: object) -> bool:
    if value not in (True, False):
        raise _wrong_type(name, "True or False", value)
    return bool(value)


def _integer(name: str, value: object) -> int:
    if isinstance(value, bool) or not isinstance(value, SupportsIndex):
        raise _wrong_type(name, "an integer", value)
    return operator.index(value)


def _count(name: str, value: object) -> int:
    if (count := _integer(name, value)) < 1:
        raise ConfigError(f"{name}: expected at least 1, found {count}", code="MX1006")
    return count


def _number(name: str, value: object) -> float:
    if isinstance(value, bool) or not isinstance(value, Real):
        raise _wrong_type(name, "a number", value)
    return float(value)


def _text(name: str, value: object) -> str:
    """A number becomes the text that a flag would get, so its unit is required in the same way."""
    if isinstance(value, str | os.PathLike):
        return os.fsdecode(cast("str | os.PathLike[str]", value))
    if isinstance(value, timedelta):
        return f"{value // timedelta(milliseconds=1)} ms"
    if isinstance(value, bool) or not isinstance(value, Real | Decimal):
        raise _wrong_type(name, "a string", value)
    return str(value)


def _texts(name: str, value: object) -> tuple[str, ...]:
    if isinstance(value, str | bytes | Mapping) or not isinstance(value, Iterable):
        return (_text(name, cast("object", value)),)
    return tuple(_text(name, item) for item in cast("Iterable[object]", value))


def _columns(name: str, value: object) -> tuple[str, ...]:
    """A string is split at commas, as the flag is. A list can name a column that has one."""
    if isinstance(value, str):
        return tuple(map(str.strip, value.split(",")))
    return _texts(name, value)


def _variables(name: str, value: object) -> dict[str, str]:
    if not isinstance(value, Mapping):
        raise _wrong_type(name, "a dict", value)
    items = cast("Mapping[object, object]", value).items()
    return {str(key): _text(f"{name}[{key!r}]", text) for key, text in items}


def _cores(name: str, value: object) -> int | str:
    return "all" if value == "all" else _count(name, value)


def _judge(name: str, value: object) -> object:
    """A list is an argument list, whose placeholders the shell must not see in quotes."""
    if callable(value):
        return value
    if isinstance(value, list | tuple):
        words = _texts(name, cast("Iterable[object]", value))
        return " ".join(w if re.fullmatch(r"\{[\w-]+\}", w) else shlex.quote(w) for w in words)
    if not isinstance(value, str):
        raise _wrong_type(name, "a shell command or a function", value)
    return value


def _steps(name: str, value: object) -> str:
    if not isinstance(value, Mapping):
        return _text(name, value)
    steps = {
        key: _texts(name, values) for key, values in cast("Mapping[str, object]", value).items()
    }
    if len(steps) != 1 or any("," in text for values in steps.values() for text in values):
        raise ConfigError(
            f"{name}: expected one name, and values without commas",
            code="MX1006",
            hint='list the values from cheap to expensive, as in {"model": ["mini", "large"]}',
        )
    ((key, values),) = steps.items()
    return f"{key}={','.join(values)}"


def _image(name: str, value: object) -> str:
    if not (text := _text(name, value)):  # It must not run the command on the host.
        raise ConfigError(f"{name}: expected an image name or digest", code="MX1006")
    return text


def _directory(name: str, value: object) -> Path:
    """A `BatchResult` stands for its directory."""
    is_path = isinstance(value, str | os.PathLike)
    path = cast("object", value) if is_path else getattr(value, "path", value)
    return Path(_text(name, path)).expanduser()


def _size(name: str, value: object) -> str:
    parse_bytes(text := _text(name, value), what=name)
    return text


def _share(name: str, value: object) -> str:
    parse_solved_min(text := _text(name, value))
    return text


def _goal(name: str, value: object) -> str:
    check_pick_values(goal := _text(name, value), None)
    return goal


def _margin(name: str, value: object) -> float:
    check_pick_values(None, margin := _number(name, value))
    return margin


_SPECIAL: Final[dict[str, _Reader]] = {
    "cores": _cores,
    "env": _variables,
    "escalate": _steps,
    "image": _image,
    "judge": _judge,
    "judge_only": _columns,
    "reveal": _columns,
}
_BY_TYPE: Final[dict[object, _Reader]] = {
    "count": _count,
    "index": _integer,
    "fraction": _number,
    "number": _number,
}
_COMMON: Final = {"image_cache_max": _size, "quiet": _switch, "progress": _switch}
_LIST: Final = {"tasks": _unchanged, "tasks_max": _count, "solved_min": _share}
_PICK: Final = {"pick": _goal, "pick_margin": _margin}
_ROWS: Final = {"vary": _unchanged, "repeat": _integer, "shuffle": _integer}
_NEW: Final = {**_ROWS, "out": _text, "replay": _directory}
_NODE: Final = {"sandboxes": _switch, "power": _text, "model_power": _text, "cells": _count}
_OWN: Final[dict[Operation, Mapping[str, _Reader]]] = {
    "run_batch": {**_COMMON, **_LIST, **_PICK, **_NEW, **_NODE},
    "resume": {**_COMMON, **_LIST, **_PICK, "allow_new_agent": _switch},
    "retry": {**_COMMON, "task": _texts, "allow_new_agent": _switch},
}
"""The options that are not in the table of job options."""


def _flag_reader(term: str, flag: Flag) -> _Reader:
    if term in _SPECIAL:
        return _SPECIAL[term]
    if flag.metavar is None:
        return _switch
    return _texts if flag.repeats else _BY_TYPE.get(flag.values, _text)


def keywords_of(operation: Operation) -> dict[str, tuple[str, _Reader]]:
    """Maps each accepted keyword to the option's name in `Terms`, and to its reader."""
    keywords = {name: (name, read) for name, read in _OWN[operation].items()}
    for option in PRIVATE_NODE_OPTIONS if operation == "run_batch" else options_of("retry"):
        assert option.flag is not None
        word = option.flag.name.removeprefix("--").replace("-", "_")
        entry = option.term, _flag_reader(option.term, option.flag)
        keywords |= {word: entry, option.term: entry}
    return keywords


def read_keywords(operation: Operation, given: Mapping[str, object]) -> dict[str, Any]:
    """Returns the options that are not None, under their names in `Terms`.

    Raises:
        ConfigError: MX1001 for an unknown keyword, MX1006 for an invalid value.
    """
    keywords = keywords_of(operation)
    options: dict[str, Any] = {}
    spellings: dict[str, str] = {}
    for word, value in given.items():
        if word not in keywords:
            raise _unknown(operation, word, keywords)
        term, read = keywords[word]
        if value is None:
            continue
        if spellings.setdefault(term, word) != word:
            raise ConfigError(f"{spellings[term]} and {word} are the same option", code="MX1009")
        options[term] = read(word, value)
    process = process_table({key: value for key, value in options.items() if not callable(value)})
    check_values({key: process[key] for key in process.keys() & FLAG_NAMES.keys() - {"env_files"}})
    return options


def _unknown(operation: Operation, word: str, known: Iterable[str]) -> ConfigError:
    hint = choices_hint(_MEANT.get(word, word), known)
    if word in keywords_of("run_batch"):
        hint = f"{operation}() cannot change it; start another run with run_batch()"
    if operation == "retry" and word in keywords_of("resume"):
        hint = "pass it to resume()"
    return ConfigError(f"{operation}() has no option {word!r}", code="MX1001", hint=hint)


def take_env_files(options: dict[str, Any]) -> tuple[str, ...]:
    """Removes `env_files` from the options, and adds their variables to `env`, which wins."""
    files: tuple[str, ...] = options.pop("env_files", ())
    variables: dict[str, str] = {}
    for file in files:
        variables |= read_env_file(Path(file))
    options["env"] = variables | options.get("env", {})
    return files


def is_module(target: str) -> bool:
    return target.endswith(".wasm") or target.startswith(_MODULE_PREFIXES)


def read_command(command: object) -> list[str]:
    """Returns the words of a command. A string is split as by a shell, but no shell runs it."""
    if not isinstance(command, str | os.PathLike | list | tuple):
        raise _wrong_type("command", "a function, a list of arguments or a string", command)
    if isinstance(command, str):
        words = _split(command)
    else:
        words = list(_texts("command", cast("object", command)))
    if not words:
        hint = 'pass a function, or arguments such as ["python", "agent.py", "{prompt}"]'
        raise ConfigError("the command is empty", code="MX1006", hint=hint)
    if words[0].endswith(".py") and not os.access(words[0], os.X_OK):
        hint = f"pass [sys.executable, {words[0]!r}, …]; confine=True sandboxes it"
        raise ConfigError(f"command: {words[0]} needs an interpreter", code="MX1006", hint=hint)
    return words


def _split(command: str) -> list[str]:
    try:
        words = shlex.split(command)
    except ValueError as error:
        raise ConfigError(f"command: {str(error).lower()}", code="MX1006") from error
    for word in _SHELL_OPERATORS.intersection(words):
        raise ConfigError(
            f"command: {word!r} needs a shell",
            code="MX1006",
            hint='pass ["sh", "-c", SCRIPT], and read the columns as "$MAXWELL_TASK_NAME"',
        )
    return words
