"""Applies the table of job options to a `[[process]]` table that has not been parsed yet."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Literal, NamedTuple, SupportsFloat, cast

from maxwell.config.job_options import FLAG_NAMES, JOB_OPTIONS, OPTIONS_BY_KEY, PROCESS_KEYS

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from maxwell.config.job_options import JobOption

type Syntax = Literal["file", "flag", "python"]
"""How a message spells a setting: `vm = true`, `--vm` or `vm=True`."""


class Conflict(NamedTuple):
    """An option that cannot be used as it is set. `text` continues a sentence after its name."""

    key: str
    rule: Literal["workload", "requires", "excludes"]
    text: str
    hint: str | None = None


def process_table(
    terms: Mapping[str, object], options: Sequence[JobOption] = JOB_OPTIONS
) -> dict[str, object]:
    """Converts keyword arguments to the keys of `[[process]]`, and drops those that are unset.

    >>> process_table({"bid": 1.5, "urgency": 0, "vm": False, "dirs": (), "rewards": ("prime",)})
    {'rewards': ['prime'], 'urgency': 0, 'bid_ppm': 1500000}
    """
    process: dict[str, object] = {}
    for option in options:
        value = terms.get(option.term)
        if option.is_switch:
            value = bool(value)
        elif isinstance(value, Mapping):
            value = dict(cast("Mapping[str, object]", value)) or None
        elif isinstance(value, Iterable) and not isinstance(value, str):
            value = list(cast("Iterable[object]", value)) or None
        elif option.key == "bid_ppm" and isinstance(value, SupportsFloat) and math.isfinite(value):
            value = round(float(value) * 1_000_000)
        if value is not None and value is not False:
            process[option.key] = value
    return process


def is_enabled(process: Mapping[str, object], key: str) -> bool:
    """Returns whether a switch is on, either directly or because another key implies it."""
    implying = (option.key for option in JOB_OPTIONS if option.implies == key)
    return bool(process.get(key)) or any(is_enabled(process, other) for other in implying)


def requests_vm(process: Mapping[str, object]) -> bool:
    return is_enabled(process, "vm")


def runs_command(process: Mapping[str, object]) -> bool:
    """Returns whether a process is a command, which may be the entry point of its image."""
    return "command" in process or ("image" in process and "module" not in process)


def conflicts(
    process: Mapping[str, object],
    *,
    is_command: bool,
    syntax: Syntax,
    options: Sequence[JobOption] = JOB_OPTIONS,
    is_carried: bool = False,
) -> Iterator[Conflict]:
    """Yields the settings of a process that do not fit its workload or its other settings.

    An option yields at most one conflict: a wrong `workload`, or else an unmet `requires`, or else
    a key that it `excludes`; see `JobOption`. Thus `user` without `vm` gives "requires --vm or
    --image or --emulate". `options` are those that the user's interface offers; a message suggests
    no others.
    """
    for option in options:
        key = option.key
        if key not in process:
            continue
        if option.workload not in (None, "command" if is_command else "module"):
            yield Conflict(key, "workload", f"applies only to {option.workload}s")
        elif (is_carried and option.applies_to_carry) or (option.is_switch and not process[key]):
            continue
        elif option.requires and not any(
            _is_met(process, other, option.requires[1], is_command=is_command)
            for other in (option.requires[0], *option.or_requires)
        ):
            other, value = option.requires
            keys = [other, *(o.key for o in options if o.implies == other)]
            if is_command:
                offered = {o.key for o in options}
                keys += [name for name in option.or_requires if name in offered]
            settings = " or ".join(_spell(name, value, syntax) for name in keys)
            if other == "count" and syntax == "flag":
                settings += " or --tasks"
            if option.applies_to_carry:
                settings = f"{_spell(other, value, syntax)} or `maxwell submit --carry`"
            yield Conflict(key, "requires", f"requires {settings}")
        elif option.excludes and _is_set(process, key) and _is_set(process, option.excludes):
            other = _origin(process, option.excludes)
            text = f"cannot be used with {_spell(other, None, syntax)}"
            yield Conflict(key, "excludes", text, option.hint)
    count, parallel = process.get("count"), process.get("parallel")
    is_queued = isinstance(count, int) and isinstance(parallel, int) and parallel < count
    if is_queued and process.get("restart") == "always":
        yield Conflict(
            "parallel",
            "requires",
            f"cannot be less than {_spell('count', None, syntax)} with "
            f"{_spell('restart', 'always', syntax)}: queued jobs would never start",
            f"use {_spell('restart', 'on-failure', syntax)}",
        )


def _is_set(process: Mapping[str, object], key: str) -> bool:
    return process.get(key, False) is not False or is_enabled(process, key)


def _origin(process: Mapping[str, object], key: str) -> str:
    """Returns the setting that implies a key, or else the key itself."""
    for option in JOB_OPTIONS:
        if option.implies == key and is_enabled(process, option.key):
            return _origin(process, option.key)
    return key


def _is_met(
    process: Mapping[str, object], key: str, value: str | bool | None, *, is_command: bool
) -> bool:
    if value is None:
        return key in process
    if value is True:  # A module is always confined.
        return is_enabled(process, key) or (key == "confine" and not is_command)
    return process.get(key) == value


def _spell(key: str, value: str | bool | None, syntax: Syntax) -> str:
    if syntax == "flag":
        return f"{FLAG_NAMES[key]} {value}" if isinstance(value, str) else FLAG_NAMES[key]
    name = key if syntax == "file" else OPTIONS_BY_KEY[key].term
    if value is None:
        return name
    if syntax == "python":
        return f"{name}={value!r}"
    return f"{name} = true" if value is True else f'{name} = "{value}"'


def check_values(process: Mapping[str, object]) -> None:
    """Parses the values that do not depend on the node; raises `ConfigError` if one is invalid."""
    readers = {key: read for key in process if (read := OPTIONS_BY_KEY[key].read)}
    if readers:
        from maxwell.config.table_reader import Source, Table

        source = Source("command line", flags=FLAG_NAMES)
        table = Table(process, source=source, path="", known=PROCESS_KEYS)
        for key, read in readers.items():
            read(table, key)
