"""Refuses placeholders and variables that name no column, in a job and in its judge alike.

Braces also occur in code. `_first_mistake` ignores those in a comment, in another tool's syntax or
around a script's own variable. Doubtful ones count only if they nearly match a known name.

A `Place` is a name in braces in a script. Its `quoting` is the shell's open quote, or `#` in a
comment. Its `words` are its command so far, and it has `code` inside `python -c` and the like.
"""

from __future__ import annotations

import os
import re
from itertools import islice
from typing import TYPE_CHECKING, Final

from maxwell.client.task_lists.placeholders import NAME_IN_BRACES, VARIABLE, is_assigned, is_named
from maxwell.client.task_lists.rows import task_error
from maxwell.config.inline_code import script_positions
from maxwell.config.shell_syntax import argument_places, places
from maxwell.config.tasks import ITEM_PATH, VARIABLE_PREFIX, column_variables, variable_name
from maxwell.errors import choices_hint, near_miss

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from maxwell.config.shell_syntax import Place
    from maxwell.config.tasks import TaskTemplate

_NAMES_MAX: Final = 64
"""Limit on the unknown names that are examined in a text, since each needs a scan of it."""
_PROGRAMS_WITH_BRACES: Final = frozenset(
    {"awk", "gawk", "mawk", "jq", "yq", "sed", "xargs", "find", "parallel"}
)
_AWK_STATEMENT: Final = re.compile(r" ?(print|printf|exit|next|getline)\b")
_OTHER_SYNTAX: Final = re.compile(r"""([%@{]|\w\^|\\\w*|\b(jq|yq|sed)( +-[\w-]+)* +["']?)\Z""")
"""Precedes braces that belong to curl, Jinja, git, LaTeX, a regular expression, jq or sed."""
_FORMATTED_STRING: Final = re.compile(r"""\br?[fF]r?["']|\.format""")
_CONTEXT_LENGTH: Final = 80


def check_command(words: Sequence[str], tasks: TaskTemplate) -> None:
    """Raises `ConfigError` (MX1006) for braces in a command that look like a placeholder."""
    scripts = script_positions(words)
    for position, word in enumerate(words):
        is_script = position in scripts
        found = places(word) if is_script else argument_places(words, position)
        unknown = (place for place in found if not tasks.is_in(f"{{{place.name}}}"))
        if place := _first_mistake(word, unknown, tasks, " ".join(words)):
            literal = _literal(place) if is_script else f"\\{{{place.name}\\}} inside sh -c"
            raise _unknown("command", place.name, tasks, literal)
    if not any(is_named(column, "\0".join(words)) for column in tasks.columns):
        _check_positional(words, tasks)


def check_judge(script: str, tasks: TaskTemplate) -> None:
    """Like `check_command`. A judge's placeholders ignore case and punctuation, as variables do."""
    variables = {*map(variable_name, [*tasks.columns, *tasks.provided])}
    unknown = (place for place in places(script) if variable_name(place.name) not in variables)
    if place := _first_mistake(script, unknown, tasks, script):
        raise _unknown("judge", place.name, tasks, _literal(place))


def check_settings(settings: Mapping[str, str], tasks: TaskTemplate) -> None:
    """Checks a job's variables or directory, by their names.

    A variable often holds another program's template, such as `{level} {message}`, so braces in
    it count only if they stand alone, are close to a column, or are beside a placeholder.
    """
    known = [*tasks.columns, *tasks.provided]
    for subject, text in settings.items():
        unknown = (
            place
            for place in islice(argument_places([text], 0), _NAMES_MAX)
            if place.name not in known
            and (text == f"{{{place.name}}}" or tasks.is_in(text) or near_miss(place.name, known))
        )
        if place := _first_mistake(text, unknown, tasks, text):
            raise _unknown(subject, place.name, tasks)


def _first_mistake(
    text: str, unknown: Iterable[Place], tasks: TaskTemplate, whole: str
) -> Place | None:
    """Returns the first `unknown` place in `text` that was probably meant as a placeholder.

    `text` is one argument, script or setting, and `whole` the entire command that contains it.
    """
    known = [*tasks.columns, *tasks.provided]
    for place in islice((one for one in unknown if _is_name(one.name, tasks)), _NAMES_MAX):
        item = ITEM_PATH.fullmatch(place.name)
        name = item[1] if item else place.name.strip()
        before = text[max(0, place.start - _CONTEXT_LENGTH) : place.start]
        if place.quoting == "#" or _is_other_syntax(place, before, whole):
            continue
        # Unquoted at the start of a shell's word, the braces cannot be the script's variable.
        is_word = place.quoting == "" and place.code is None and not place.words[-1]
        if is_assigned(name, text) and not is_word:
            continue
        is_doubtful = before[-1:].isalnum() or " " in place.name or _may_be_code(place, text)
        # A short name, such as a loop's `i`, is close to `id` by chance.
        if not is_doubtful or (len(name) > 2 and near_miss(name, known)):
            return place
    return None


def _is_name(name: str, tasks: TaskTemplate) -> bool:
    if item := ITEM_PATH.fullmatch(name):
        return item[1] in tasks.columns
    return NAME_IN_BRACES.fullmatch(f"{{{name}}}") is not None


def _is_other_syntax(place: Place, before: str, whole: str) -> bool:
    is_awk = "awk" in whole and _AWK_STATEMENT.match(place.name)
    is_xargs_marker = re.search(rf"""-I ?["']?\{{{re.escape(place.name)}\}}""", whole)
    return bool(is_awk or is_xargs_marker or _OTHER_SYNTAX.search(before))


def _may_be_code(place: Place, text: str) -> bool:
    """Returns whether the braces may be a language's own, as in an f-string or awk's program."""
    if place.code is not None:
        return not place.code.is_shell and (
            not place.code.quote or _FORMATTED_STRING.search(text) is not None
        )
    return _has_own_braces(place.words[:-1])


def _has_own_braces(words: Iterable[str]) -> bool:
    return not _PROGRAMS_WITH_BRACES.isdisjoint(map(os.path.basename, words))


def _check_positional(words: Sequence[str], tasks: TaskTemplate) -> None:
    """Refuses the `{}` and `{1}` of GNU Parallel, in a command that gets no other value."""
    for position, word in enumerate(words):
        if re.fullmatch(r"\{\d*\}", word) and not _has_own_braces(words[:position]):
            is_json = word == "{}" and words[position - 1].startswith("--")
            if not is_json:
                hint = f"{choices_hint('', tasks.columns)} (a table's first row names its columns)"
                raise task_error("command", f"{word} is not a column of the tasks", hint)


def _literal(place: Place) -> str:
    """Returns how to write the braces so that they are no placeholder, such as `{name''}`."""
    if place.quoting in {"'", '"'}:
        return f"{{{place.name}{place.quoting * 2}}}"
    return f"\\{{{place.name}\\}}" if not place.quoting else ""


def _unknown(subject: str, name: str, tasks: TaskTemplate, literal: str = "") -> Exception:
    known = [*tasks.columns, *tasks.provided]
    hint = choices_hint(name.strip(), known if near_miss(name.strip(), known) else tasks.columns)
    if ITEM_PATH.fullmatch(name):
        hint = "an item of a column must exist in its JSON, and be a whole argument or variable"
    if literal:
        hint += f" (for literal braces, write {literal})"
    return task_error(subject, f"{{{name}}} is not a column of the tasks", hint)


def variable_warnings(subject: str, text: str, tasks: TaskTemplate) -> Iterator[str]:
    """Refuses an unset variable that is misspelt or the only value, and warns of the others."""
    has_values = any(is_named(name, text) for name in tasks.columns if name != tasks.id_column)
    known = {*column_variables(tasks.columns), *map(variable_name, tasks.provided)}
    endings = [name.removeprefix(VARIABLE_PREFIX) for name in known]
    for name in sorted(set(VARIABLE.findall(text)) - known)[:_NAMES_MAX]:
        problem = f"the tasks do not set {name}"
        ending = near_miss(name.removeprefix(VARIABLE_PREFIX), endings)
        hint = choices_hint(VARIABLE_PREFIX + ending if ending else "", known)
        is_expanded = re.search(rf"\$({name}\b|\{{{name}\}})", text) and f"{name}=" not in text
        if is_expanded and (ending or not has_values):
            raise task_error(subject, problem, hint)
        yield f"{subject}: {problem}; {hint}"
