"""Expands command templates and parameter lists into the trials of a race."""

from __future__ import annotations

import csv
import math
import re
import shlex
from itertools import product
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.config.text_file import read_text
from maxwell.errors import ConfigError
from maxwell.race.command_file import split_commands
from maxwell.race.search_space import Axis, Range, parse_range

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence
    from pathlib import Path

TRIALS_MAX: Final = 10_000
INDEX: Final = "index"
"""The built-in placeholder for a trial's number, starting at 1."""
_NAME: Final = re.compile(r"[A-Za-z_][\w.-]*")
_PLACEHOLDER: Final = re.compile(rf"(?<!\$)\{{({_NAME.pattern})\}}")
_RANGE_START: Final = re.compile(r"\s*[\w.-]+\s*\(|-?\d[\d.e+-]{0,30}\.\.-?\d")
"""Matches the start of what seems meant as a range, such as `uniform(` or `1..5`."""
_SPLIT_CALL: Final = re.compile(r'(?:\A|,)\s*+[\w.-]++\s*+\([^()",]*+,[^()"]*+\)')
"""Matches a call such as `int(2,8)`, which its comma would split into meaningless values."""
_QUOTED: Final = re.compile(r'"[^"]*"')
_OPEN_CALL: Final = re.compile(r"\w[(\[{]")


class TrialSpec(NamedTuple):
    """One trial, with its placeholders filled in."""

    number: int
    argv: tuple[str, ...]
    command: str
    """The command as a user would type it in a shell."""
    parameters: dict[str, str]
    directory: str | None
    env: dict[str, str]
    judge: str | None
    """The shell command that scores the trial."""
    template: Template


class Template(NamedTuple):
    """A trial with placeholders. A string runs in `sh -c`, with its values quoted."""

    command: str | Sequence[str]
    directory: str | None
    env: Mapping[str, str]
    judge: str | None

    @property
    def uses_index(self) -> bool:
        """Whether the command or the directory depends on the trial's number."""
        return f"{{{INDEX}}}" in f"{self.command} {self.directory}"

    @property
    def placeholders(self) -> set[str]:
        words = [self.command] if isinstance(self.command, str) else self.command
        texts = (*words, self.directory or "", self.judge or "", *self.env.values())
        return {name for text in texts for name in _PLACEHOLDER.findall(text)}

    def fill(self, number: int, parameters: dict[str, str]) -> TrialSpec:
        values = {INDEX: str(number), **parameters}
        if isinstance(self.command, str):
            line = _fill(self.command, values, shlex.quote)
            argv = ("sh", "-c", line)
        else:
            argv = tuple(_fill(word, values) for word in self.command)
            line = shlex.join(argv)
        return TrialSpec(
            number=number,
            argv=argv,
            command=line,
            parameters=parameters,
            directory=self.directory and _fill(self.directory, values),
            env={name: _fill(text, values) for name, text in self.env.items()},
            judge=self.judge and _fill(self.judge, values, shlex.quote),
            template=self,
        )


def parse_vary(texts: Iterable[str]) -> dict[str, Axis]:
    """Parses `--vary` lists and ranges. Double quotes protect a value that contains commas.

    >>> parse_vary(["lr=0.1, 0.2", 'layers="8,8",16'])
    {'lr': ['0.1', '0.2'], 'layers': ['8,8', '16']}

    Raises:
        ConfigError: MX1070.
    """
    vary: dict[str, Axis] = {}
    for text in texts:
        name, equals, listed = (part.strip() for part in text.partition("="))
        unquoted = _QUOTED.sub("", listed)
        is_range = _SPLIT_CALL.search(unquoted)
        if not is_range and _splits_brackets(unquoted):
            raise race_error(
                f"--vary: a comma in {text[:80]!r} is inside brackets",
                "write a list as lr=0.1,0.2, a range as 'lr=uniform(0.1,0.5)' with --trials N, "
                'and values that contain commas as \'shape="[8,8]","[4,4]"\'',
            )
        try:
            fields = next(csv.reader([listed], skipinitialspace=True, strict=True), [""])
        except csv.Error:
            fields = [""]
        values = [field.strip() for field in fields]
        if not (equals and values and all(values)):
            raise race_error(
                f"--vary: expected NAME=VALUE,VALUE, got {text[:80]!r}",
                'separate non-empty values with commas, such as lr=0.01,0.1 or layers="8,8",16',
            )
        if name in vary:
            raise race_error(
                f"--vary: {name!r} is given twice", "list all its values in one --vary"
            )
        vary[name] = parse_range(name, listed) if is_range else values
    return vary


def _splits_brackets(listed: str) -> bool:
    """Returns whether a value opens a bracket that a later one closes, or an unclosed call."""
    depth, is_call_open = 0, False
    for value in listed.split(","):
        if is_call_open:
            return True
        inherited = depth
        for character in value:
            if character in "([{":
                depth += 1
            elif character in ")]}" and depth:
                depth -= 1
                if depth < inherited:
                    return True
        is_call_open = depth > inherited and bool(_OPEN_CALL.search(value))
    return False


def read_commands(file: Path) -> list[str]:
    """Reads one shell command per line, skipping comments. A backslash continues a line.

    Raises:
        ConfigError: MX1002 if the file is unreadable, or MX1070 if it is empty or ambiguous.
    """
    text = read_text(
        file,
        what="command list",
        such_as="commands.txt",
        too_long=f"list at most {TRIALS_MAX:,} commands in 4 MiB",
        streams=True,
    )
    commands = split_commands(text, name=str(file))
    if not commands:
        raise race_error(f"{file} contains no commands", "write one shell command on each line")
    return commands


def read_axes(
    vary: Mapping[str, Iterable[object] | Range], templates: Sequence[Template], *, is_sampled: bool
) -> dict[str, Axis]:
    """Returns the values of each `{NAME}` placeholder. Other text in braces is left unchanged.

    Raises:
        ConfigError: MX1070.
    """
    used = {name for template in templates for name in template.placeholders}
    axes: dict[str, Axis] = {}
    for name, values in vary.items():
        if not _NAME.fullmatch(name):
            raise race_error(
                f"--vary: invalid name {name[:80]!r}", "use a name such as lr or max_depth"
            )
        if name not in used:
            raise race_error(
                f"--vary {name}: the placeholder {{{name}}} is not used",
                f"put {{{name}}} in the command, --judge, --workdir or --env",
            )
        if isinstance(values, Range):
            axes[name] = values
            continue
        listed = [values] if isinstance(values, str) else [str(value) for value in values]
        if not listed:
            raise race_error(f"--vary {name}: no values", "list at least one value")
        is_range = is_sampled and len(listed) == 1 and _RANGE_START.match(listed[0])
        axes[name] = parse_range(name, listed[0]) if is_range else listed
    return axes


def expand(templates: Sequence[Template], axes: Mapping[str, Axis]) -> list[TrialSpec]:
    """Returns one trial for each command and each combination of parameter values.

    Raises:
        ConfigError: MX1070.
    """
    lists: list[list[str]] = []
    for name, axis in axes.items():
        if isinstance(axis, Range):
            raise race_error(
                f"--vary {name}: a range requires --trials", "add --trials N to sample N trials"
            )
        lists.append(axis)
    count = len(templates) * math.prod(map(len, lists))
    if count > TRIALS_MAX:
        raise race_error(
            f"the race would have {count:,} trials, but the limit is {TRIALS_MAX:,}",
            "vary fewer values, or add --trials N to sample from them",
        )
    return [
        template.fill(number, dict(zip(axes, row, strict=True)))
        for number, (template, row) in enumerate(product(templates, product(*lists)), 1)
    ]


def _fill(template: str, values: Mapping[str, str], quote: Callable[[str], str] = str) -> str:
    return _PLACEHOLDER.sub(
        lambda match: quote(values[match[1]]) if match[1] in values else match[0], template
    )


def race_error(message: str, hint: str | None = None) -> ConfigError:
    return ConfigError(message, code="MX1070", hint=hint)
