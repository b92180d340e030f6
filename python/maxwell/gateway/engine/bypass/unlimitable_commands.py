"""Refuses a command whose calls would visibly avoid its dollar limit, whatever its variables.

`read_code` collects the command's text and scripts. The patterns below then search that `Code` for
two things: the start of an agent that prefers its settings file to the gateway's variables, and
the loading of a `.env` file over those variables where `env_guard`, a Python hook, cannot stop it.
"""

from __future__ import annotations

import re
from contextlib import suppress
from itertools import dropwhile
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.errors import ConfigError
from maxwell.gateway.engine.bypass.agent_settings import PREFERRED_SETTINGS
from maxwell.gateway.engine.bypass.bypass_detection import printable, read_regular_file
from maxwell.gateway.engine.bypass.codex_command import codex_warnings
from maxwell.gateway.shared.environment import SKIP_VARIABLE, is_skipped
from maxwell.gateway.shared.providers import BEDROCK, OPENAI

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path

    from maxwell.gateway.engine.bypass.withholding import Withholding

_IGNORE_VARIABLE: Final = "AWS_IGNORE_CONFIGURED_ENDPOINT_URLS"
# Matches `source .env`, `. ./.env.local` and `export $(cat .env)`.
_SHELL_OVERRIDE: Final = re.compile(
    r"(?:^|[;&|]|\bthen\b)[ \t]*+(?:source|\.)[ \t]++[^\n;&|#]{0,200}?(?P<sourced>\.env[\w.]*+)"
    r"|\bexport[ \t]++\$\([^)\n]{0,200}?(?P<exported>\.env[\w.]*+)",
    re.MULTILINE,
)
_DOTENV_OVERRIDE: Final = re.compile(
    r"\bconfig\(\s*+\{[^}]{0,200}?\b(?:override|overload): *+true"
    r"|\bdotenv[ \t]++run\b(?![ \t]++--no-override)"
)
"""Matches Node's `dotenv`, and the program of Python's."""
_DROPS_GUARD: Final = re.compile(r"\bPYTHONPATH=(?!\S{0,200}?\$\{?PYTHONPATH)")
"""Matches `PYTHONPATH=src`, which removes `env_guard`, but not `PYTHONPATH=src:$PYTHONPATH`."""
_PYTHON_OVERRIDE: Final = re.compile(
    r"\bload_dotenv\([^)]{0,200}?\boverride *+= *+True|\bdotenv_values\("
)
_SCRIPT: Final = re.compile(r"(?<![\w./-])[\w./-]{1,200}\.(?:sh|bash|py|[cm]?[jt]s)\b")
_SHELLS: Final = ("sh", "bash", "dash", "zsh")
_CODE_OPTION: Final = re.compile(r"-[a-z]*c[a-z]*")
# These bound the time that one check takes on the daemon's event loop.
_SCRIPTS_MAX: Final = 4
_BYTES_MAX: Final = 64 << 10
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
"""Matches an agent's program or package where a command begins, as in `A=1 npx -y opencode-ai`."""
_COMMENT_OR_CASE_LABEL: Final = re.compile(
    r"^[ \t]*+#.*+|(?:^|;;|\bin )[ \t]*+[^\s();|]++(?: *+\| *+[^\s();|]++)*\)", re.MULTILINE
)


class Code(NamedTuple):
    """A command, and the scripts that it names."""

    line: str
    shell: str
    """The code in a shell's arguments, and every script that is not in Python."""
    python: tuple[str, ...]

    @property
    def texts(self) -> tuple[str, ...]:
        return (self.line, self.shell, *self.python)

    def starts(self, agent: str) -> bool:
        return agent in started_agents(self.line, self.shell)


def check_limitable(
    environ: Mapping[str, str], argv: Sequence[str], withholding: Withholding
) -> None:
    """Checks an unconfined command.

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
    for agent, path in withholding.preferred_files.items():
        name = OPENAI if agent == "codex" else agent
        if not is_skipped(name, environ) and withholding.code.starts(agent):
            raise _refusal(
                f"{agent} prefers the settings in {printable(str(path))} to the gateway's",
                "move the provider's key and URL from the file to variables, add --confine, or "
                f"set {SKIP_VARIABLE}={name} to leave such calls uncounted",
            )
    overriding = _overriding_names(withholding.code) if withholding.overriding_files else set[str]()
    for path in withholding.overriding_files:
        if path.name in overriding:
            raise _refusal(
                f"the command overrides the gateway's variables with {printable(str(path))}",
                "pass the file with --env-file instead of loading it, or add --confine",
            )


def _refusal(problem: str, hint: str) -> ConfigError:
    return ConfigError(f"its dollar limit would not hold: {problem}", code="MX1050", hint=hint)


def read_code(cwd: Path, argv: Sequence[str]) -> Code:
    """Does a bounded amount of work, and never raises."""
    line = " ".join(argv)[:_BYTES_MAX]
    shell_code = [_inline_code(argv)[:_BYTES_MAX]]
    python_code: list[str] = []
    for name in _SCRIPT.findall(line)[:_SCRIPTS_MAX]:
        with suppress(OSError):
            text = (read_regular_file(cwd / name, _BYTES_MAX) or b"").decode(errors="replace")
            (python_code if name.endswith(".py") else shell_code).append(text)
    return Code(line, "\n".join(shell_code), tuple(python_code))


def _inline_code(argv: Sequence[str]) -> str:
    """Returns the operand of a shell's `-c`."""
    words = dropwhile(lambda word: word.rpartition("/")[2] not in _SHELLS, argv)
    words = dropwhile(lambda word: not _CODE_OPTION.fullmatch(word), words)
    return next((word for word in words if not word.startswith("-")), "")


def _overriding_names(code: Code) -> set[str]:
    """Returns the names of the files that a command loads where `env_guard` cannot reach."""
    names = {m["sourced"] or m["exported"] for m in _SHELL_OVERRIDE.finditer(code.shell)}
    text = f"{code.shell}\n{code.line}"
    is_unguarded = _DROPS_GUARD.search(text) and any(map(_PYTHON_OVERRIDE.search, code.python))
    return names | {".env"} if is_unguarded or _DOTENV_OVERRIDE.search(text) else names


def started_agents(line: str, shell_code: str) -> set[str]:
    """Only the start of `line` is a command, because its arguments may be any text."""
    commands = _COMMENT_OR_CASE_LABEL.sub(";", shell_code.replace("\\\n", " "))
    return {match[1] for match in (_AGENT.match(line), *_AGENT.finditer(commands)) if match}
