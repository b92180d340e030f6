"""Reads `maxwell.toml`, with error messages that are safe to show on the console."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from maxwell.config.text_file import read_text
from maxwell.config.toml_file import read_toml
from maxwell.errors import ConfigError

if TYPE_CHECKING:
    from pathlib import Path

INVALID_CONFIG: Final = "MX2220"
REFERENCE_HINT: Final = "see `maxwell docs node-image-config`"
_ADDED_SUFFIXES: Final = (".txt", ".toml", ".rtf")
"""Extensions that editors append when they save a file under a new name."""
_PUBLIC_LINE: Final = re.compile(
    r"\s*(?:\[|(?:power|budget|name|cells|scheduler|keep|heat|show_token|port|listen|console"
    r"|interface|address|gateway|dns|ntp)\b[^=]*=?)[^=]*"
)
"""Matches a table header, or one setting whose value is not a secret."""
_POSSIBLE_SECRET: Final = re.compile(r"@|token\W*[\"'“”‘’]|[\w.~+/-]{16}")
"""Matches the remains of a URL or token that an editing mistake moved to such a line."""
_KEY: Final = re.compile(r"\s*([A-Za-z_]+)\s*=")
_LONG_WORD: Final = re.compile(r"[\w~+/-]{8,}")
_PLAIN_WORD: Final = re.compile(r"[A-Z]?[a-z]{0,12}|[A-Z]{1,12}")
"""Matches each part of a name such as `show_token` or `OPENAI_API_KEY`, but no random string."""
_WHAT: Final = "configuration file"


def read_config_file(path: Path) -> tuple[dict[str, object], str]:
    """Returns the tables and the text of the configuration file.

    Raises:
        ConfigError: the file is missing, is not valid TOML or was saved under another name.
    """
    check_file_name(path)
    text = read_text(path, what=_WHAT, such_as=path.name, too_long=REFERENCE_HINT)
    try:
        return read_toml(
            path, what=_WHAT, such_as=path.name, too_long=REFERENCE_HINT, form=REFERENCE_HINT
        )
    except ConfigError as error:
        raise hide_random_strings(_hide_quoted_line(error, path, text), path, text) from None


def check_file_name(path: Path) -> None:
    """Raises `ConfigError` if a file is missing, or an editor has saved a renamed copy of it."""
    try:
        names = {entry.name.lower(): entry.name for entry in path.parent.iterdir()}
    except OSError:
        names = {}
    copies = [path.name + suffix for suffix in _ADDED_SUFFIXES]
    exists = path.exists()
    if not exists:
        copies += [path.stem + ".txt", path.stem]
    for copy in filter(None, (names.get(name.lower()) for name in copies)):
        action = f"delete the outdated file, and name the other {path.name}"
        raise ConfigError(
            f"found both {path} and {copy}" if exists else f"found {copy} instead of {path}",
            hint=f"{action if exists else f'rename it to {path.name}'}; Windows hides file "
            "extensions unless you enable them in the View menu",
        )
    if not exists:
        hint = "maxwell.toml and the files that it names belong together on the boot partition"
        raise ConfigError(f"{path} does not exist", hint=hint)


def as_config_error(error: ConfigError) -> ConfigError:
    """Returns the error and its related errors with this file's code and manual page."""
    first, *others = (
        ConfigError(
            each.message,
            code=INVALID_CONFIG,
            hint=REFERENCE_HINT if not each.hint or "fleet-file" in each.hint else each.hint,
        )
        for each in (error, *error.more)
    )
    return first.with_more(others)


def hide_random_strings(error: ConfigError, path: Path, text: str) -> ConfigError:
    """Hides the file's random-looking strings in errors, which may quote a misplaced secret."""

    def hide_word(match: re.Match[str]) -> str:
        word = match[0]
        is_plain = all(map(_PLAIN_WORD.fullmatch, re.split(r"[_/-]", word)))
        # The first character may be the end of an escape sequence.
        return word if is_plain or word[1:] not in text else "(hidden)"

    def hide(message: str) -> str:
        return str(path).join(_LONG_WORD.sub(hide_word, part) for part in message.split(str(path)))

    first, *others = (
        ConfigError(hide(each.message), code=each.code, hint=each.hint and hide(each.hint))
        for each in (error, *error.more)
    )
    return first.with_more(others)


def _hide_quoted_line(error: ConfigError, path: Path, text: str) -> ConfigError:
    """Removes the quoted line from a syntax error, unless it is known to contain no secret."""
    found = re.match(rf"{re.escape(str(path))}:(\d+): invalid TOML: ", error.message)
    if found is None:
        return error
    line = text.split("\n")[int(found[1]) - 1]
    if _PUBLIC_LINE.fullmatch(line) and not _POSSIBLE_SECRET.search(line):
        return error
    # The message ends with the first 64 characters of the line.
    start = error.message.rfind(f": {line.strip()[:64]}")
    message = error.message[:start] if start >= found.end() else f"{found[0]}syntax error"
    key = _KEY.match(line)
    if key is not None:
        message += f": {key[1][:64]} = (hidden)"
    return ConfigError(message, hint=error.hint)
