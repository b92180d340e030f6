"""Collects a batch's secrets, paths and judge-only columns from each of its submissions."""

from __future__ import annotations

import os
import re
import secrets
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import unquote

from msgspec.structs import replace

from maxwell.config.redaction import (
    REDACTED,
    SECRET_FORMS,
    SECRET_LENGTH_MIN,
    Redactor,
    secret_variables,
)
from maxwell.gateway.engine.bypass.bypass_detection import env_files, read_regular_file
from maxwell.runtimes.ignored_secrets import FILE_BYTES_MAX, secrets_of_env_file

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from maxwell.records.private_terms import PrivateTerms

RUN_LABEL: Final = "$RUN"
_PROJECT_LABEL: Final = "$PROJECT"
_HOME_LABEL: Final = "~"
_FOLDER_OPTIONS: Final = ("project_folder", "folder", "judge_folder")
_WORD_OPTIONS: Final = ("command", "args", "judge", "escalate")
OPTIONS: Final = (*_FOLDER_OPTIONS, *_WORD_OPTIONS, "judge_only")
"""The options of a process, besides `env`, that `with_process` reads."""
_PASSWORD: Final = re.compile(
    r"://[^/\s:]*:([^/\s]+)@|(?i:password|accountkey|accesskey)=([^\s;&]+)"
)
"""Captures the secret in `scheme://user:secret@host`, or in `Password=secret;`."""
_KEY_LINE: Final = re.compile(r"^[A-Za-z0-9+/=]{40,}$", re.MULTILINE)
_CREDENTIAL_NAME: Final = re.compile(r"(?i)(?:pass(?:word|wd|phrase)?|pwd|secret|token|api_?key)$")
_PLACEHOLDER: Final = re.compile(
    r"(?i)true|false|none|null|auto|empty|unused|dummy|fake|test|ollama"
)
_LETTERS_AND_DIGITS: Final = re.compile(r"[^\W\d]\d|\d[^\W\d]")
_OF_OPTION: Final = "a secret in the batch's options"


def with_process(
    terms: PrivateTerms, process: Mapping[str, Any], vary: Mapping[str, Sequence[str]]
) -> PrivateTerms:
    """Adds the options of a submission, and its values of `--vary`."""
    terms = with_variables(terms, process.get("env", {}))
    lists = [process.get(key) or () for key in _WORD_OPTIONS]
    for words in ([one] if isinstance(one, str) else one for one in (*lists, *vary.values())):
        terms = with_hidden_parts(terms, words, Redactor(()).words(words))
    for key in _FOLDER_OPTIONS:
        folder = str(process.get(key) or "")
        if "{" in folder:
            folder = os.path.dirname(folder.partition("{")[0])
        if folder.count("/") > 1:  # Names such as /tmp and /work say nothing about the author.
            terms = with_path(terms, folder, _PROJECT_LABEL)
    columns = dict.fromkeys([*terms.judge_only, *process.get("judge_only", ())])
    return replace(terms, judge_only=tuple(columns))


def with_variables(terms: PrivateTerms, variables: Mapping[str, str]) -> PrivateTerms:
    """Adds the secrets of an environment, and its home directory."""
    terms = _with_values(terms, secret_variables(variables.items()))
    return with_path(terms, variables.get("HOME", ""), _HOME_LABEL)


def with_env_files(terms: PrivateTerms, process: Mapping[str, Any], base: str) -> PrivateTerms:
    """Adds the secrets of the `.env` files that a job may load or print, as they are now.

    They are those in and above its directories and `base`, and beside its scripts.
    """
    folders = {os.path.join(base, process.get(key) or "") for key in _FOLDER_OPTIONS}
    argv = [str(word) for word in process.get("command") or ()]
    for path in {path for one in {base, *folders} for path in env_files(Path(one), argv)}:
        with suppress(OSError):
            data = read_regular_file(path, FILE_BYTES_MAX) or b""
            terms = _with_values(terms, secrets_of_env_file(data))
    return terms


def with_hidden_parts(
    terms: PrivateTerms, words: Iterable[str], redacted: Iterable[str]
) -> PrivateTerms:
    """Adds the parts of some words that their redacted forms hide."""
    hidden: list[str] = []
    for word, shown in zip(words, redacted, strict=True):
        pattern = "(.*?)".join(map(re.escape, shown.split(REDACTED)))
        if word != shown and (match := re.fullmatch(pattern, word, re.DOTALL)):
            hidden += match.groups()
    return _with_secrets(terms, ((_OF_OPTION, text) for text in hidden if REDACTED not in text))


def with_path(terms: PrivateTerms, path: str, label: str) -> PrivateTerms:
    """Adds an absolute path, also without its links."""
    if not path.startswith("/"):
        return terms
    forms = dict.fromkeys((os.path.normpath(path), os.path.realpath(path)), label)
    return replace(terms, paths=forms | terms.paths)


def _with_values(terms: PrivateTerms, variables: Iterable[tuple[str, str]]) -> PrivateTerms:
    named = ((f"the value of {name}", part) for name, value in variables for part in _parts(value))
    return _with_secrets(terms, named)


def _parts(value: str) -> Iterator[str]:
    """Yields a value, and the credentials in it, which a program may print by themselves."""
    yield value
    yield from SECRET_FORMS.findall(value)
    for password in map("".join, _PASSWORD.findall(value)):
        yield from (password, unquote(password))
    yield from _KEY_LINE.findall(value)


def _is_setting(name: str, text: str) -> bool:
    """A short word or number, as in `SORT_KEY=name`, is a secret only under a credential's name."""
    if len(text) >= SECRET_LENGTH_MIN or _LETTERS_AND_DIGITS.search(text):
        return False
    return bool(_PLACEHOLDER.fullmatch(text)) or not _CREDENTIAL_NAME.search(name)


def _with_secrets(terms: PrivateTerms, named: Iterable[tuple[str, str]]) -> PrivateTerms:
    terms = replace(terms, salt=terms.salt or secrets.token_bytes(16))
    known = {one.digest: one for one in terms.secrets}
    for name, text in named:
        if not _is_setting(name, text) and (one := terms.fingerprint(name, text)):
            known.setdefault(one.digest, one)
    return replace(terms, secrets=tuple(known.values()))
