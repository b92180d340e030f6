"""Recognizes secrets among a batch's variables, and in the text of its options."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterable

SECRET_NAME: Final = re.compile(
    r"(?i)(?:(?:^|_)(?:keys?|(?:ssh)?pass|auth|grant|cookie|pat|headers|dsn|webhook)"
    r"|_pwd|apikeys?|token|secrets?|pass(?:word|wd|phrase)|credentials?)(?:_|$)"
)
SECRET_VALUE: Final = re.compile(
    r"://[^/\s]*@|^sk-|PRIVATE KEY-----|(?i:(?:password|accountkey|accesskey)=)"
)
"""Matches a URL or a connection string with credentials, and most providers' and private keys."""

REDACTED: Final = "***"
SECRET_LENGTH_MIN: Final = 7
"""Shorter keys are often placeholders such as `ollama`, which are also ordinary words."""
SECRET_FORMS: Final = re.compile(
    r"""
      (?<=://) [^/\s]+ (?=@)                                  # the credentials of a URL
    | (?<=Bearer\ ) [\w.~+/=-]{7,}
    | (?<![^\W_]) (?:sk-|xai-|glpat-|xox[a-z]-|github_pat_|AIza) [\w-]{7,}
    | \b (?:hf_|gsk_|gh[opsur]_|AKIA|ASIA) [A-Za-z0-9]{16,}
    | -----BEGIN[A-Z\ ]*PRIVATE\ KEY----- .*? (?:PRIVATE\ KEY-----|\Z)
    """,
    re.VERBOSE | re.DOTALL,
)
SECRET_FORM_CONTEXTS: Final = ("://", "Bearer ")
SECRET_FORM_STARTS: Final = (
    "sk-", "xai-", "glpat-", "xox", "github_pat_", "AIza", "hf_", "gsk_", "gho_", "ghp_", "ghs_",
    "ghu_", "ghr_", "AKIA", "ASIA", "-----BEGIN",
)  # fmt: skip
"""Every match of `SECRET_FORMS` has one of these starts, or follows one of those contexts."""
_LABEL: Final = re.compile(
    r"""
    (?<![\w${-])
    (?: (?P<name>[\w-]+) (?:\\?["']\]?)? \ * [=:](?!=) \ *    # NAME=, or "name": as in JSON
      | (?P<flag>-[\w-]+) [\s\\]*\s (?!-)
    )
    """,
    re.VERBOSE,
)
_VALUE: Final = re.compile(
    r"""
    (?i:(?:bearer|basic|token)\ )?
    (?: \\?" ([^"]*?) \\?" | '([^']*)' | ([^\s"';&|]+) )
    """,
    re.VERBOSE,
)
_REFERENCE: Final = re.compile(r"\$[A-Z_][A-Z0-9_]*|\$?\{[\w .-]+\}")
"""Matches a variable or a placeholder, which shows only where a secret comes from."""
_FLAG: Final = re.compile(r"-[\w-]+")
_USER_FLAGS: Final = ("-u", "--user")
"""As in curl, they may take `USER:PASSWORD`."""
_CAMEL_CASE: Final = re.compile(r"(?<=[a-z])(?=[A-Z])")


def secret_variables(variables: Iterable[tuple[str, str]]) -> list[tuple[str, str]]:
    """Returns the variables whose name or value marks them as a secret."""
    return [
        (name, value)
        for name, value in variables
        if not _REFERENCE.fullmatch(value)
        if SECRET_NAME.search(name) or SECRET_VALUE.search(value)
    ]


class Redactor:
    """Hides the values of secret variables, and text whose form or label marks it as a secret."""

    def __init__(self, variables: Iterable[tuple[str, str]]) -> None:
        secrets = {one for _, one in secret_variables(variables) if len(one) >= SECRET_LENGTH_MIN}
        self._secrets = sorted(secrets, key=len, reverse=True)

    def text(self, text: str) -> str:
        """Returns an argument or a shell command without its secrets."""
        return _without_labelled(self.output(text))

    def output(self, text: str) -> str:
        """Like `text`, but ignores labels, which in output are often names such as `KeyError`."""
        for secret in self._secrets:
            text = text.replace(secret, REDACTED)
        return SECRET_FORMS.sub(REDACTED, text)

    def words(self, words: Iterable[str]) -> list[str]:
        """Returns a command's arguments without their secrets."""
        redacted: list[str] = []
        previous = ""
        for word in words:
            name, _, value = word.partition("=")
            is_value = _FLAG.fullmatch(previous) and not word.startswith("--")
            if is_value and _is_secret(previous, word):
                redacted.append(REDACTED)
            elif _FLAG.fullmatch(name) and _is_secret(name, value):
                redacted.append(f"{name}={REDACTED}")
            else:
                redacted.append(self.text(word))
            previous = word
        return redacted


def _without_labelled(text: str) -> str:
    pieces: list[str] = []
    copied = 0
    for label in _LABEL.finditer(text):
        name = label["name"] or label["flag"]
        if label.start() < copied or not _may_label_secret(name):
            continue
        value = _VALUE.match(text, label.end())
        if value and value.lastindex and _is_secret(name, value[value.lastindex]):
            pieces += [text[copied : value.start(value.lastindex)], REDACTED]
            copied = value.end(value.lastindex)
    return "".join([*pieces, text[copied:]])


def _may_label_secret(label: str) -> bool:
    if label in _USER_FLAGS or label.lower().endswith("authorization"):
        return True
    name = _CAMEL_CASE.sub("_", label).replace("-", "_")
    return bool(SECRET_NAME.search(name) or SECRET_VALUE.search(f"{name}="))


def _is_secret(label: str, value: str) -> bool:
    if not value or _REFERENCE.fullmatch(value):
        return False
    return ":" in value if label in _USER_FLAGS else _may_label_secret(label)
