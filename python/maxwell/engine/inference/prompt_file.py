"""Reads a sponsor's prompts from a text or JSON Lines file."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Annotated, Final

import msgspec

from maxwell.config.text_file import read_text
from maxwell.engine.inference.prompt_file_formats import describe_structure
from maxwell.errors import ConfigError
from maxwell.proofs.transformers.limits import CONTEXT_LENGTH_MAX

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

PROMPTS_MAX: Final = 16_384
"""Bounds the start-up time, because every prompt is tokenized before the first order."""
LINE_LENGTH_MAX: Final = 16 * CONTEXT_LENGTH_MAX
"""Four times the characters that typically fill the longest context."""
_JSON_SUFFIXES: Final = (".jsonl", ".ndjson", ".json")
_OBJECT_START: Final = re.compile(r'\s*+\{[^\S\n]*+"')
_JSON_HINT: Final = (
    'write one JSON object per line: {"prompt": "text"} or '
    '{"messages": [{"role": "user", "content": "text"}]}'
)


class Prompt(msgspec.Struct, frozen=True, kw_only=True):
    """One line of a prompt file. It has either `text` or `messages`."""

    line: int
    text: str = ""
    messages: tuple[dict[str, str], ...] = ()
    max_tokens: int | None = None


class _Message(msgspec.Struct):
    role: str
    content: str


class _Line(msgspec.Struct):
    """A JSON object. Other fields, such as an ID or an expected answer, are ignored."""

    prompt: str | None = None
    messages: list[_Message] | None = None
    max_tokens: Annotated[int, msgspec.Meta(ge=1, le=CONTEXT_LENGTH_MAX)] | None = None
    temperature: float | None = None


_decoder: Final = msgspec.json.Decoder(_Line)


def read_prompts(path: Path, warn: Callable[[str], None] = lambda _: None) -> list[Prompt]:
    """Returns a prompt for each line that is not blank.

    The file is JSON Lines if its name says so, or if its first line starts with `{"`. The second
    rule covers uploaded files, which the daemon stores under their hash.

    A file that looks like a table or a JSON document only goes to `warn`, because a node reads the
    files of stored jobs again when it starts.

    Raises:
        ConfigError: MX1002 if the file is unreadable or not text; MX1755 if it is invalid.
    """
    text = read_text(
        path, what="prompt file", such_as="prompts.txt", too_long="split it among several rewards"
    )
    # `splitlines` would also split at characters that a JSON string may contain, such as U+2028.
    lines = [(number, line) for number, line in enumerate(text.split("\n"), 1) if line.strip()]
    is_json = path.suffix.lower() in _JSON_SUFFIXES or _OBJECT_START.match(text) is not None
    if lines and not is_json and (structure := describe_structure(text, path.suffix)):
        warn(
            f"{path.name} looks like {structure}, which is not supported: each line, including "
            "any header and quotes, is ordered as a prompt; use a .txt file of only the prompts, "
            "or JSON Lines"
        )
    if not 1 <= len(lines) <= PROMPTS_MAX:
        raise ConfigError(
            f"{path} has {len(lines):,} prompts, expected 1 to {PROMPTS_MAX:,}",
            code="MX1755",
            hint="write one prompt per line, and split a long file among several rewards",
        )
    prompts: list[Prompt] = []
    for number, line in lines:
        if len(line) > LINE_LENGTH_MAX:
            reason = f"the line exceeds {LINE_LENGTH_MAX:,} characters"
            raise line_error(path, number, reason, "shorten the prompt")
        prompts.append(_parse(path, number, line) if is_json else Prompt(line=number, text=line))
    return prompts


def line_error(path: Path, number: int, reason: str, hint: str | None) -> ConfigError:
    """Builds the error for an invalid line of a prompt file."""
    return ConfigError(f"{path}:{number}: {reason}", code="MX1755", hint=hint)


def _parse(path: Path, number: int, line: str) -> Prompt:
    try:
        value = _decoder.decode(line)
    except (msgspec.DecodeError, RecursionError) as error:
        raise line_error(path, number, f"invalid prompt: {error!s:.200}", _JSON_HINT) from None
    if bool(value.prompt) == bool(value.messages):
        raise line_error(path, number, "expected either a prompt or messages", _JSON_HINT)
    if value.temperature:
        reason = "proofs of non-greedy decoding are not supported"
        raise line_error(path, number, reason, "remove temperature, or set it to 0")
    return Prompt(
        line=number,
        text=value.prompt or "",
        messages=tuple({"role": m.role, "content": m.content} for m in value.messages or ()),
        max_tokens=value.max_tokens,
    )
