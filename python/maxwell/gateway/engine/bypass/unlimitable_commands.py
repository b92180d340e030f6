"""Refuses a command whose calls would visibly avoid its dollar limit, whatever its variables."""

from __future__ import annotations

import re
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from maxwell.errors import ConfigError
from maxwell.gateway.engine.bypass.bypass_detection import printable, read_regular_file
from maxwell.gateway.engine.bypass.codex_command import codex_warnings
from maxwell.gateway.shared.environment import SKIP_VARIABLE, is_skipped
from maxwell.gateway.shared.providers import BEDROCK, OPENAI

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence
    from pathlib import Path

_IGNORE_VARIABLE: Final = "AWS_IGNORE_CONFIGURED_ENDPOINT_URLS"
_SHELL_OVERRIDE: Final = re.compile(
    r"(?:^|[;&|]|\bthen\b)[ \t]*+(?:source|\.)[ \t]++\S{0,200}?(?P<sourced>\.env[\w.]*+)"
    r"|\bexport[ \t]++\$\([^)\n]{0,200}?(?P<exported>\.env[\w.]*+)",
    re.MULTILINE,
)
_NODE_OVERRIDE: Final = re.compile(r"\bconfig\(\s*+\{[^}]{0,200}?\b(?:override|overload): *+true")
_SCRIPT: Final = re.compile(r"(?<![\w./-])[\w./-]{1,200}\.(?:sh|bash|[cm]?[jt]s)\b")
_SHELLS: Final = ("sh", "bash", "dash", "zsh")
# These bound the time that one check takes on the daemon's event loop.
_SCRIPTS_MAX: Final = 4
_BYTES_MAX: Final = 64 << 10


def check_limitable(
    environ: Mapping[str, str], cwd: Path, argv: Sequence[str], env_files: Sequence[Path]
) -> None:
    """Checks an unconfined command. `env_files` are those that have a provider's settings.

    Raises:
        ConfigError: MX1050.
    """
    if not is_skipped(OPENAI, environ) and (warnings := codex_warnings(argv)):
        raise _refusal(warnings[0], f"or set {SKIP_VARIABLE}={OPENAI} to leave them uncounted")
    if not is_skipped(BEDROCK, environ) and environ.get(_IGNORE_VARIABLE, "").lower() == "true":
        raise _refusal(
            f"{_IGNORE_VARIABLE} makes AWS's clients ignore the gateway",
            f"unset it, or set {SKIP_VARIABLE}={BEDROCK} to leave Bedrock calls uncounted",
        )
    for text in _programs(cwd, argv) if env_files else ():
        names = {match["sourced"] or match["exported"] for match in _SHELL_OVERRIDE.finditer(text)}
        for path in env_files:
            if path.name in names or (path.name == ".env" and _NODE_OVERRIDE.search(text)):
                raise _refusal(
                    f"the command overrides the gateway's variables with {printable(str(path))}",
                    "pass the file with --env-file instead of loading it, or add --confine",
                )


def _refusal(problem: str, hint: str) -> ConfigError:
    return ConfigError(f"its dollar limit would not hold: {problem}", code="MX1050", hint=hint)


def _programs(cwd: Path, argv: Sequence[str]) -> Iterator[str]:
    """Yields a shell's own code, and the scripts in a command that `env_guard` cannot reach."""
    if argv[0].rpartition("/")[2] in _SHELLS:
        yield "\n".join(argv[1:3])[:_BYTES_MAX]
    for name in _SCRIPT.findall(" ".join(argv)[:_BYTES_MAX])[:_SCRIPTS_MAX]:
        with suppress(OSError):
            yield (read_regular_file(cwd / name, _BYTES_MAX) or b"").decode(errors="replace")
