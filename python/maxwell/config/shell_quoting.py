"""Passes a task's values to a command or a judge as text, and never as code.

In a shell script, a placeholder becomes a quoted reference to its variable. No quoting protects
a value in the code of another interpreter, so only a value that needs none may go there.
Such a place is *exposed*, and such a value *inert*. In `sh -c 'echo {x}'`, any value is safe. In
`python -c 'print("{x}")'`, the value `a b` is inert, but `a"b` is refused.

A `Place` is a placeholder in a script. Its `quoting` is the token that opened the construct around
it, such as `<<'` for a quoted here-document. It has `code` if another interpreter parses it later.
"""

from __future__ import annotations

import re
import shlex
from functools import lru_cache
from typing import TYPE_CHECKING, Final

from maxwell.config.inline_code import is_shell, other_code_positions, script_positions
from maxwell.config.shell_syntax import Place, argument_places, places, quoting_at_end
from maxwell.config.tasks import PLACEHOLDER, variable_name
from maxwell.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from maxwell.config.tasks import TaskTemplate

_PLAIN_WORD: Final = re.compile(r"[\w./:+-]*")
_SPECIAL_IN_STRING: Final = re.compile(r"[\\$`@{}\n\r]")
"""Starts an escape or a substitution in the strings of some language, or ends their line."""


def with_variables(script: str, variables: Mapping[str, str]) -> str:
    """Replaces a judge's placeholders with quoted variables, so that the shell parses no value.

    >>> with_variables("check {id} {other}", {"MAXWELL_TASK_ID": "7"})
    'check "${MAXWELL_TASK_ID}" {other}'
    """
    names = {place.name: variable_name(place.name) for place in _script_places(script)}
    return _referring(script, {n: variables[v] for n, v in names.items() if v in variables})


def placeholder_variables(script: str) -> set[str]:
    """Returns the variables for which a judge's placeholders stand."""
    return {variable_name(place.name) for place in _script_places(script)}


def filled_command(tasks: TaskTemplate, words: Sequence[str], row: Sequence[str]) -> list[str]:
    """Returns a command with the values of a row.

    Raises:
        ConfigError: MX1006 as for `check_command_values` and `TaskTemplate.fill`.
    """
    values, scripts = tasks.values(row), script_positions(words)
    check_command_values(tuple(words), values)
    filled = tasks.fill(("" if n in scripts else word for n, word in enumerate(words)), row)
    # A wrapper such as `env -i` or `docker run` drops variables, and a shell drops those with
    # non-ASCII names. In those cases, the script starts by assigning the values itself.
    is_wrapped = len(scripts) > 1 or not (words and is_shell(words[0]))
    for position in scripts:
        script = words[position]
        names = dict.fromkeys(one.name for one in _script_places(script) if one.name in values)
        assignments = (
            f"{ascii_variable(variable_name(name))}={shlex.quote(values[name])}; "
            for name in names
            if is_wrapped or not name.isascii()
        )
        filled[position] = "".join(assignments) + _referring(script, values)
    return filled


def _referring(script: str, values: Mapping[str, str]) -> str:
    parts: list[str] = []
    end = 0
    for place in _script_places(script):
        if place.name in values:
            parts += script[end : place.start], _reference(place, values[place.name])
            end = place.end
    return "".join(parts) + script[end:]


def _reference(place: Place, value: str) -> str:
    variable = f"${{{ascii_variable(variable_name(place.name))}}}"
    match place.quoting:
        case "<<'" | "$'" if _is_inert(value, place):  # Neither expands variables.
            return value
        case "<<" | "((":
            return variable
        case "'" | '"' as quote:  # Closes the quotes, and opens them again after the variable.
            return f'{quote}"{variable}"{quote}'
        case _:
            return f'"{variable}"'


def exposes_values(words: tuple[str, ...], judge: str) -> bool:
    """Returns whether `check_command_values` or `check_judge_values` can refuse any value."""
    return bool(_exposed_in_command(words) or _whole_scripts(words) or _exposed_in_judge(judge))


def check_command_values(words: tuple[str, ...], values: Mapping[str, str]) -> None:
    """Raises `ConfigError` (MX1006) if a command would not get one of a task's values as text."""
    for place in _exposed_in_command(words):
        if place.name in values and not _is_inert(values[place.name], place):
            raise _not_text("command", place, values[place.name])
    for name in _whole_scripts(words):
        if name in values:
            raise ConfigError(
                f"command: the shell would run the value of {{{name}}} as code",
                code="MX1006",
                hint=f"if that is what you want, write sh -c {shlex.quote(f'eval {{{name}}}')}",
            )


@lru_cache(maxsize=8)
def _whole_scripts(words: tuple[str, ...]) -> list[str]:
    """Returns the placeholders that are all of a shell's script."""
    scripts = (PLACEHOLDER.fullmatch(words[n].strip()) for n in script_positions(words))
    return [found[1] for found in scripts if found]


def check_judge_values(script: str, values: Mapping[str, str]) -> None:
    """Like `check_command_values`, for a judge, which may run a column of tests as code."""
    for place in _exposed_in_judge(script):
        for name, value in values.items():
            if variable_name(name) == variable_name(place.name) and not _is_inert(value, place):
                raise _not_text("judge", place, value)


@lru_cache(maxsize=8)
def _exposed_in_judge(script: str) -> list[Place]:
    def is_meant_as_code(place: Place) -> bool:
        """Takes a placeholder outside strings as code, but in a shell only at a line's start."""
        if place.code is None or place.code.quote or place.quoting in {"<<'", "$'"}:
            return False
        return not (place.code.is_shell and place.words[-1].rpartition("\n")[2])

    return [place for place in _exposed(script) if not is_meant_as_code(place)]


@lru_cache(maxsize=8)
def _exposed_in_command(words: tuple[str, ...]) -> list[Place]:
    found = [place for n in sorted(script_positions(words)) for place in _exposed(words[n])]
    for position in sorted(other_code_positions(words)):
        if not PLACEHOLDER.fullmatch(words[position]):  # `python -c {program}` asks to run it.
            found += argument_places(words, position)
    return found


def _exposed(script: str) -> Iterator[Place]:
    """Yields the places in a script where a quoted variable does not protect a value."""
    return (one for one in _script_places(script) if one.code or one.quoting in {"((", "<<'", "$'"})


def _is_inert(value: str, place: Place) -> bool:
    """Returns whether a value means only itself at a place, without being quoted."""
    if place.quoting == "$'":
        quote = "'"
    elif place.quoting == "<<'" and place.code is None:
        return "\n" not in value and not re.match(place.closer, value)
    else:
        quote = place.code.quote if place.code else ""
    if not quote:
        return _PLAIN_WORD.fullmatch(value) is not None
    has_quote = quote in value or (place.quoting == "$'" and '"' in value)
    return not (has_quote or _SPECIAL_IN_STRING.search(value))


def _not_text(subject: str, place: Place, value: str) -> ConfigError:
    if place.code is not None:
        where = "inside the code of an interpreter"
        hint = f"pass it as a further argument, or have the code read {variable_name(place.name)}"
    elif place.quoting == "<<'":
        where, hint = "in a quoted here-document", "remove the quotes from its delimiter"
    else:
        where, hint = f"after {place.quoting}", "move it into an ordinary word"
    problem = f"{{{place.name}}} is {where}, where the value {value[:40]!r} would not stay text"
    return ConfigError(f"{subject}: {problem}", code="MX1006", hint=hint)


_script_places: Final = lru_cache(maxsize=8)(places)
"""Every job of a batch has the same scripts."""


def quoted_after(script: str, text: str) -> str:
    """Quotes text so that a shell reads it literally when it follows the start of a script."""
    quote, word = quoting_at_end(script), shlex.quote(text)
    return f"{quote}{word}{quote}" if quote in {"'", '"'} and word != text else word


def ascii_variable(variable: str) -> str:
    """Returns a unique name that a shell can expand."""
    if variable.isascii():
        return variable
    return "".join(c if c.isascii() else f"u{ord(c):06x}" for c in variable)
