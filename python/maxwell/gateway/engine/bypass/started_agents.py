"""Finds the coding agents that a command starts. Their names are also those of models and files."""

from __future__ import annotations

import re
from typing import Final

from maxwell.gateway.engine.bypass.agent_settings import PREFERRED_SETTINGS

_DIRECTORY: Final = r"(?:[^\s=;&|(]{0,200}/)?"
_ASSIGNMENT: Final = r"""\w{1,80}+=(?:"[^"]{0,200}+"|'[^']{0,200}+'|[^\s;&|("']){0,200}"""
_WRAPPER: Final = r"(?:bunx|do|else|env|exec|if|nohup|npx|sudo|then|time|timeout|uv run|uvx)"
_OPTION: Final = (
    r"(?:--(?:directory|env-file|extra|from|(?:no-|only-)?group|package|project|python|with[\w-]*+)"
    r"|-[puw])[ \t]++\S{1,200}+|[-\d]\S{0,200}+"
)
"""A wrapper's option with its value, a switch, or a duration."""
_PREFIX: Final = rf"(?>{_ASSIGNMENT}|{_DIRECTORY}{_WRAPPER}\b(?:[ \t]++(?:{_OPTION})){{0,16}})"
_AGENT: Final = re.compile(
    rf"(?:^|[;&|]|\$\()[ \t({{]{{0,200}}+(?>(?:{_PREFIX}[ \t]++){{0,16}}){_DIRECTORY}"
    rf"({'|'.join(PREFERRED_SETTINGS)})(?:-ai|-chat|-code)?(?![^\s@;)])",
    re.MULTILINE,
)
"""Matches an agent's program or package where a command begins."""
_COMMENT_OR_CASE_LABEL: Final = re.compile(
    r"^[ \t]*+#.*+|(?:^|;;|\bin )[ \t]*+[^\s();|]++(?: *+\| *+[^\s();|]++)*\)", re.MULTILINE
)


def started_agents(line: str, shell_code: str) -> set[str]:
    """Only the start of `line` is a command, because its arguments may be any text."""
    commands = _COMMENT_OR_CASE_LABEL.sub(";", shell_code.replace("\\\n", " "))
    return {match[1] for match in (_AGENT.match(line), *_AGENT.finditer(commands)) if match}
