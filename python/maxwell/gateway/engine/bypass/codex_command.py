"""Warns about a command that starts Codex without the gateway's URL.

Codex takes a base URL only from its arguments and settings files, so no variable can route it.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Sequence

RECIPE: Final = (
    """sh -c 'CODEX_API_KEY=$OPENAI_API_KEY codex exec -c openai_base_url=$OPENAI_BASE_URL "$0"'"""
)
_LENGTH_MAX: Final = 4_096
# Matches Codex as the program, as its npm package, or within a script such as `codex exec …`.
_CODEX: Final = re.compile(
    r"^(?:[^\0]*/)?codex(?:\0|$)|@openai/codex\b"
    # A harness that takes the agent's name as an option, as Harbor does, sets the URL itself.
    r"|(?<![\0 ]-a[\0 ])(?<!-agent[\0 =])"
    r"(?<![\w.-])codex[\0 ]+(?:-|(?:e|exec|review|resume|app-server)\b)"
)
_ROUTED: Final = re.compile(r"base_url\s*=[\s\\\"']*\$\{?\w+_(?:BASE_URL|API_BASE)")
"""Matches a setting such as `openai_base_url=$OPENAI_BASE_URL`."""


def codex_warnings(argv: Sequence[str]) -> list[str]:
    """Returns a warning with the remedy if a command visibly starts Codex unrouted."""
    command = "\0".join(argv)[:_LENGTH_MAX]
    if not _CODEX.search(command) or _ROUTED.search(command):
        return []
    return [
        "Codex ignores OPENAI_BASE_URL, so its calls do not reach the gateway, which counts and "
        f"limits them; set OPENAI_API_KEY and use this command: {RECIPE} PROMPT"
    ]
