"""Parses `.env` files in the syntax of python-dotenv and Docker Compose.

python-dotenv's own parser is not used: it takes quadratic time on some input, does not bound
interpolation, and rejects or misreads Compose's forms. The tests compare the two parsers.

`read_env_file` is strict, and matches one `_STATEMENT`, such as `export A="b" # c`, at a time.
`find_assignments` is lenient, so its `_ASSIGNMENT` also finds `# A=b`, `set A=b` and `$env:A=b`.
A shell reads `export A=1 B=2` as two variables, and python-dotenv as one. `_further_exports` splits
such a line as a shell would, so that `read_env_file` refuses it and `find_assignments` finds `B`.
"""

from __future__ import annotations

import os
import re
from collections import ChainMap
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.config.text_file import decode_text
from maxwell.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence
    from pathlib import Path

ENV_FILE_BYTES_MAX: Final = 1 << 20
"""Limit on the file, and on all its variables after interpolation."""
VARIABLE_BYTES_MAX: Final = (128 << 10) - 1
"""Linux's limit on one `NAME=value` string."""
_NESTING_MAX: Final = 16

_SPACE: Final = r"[^\S\r\n]"
_NAME: Final = rf"(?:export{_SPACE}++(?=[\w']))?'?(?P<name>[\w.\[\]-]++)'?{_SPACE}*+"
_SEPARATOR: Final = rf"(?:=|:(?!\S)){_SPACE}*+"
_QUOTED: Final = r"""'(?>\\.|[^'\\])*+'|"(?>\\.|[^"\\])*+\""""
_UNQUOTED: Final = rf"(?>{_SPACE}*+(?!(?<=\s)#)\S++)*+"  # Up to a `#` that follows a space.
_LINE_END: Final = rf"{_SPACE}*+(?:#[^\r\n]*+)?(?![^\r\n])"
_IGNORED: Final = re.compile(r"(?>[\s\ufeff]++|#[^\n]*+)*+")
_STATEMENT: Final = re.compile(
    rf"{_NAME}(?:{_SEPARATOR}(?P<value>{_QUOTED}|(?!['\"“”„‘’]){_UNQUOTED}))?{_LINE_END}", re.DOTALL
)
_ASSIGNMENT: Final = re.compile(
    rf"(?<![^\r\n])(?P<indent>(?>{_SPACE}|[#\ufeff])*+)(?:(?i:set |declare -x |\$env:))?"
    rf"{_NAME}[=:]{_SPACE}*+(?=(?P<value>(?:{_QUOTED})(?={_LINE_END})|{_UNQUOTED}))",
    re.DOTALL,
)
_HEAD: Final = re.compile(_NAME)
_EXPORT: Final = re.compile(rf"export{_SPACE}++'?\w++'?=")
_WORD_PART: Final = (
    r"""\\[^\r\n]?|'[^'\r\n]*+'?|"(?>\\[^\r\n]|[^"\\\r\n])*+"?|`[^`\r\n]*+`?"""
    r"|\$\{[^}\r\n]*+\}?|\$\([^)\r\n]*+\)?|[^\s;&]"
)
_NEXT_WORD: Final = re.compile(
    rf"(?P<gap>(?>{_SPACE}|[;&])++)(?!#)(?P<export>export{_SPACE}++)?"
    rf"(?:(?P<name>[A-Za-z_]\w*+)=)?(?P<value>(?>{_WORD_PART})*+)"
)
"""A shell word with the separator before it."""
_FIRST_WORD: Final = re.compile(rf"(?>{_WORD_PART})*+")
_CONTINUED_EXPORT: Final = re.compile(
    rf"{_EXPORT.pattern}{_UNQUOTED}(?:(?<=\s\\)|(?<=\\)\r?\n{_SPACE}++[^\s#])"
)
"""A final backslash that is not part of a value such as a Windows directory."""
# Splits a value into `${NAME}`, the start of `${NAME:-…}`, `$NAME`, escapes and other text.
_TOKEN: Final = re.compile(
    r"\$\{(?P<braced>[\w.]++)(?:\}|(?P<operator>:?[-+?]))|\$(?P<bare>\w++)|\$\$|\\.|[^$\\}]++|.",
    re.DOTALL,
)
_ESCAPES: Final = {
    f"\\{letter}": character
    for letter, character in zip("\\'\"$abfnrtv", "\\'\"$\a\b\f\n\r\t\v", strict=True)
}


class Assignment(NamedTuple):
    """A line that looks like `NAME=value`."""

    name: str
    value: str
    """The value without quotes, before interpolation."""
    span: tuple[int, int]
    """Position of the value in the text, quotes included."""
    is_comment: bool


def find_assignments(text: str) -> Iterator[Assignment]:
    """Yields every line that looks like an assignment, in linear time, to search for secrets.

    This includes malformed lines, commented-out lines and lines inside a multi-line value.
    """
    for match in _ASSIGNMENT.finditer(text):
        value, is_comment = match["value"].strip("'\""), "#" in match["indent"]
        yield Assignment(match["name"], value, match.span("value"), is_comment)
        for word in _further_exports(text, match.end("indent"), match.end("name")):
            if word["name"]:
                value = word["value"].strip("'\"")
                yield Assignment(word["name"], value, word.span("value"), is_comment)


def _further_exports(text: str, start: int, name_end: int) -> Iterator[re.Match[str]]:
    """Yields the words after the first that a shell would pass to `export` on the line at `start`.

    Without `export`, `A=x B=y` is one variable, as in Docker and python-dotenv.
    """
    first = _FIRST_WORD.match(text, name_end + 1) if text.startswith("=", name_end) else None
    is_export = _EXPORT.match(text, start) is not None
    word = first
    while word and (word := _NEXT_WORD.match(text, word.end())):
        is_export |= bool(word["export"] and word["gap"].strip())
        # `export A=x;B=y` is more likely a connection string than two commands.
        if is_export and (word["export"] or word["gap"][-1].isspace()):
            yield word


def read_env_file(path: Path) -> dict[str, str]:
    """Returns the variables that a `.env` file or a pipe defines.

    References resolve to earlier lines first, then to this process's environment. A name without
    `=` takes its value from the environment, as with `docker run --env-file`.

    Raises:
        ConfigError: MX1002 when the file is unreadable, too large or malformed. The message names
            the file and the line, and never contains a value.
    """
    text = _read(path)
    variables: dict[str, str] = {}
    scope = ChainMap(variables, dict(os.environ))
    position = total_bytes = 0
    while (ignored := _IGNORED.match(text, position)) and ignored.end() < len(text):
        start = ignored.end()
        try:
            statement = _STATEMENT.match(text, start)
            if statement is None or not (statement["value"] or "").startswith(("'", '"')):
                _check_single(text, start)
            if statement is None:
                raise ValueError(_syntax_error(text[start:]))
            position = statement.end()
            name, source = statement["name"], statement["value"]
            if source is None and not name.isidentifier():
                raise ValueError("expected NAME=value")  # such as a key pasted on its own line
            value = scope.get(name) if source is None else _evaluate(source, scope)
            if value is None:
                continue
            size_bytes = len(f"{name}={value}".encode(errors="surrogateescape"))
            total_bytes += size_bytes
            _check_size(size_bytes)
            if total_bytes > ENV_FILE_BYTES_MAX:
                raise ValueError("the variables expand to more than 1 MiB")
            variables[name] = value
        except ValueError as error:
            line = text.count("\n", 0, start) + 1
            raise ConfigError(
                f"{path}:{line}: {error}",
                code="MX1002",
                hint="write one NAME=value per line; a value in single quotes is not interpolated",
            ) from None
    return variables


def _read(path: Path) -> str:
    try:
        with path.open("rb") as file:
            data = file.read(ENV_FILE_BYTES_MAX + 1)
        if len(data) > ENV_FILE_BYTES_MAX:
            raise OSError("larger than 1 MiB")
    except OSError as error:
        raise ConfigError(
            f"failed to read environment file {path}: {error.strerror or error}",
            code="MX1002",
            hint="specify a file of NAME=value lines, such as .env",
        ) from error
    try:
        return decode_text(data, name=str(path))
    except ConfigError as error:
        # The offending byte may be part of a secret.
        message = re.sub(r"(at byte \d+): b.+$", r"\1", error.message)
        raise ConfigError(message, code=error.code, hint=error.hint) from None


def _check_single(text: str, start: int) -> None:
    """Rejects a line that sets several variables in a shell, but only one in python-dotenv."""
    head = _HEAD.match(text, start)
    words = _further_exports(text, start, head.end("name")) if head else ()
    if _CONTINUED_EXPORT.match(text, start) or any(word["name"] for word in words):
        raise ValueError(
            "`export` with several variables or a continued line; put each variable on its own "
            "line, or quote the value"
        )


def _syntax_error(text: str) -> str:
    """Describes the malformed statement at the start of `text` without quoting it."""
    head = re.match(_NAME + _SEPARATOR, text)
    if head is None:
        return "expected NAME=value"
    if text[head.end()] not in "'\"":
        return "the value starts with a typographic quote; use a straight quote"
    if re.match(_QUOTED, text[head.end() :], re.DOTALL):
        return "missing closing quote, or unexpected text after it"
    return "missing closing quote"


def _check_size(size_bytes: int) -> None:
    if size_bytes > VARIABLE_BYTES_MAX:
        raise ValueError("the variable is larger than 128 KiB")


def _evaluate(source: str, scope: Mapping[str, str]) -> str:
    if source.startswith("'"):
        return re.sub(r"\\([\\'])", r"\1", source[1:-1])
    if source.startswith('"'):
        return _interpolate(_TOKEN.finditer(source[1:-1]), scope)
    return _interpolate(_TOKEN.finditer(source.replace("\\", "\\\\")), scope)


def _interpolate(
    tokens: Iterator[re.Match[str]], scope: Mapping[str, str] | None, depth: int = 0
) -> str:
    """Expands the variable references in `tokens` with the values in `scope`.

    Inside a `${...}` reference (`depth` > 0), stops at its closing brace. If `scope` is None,
    consumes the tokens without looking up variables.
    """
    if depth > _NESTING_MAX:
        raise ValueError(f"references are nested more than {_NESTING_MAX} levels deep")
    parts: list[str] = []
    length = 0
    for token in tokens:
        if depth and token[0] == "}":
            return "".join(parts)
        if token["braced"]:
            part = _resolve(token, tokens, scope, depth + 1)
        elif token["bare"] and scope is not None:
            # An undefined `$word` is more likely part of a password than a reference.
            part = scope.get(token["bare"], token[0])
        else:
            part = _ESCAPES.get(token[0], token[0])
        parts.append(part)
        length += len(part)
        _check_size(length)
    if depth:
        raise ValueError("missing closing brace")
    return "".join(parts)


def _resolve(
    reference: re.Match[str],
    tokens: Iterator[re.Match[str]],
    scope: Mapping[str, str] | None,
    depth: int,
) -> str:
    """Expands `${NAME}`, `${NAME:-default}`, `${NAME:+alternative}` or `${NAME:?message}`."""
    name, operator = reference["braced"], reference["operator"]
    value = None if scope is None else scope.get(name)
    if operator:
        is_set = bool(value) if operator.startswith(":") else value is not None
        if operator.endswith("+" if is_set else "-"):  # The text after the operator is the result.
            return _interpolate(tokens, scope, depth)
        _interpolate(tokens, None, depth)  # Skips the unused text up to the closing brace.
        if operator.endswith("?") and not is_set and scope is not None:
            raise ValueError(f"required variable {name[:80]} is not set")
    return value or ""


def files_to_mask(files: Sequence[str], base: str | None = None) -> list[str]:
    """Returns the real paths of the `--env-file` arguments that are regular files.

    With `base`, they are relative to that directory, so that they also apply to a copy of it.
    """
    paths = [path for path in map(os.path.realpath, files) if os.path.isfile(path)]
    return paths if base is None else [os.path.relpath(p, os.path.realpath(base)) for p in paths]
