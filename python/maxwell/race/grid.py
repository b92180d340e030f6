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

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence
    from pathlib import Path

TRIALS_MAX: Final = 10_000
INDEX: Final = "index"
"""The built-in placeholder for a trial's number, starting at 1."""
_NAME: Final = re.compile(r"[A-Za-z_][\w.-]*")
_PLACEHOLDER: Final = re.compile(rf"(?<!\$)\{{({_NAME.pattern})\}}")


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
    """A trial with placeholders."""

    command: str | Sequence[str]
    directory: str | None
    env: Mapping[str, str]
    judge: str | None

    @property
    def uses_index(self) -> bool:
        """Whether the command or the directory depends on the trial's number."""
        return f"{{{INDEX}}}" in f"{self.command} {self.directory}"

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


def parse_vary(texts: Iterable[str]) -> dict[str, list[str]]:
    """Parses `--vary NAME=A,B` options. Double quotes protect a value that contains commas.

    >>> parse_vary(["lr=0.1, 0.2", 'layers="8,8",16'])
    {'lr': ['0.1', '0.2'], 'layers': ['8,8', '16']}

    Raises:
        ConfigError: MX1070.
    """
    vary: dict[str, list[str]] = {}
    for text in texts:
        name, equals, listed = (part.strip() for part in text.partition("="))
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
        vary[name] = values
    return vary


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
    )
    commands = split_commands(text, name=str(file))
    if not commands:
        raise race_error(f"{file} contains no commands", "write one shell command on each line")
    return commands


def expand(
    commands: Sequence[str | Sequence[str]],
    vary: Mapping[str, Iterable[object]],
    *,
    directory: str | None,
    env: Mapping[str, str],
    judge: str | None,
) -> list[TrialSpec]:
    """Returns one trial for each command and each combination of parameter values.

    Args:
        commands: argument lists, or strings for `sh -c`. Values are shell-quoted in strings.
        vary: the values of each `{NAME}` placeholder. Other text in braces is left unchanged.
        directory: the working directory; may contain placeholders, as may `env` and `judge`.

    Raises:
        ConfigError: MX1070.
    """
    if not commands or not all(commands):
        raise race_error(
            "the command is empty", "pass a command after `--`, or use --commands FILE"
        )
    templates = [directory or "", judge or "", *env.values()]
    for command in commands:
        templates += [command] if isinstance(command, str) else command
    axes = _read_axes(vary, {name for text in templates for name in _PLACEHOLDER.findall(text)})
    count = len(commands) * math.prod(map(len, axes.values()))
    if count > TRIALS_MAX:
        raise race_error(
            f"the race would have {count:,} trials, but the limit is {TRIALS_MAX:,}",
            "vary fewer values",
        )
    rows = product((Template(c, directory, env, judge) for c in commands), product(*axes.values()))
    return [
        template.fill(number, dict(zip(axes, row, strict=True)))
        for number, (template, row) in enumerate(rows, 1)
    ]


def _read_axes(vary: Mapping[str, Iterable[object]], used: set[str]) -> dict[str, list[str]]:
    axes: dict[str, list[str]] = {}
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
        axes[name] = [values] if isinstance(values, str) else [str(value) for value in values]
        if not axes[name]:
            raise race_error(f"--vary {name}: no values", "list at least one value")
    return axes


def _fill(template: str, values: Mapping[str, str], quote: Callable[[str], str] = str) -> str:
    return _PLACEHOLDER.sub(
        lambda match: quote(values[match[1]]) if match[1] in values else match[0], template
    )


def race_error(message: str, hint: str | None = None) -> ConfigError:
    """Returns the error for an invalid option of a race."""
    return ConfigError(message, code="MX1070", hint=hint)
