"""Finds the real keys of routable providers in variables of any name."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from maxwell.gateway.engine.bypass.bypass_detection import is_provider_key
from maxwell.gateway.shared.aws_settings import SIGNING_VARIABLES
from maxwell.gateway.shared.environment import SKIP_VARIABLE
from maxwell.gateway.shared.providers import known_providers, listed_names

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

_NAMES: Final = re.compile(
    r"(?:^|_)(?:(?P<azure>AZURE_OPEN_?AI)|(?P<openai>OPEN_?AI|CODEX)|(?P<anthropic>ANTHROPIC|CLAUDE)"
    r"|(?P<gemini>GEMINI|GOOGLE_(?:GEN|GENERATIVE_)?AI)|(?P<bedrock>BEDROCK)|(?P<groq>GROQ)"
    r"|(?P<cerebras>CEREBRAS)|(?P<openrouter>OPEN_?ROUTER)|(?P<deepseek>DEEPSEEK)"
    r"|(?P<mistral>MISTRAL|CODESTRAL)|(?P<together>TOGETHER(?:AI)?)|(?P<xai>XAI|GROK))_"
)
_OTHER_SERVICES: Final = re.compile(
    r"(?:^|_)(?:AWS|GH|GITHUB|GITLAB|HF|JIRA|LINEAR|NOTION|NPM|PYPI|SEARCH|SLACK|STORAGE)_"
)
"""A name such as `CLAUDE_GITHUB_TOKEN` says who uses the key of another service."""
_FORMS: Final = re.compile(
    r"(?<![\w-])(?:(?P<anthropic>sk-ant-)|(?P<openai>sk-(?:proj|svcacct|admin)-)"
    r"|(?P<openrouter>sk-or-)|(?P<groq>gsk_)|(?P<cerebras>csk-)|(?P<xai>xai-(?=[^\W_]{40})))[\w-]{20,}"
)
"""Google's keys are missing, because those for its other services look the same."""
_COLUMN_PREFIX: Final = "MAXWELL_TASK_"  # These hold a task's data, which may look like a key.
_KEY_NAME: Final = re.compile(r"KEY|TOKEN", re.IGNORECASE)
_DISTINCT_LENGTH_MIN: Final = 12
"""A shorter key, such as `lm-studio`, is a placeholder that other text may contain by chance."""
_COPY_LENGTH_MIN: Final = 7


class RealKeys:
    """The keys among `variables`, other than those of the providers that `environ` skips.

    Attributes:
        providers: the provider of each variable that is a key by its name or by its form.
        holders: the values of those variables, and of any other that has a copy of a key.
    """

    def __init__(self, variables: Iterable[tuple[str, str]], environ: Mapping[str, str]) -> None:
        skipped = listed_names(environ, SKIP_VARIABLE)
        known = known_providers(environ).items()
        table = {name: provider for provider, spec in known for name in spec.credentials}
        self.providers: dict[str, str] = {}
        self._values: set[str] = set()
        others: list[tuple[str, str]] = []
        self.holders: dict[str, str] = {}
        for name, value in variables:
            if not value.strip() or name in SIGNING_VARIABLES:
                continue
            provider = table.get(name) or _provider_of(name, value.strip())
            if not provider:
                others.append((name, value))
                within = () if name.startswith(_COLUMN_PREFIX) else _FORMS.finditer(value)
                self._values.update(key[0] for key in within if key.lastgroup not in skipped)
            elif provider not in skipped:
                self.providers[name], self.holders[name] = provider, value
                self._values.add(value.strip())
        self._distinct = sorted(
            (key for key in self._values if len(key) >= _DISTINCT_LENGTH_MIN), key=len, reverse=True
        )
        self.holders |= {name: value for name, value in others if self._has_copy(name, value)}

    def _has_copy(self, name: str, value: str) -> bool:
        if any(key in value for key in self._distinct):
            return True
        is_equal = len(value) >= _COPY_LENGTH_MIN and value in self._values
        return is_equal and _KEY_NAME.search(name) is not None

    def replaced_in(self, text: str, substitute: str) -> str:
        """Replaces each key in a text, such as an argument or a header."""
        for key in self._distinct:
            text = text.replace(key, substitute)
        return text

    def substitutes(self, substitute: str) -> dict[str, str]:
        """Returns `holders` with `substitute` in place of each key."""
        return {
            name: self.replaced_in(value, substitute)
            if value.strip() not in self._values
            else substitute
            for name, value in self.holders.items()
        }


def provider_by_name(name: str) -> str:
    """Returns the routable provider whose key a variable's name suggests, or an empty string."""
    match = _NAMES.search(name.upper())
    if not match or _OTHER_SERVICES.search(name.upper()) or not is_provider_key(name):
        return ""
    return match.lastgroup or ""


def _provider_of(name: str, value: str) -> str:
    if name.startswith(_COLUMN_PREFIX):
        return ""
    match = _FORMS.fullmatch(value)
    return provider_by_name(name) or (match and match.lastgroup) or ""
