"""Renders an untrusted chat template, in a child process with CPU and memory limits.

Reads a JSON request from stdin, and writes a line with `{"text": ...}` or `{"error": ...}` for each
conversation. It runs as a script and imports nothing from Maxwell, so that it starts quickly.
"""

from __future__ import annotations

import json
import re
import resource
import sys
import time
from datetime import datetime
from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from jinja2 import Template

BATCH_CPU_S = 0.25
"""CPU time after which no more conversations are started, so each gets most of the limit."""


def _raise_exception(message: object) -> None:
    raise ValueError(message)


def _to_json(
    value: object,
    ensure_ascii: int = False,
    indent: int | str | None = None,
    separators: tuple[str, str] | None = None,
    sort_keys: bool = False,
) -> str:
    escapes = bool(ensure_ascii)
    # `tojson(2)` indents, as in Jinja. The prompts of stored proofs depend on this.
    if type(ensure_ascii) is int and indent is None:
        escapes, indent = False, ensure_ascii
    return json.dumps(
        value, ensure_ascii=escapes, indent=indent, separators=separators, sort_keys=sort_keys
    )


def _compile(source: str) -> Template:
    """Compiles with the settings and helpers that Hugging Face gives to chat templates."""
    from jinja2.sandbox import ImmutableSandboxedEnvironment

    environment = ImmutableSandboxedEnvironment(
        trim_blocks=True, lstrip_blocks=True, extensions=["jinja2.ext.loopcontrols"]
    )
    environment.filters["tojson"] = _to_json  # pyright: ignore[reportUnknownMemberType]
    # A verifier must be able to reproduce the prompt, so randomness is unavailable.
    del environment.filters["random"], environment.globals["lipsum"]  # pyright: ignore[reportUnknownMemberType]
    # `generation` blocks only mark text for training.
    source = re.sub(r"(\{%[-+]?\s*(?:end)?)generation(\s*[-+]?%\})", r"\1with\2", source)
    return environment.from_string(source, {"raise_exception": _raise_exception})


def _render(template: Template, variables: dict[str, object], characters_max: int) -> str:
    parts: list[str] = []
    length = 0
    for part in template.generate(variables):
        length += len(part)
        if length > characters_max:
            raise ValueError(f"its output is longer than {characters_max:,} characters")
        parts.append(part)
    return "".join(parts)


def _render_with_date(
    template: Template, variables: dict[str, object], characters_max: int, date: str
) -> str:
    """Defines `strftime_now` only if the template has no fallback of its own."""
    from jinja2 import UndefinedError

    try:
        return _render(template, variables, characters_max)
    except UndefinedError:
        clock = {"strftime_now": datetime.fromisoformat(date).strftime}
        return _render(template, variables | clock, characters_max)


def _lower_limit(kind: int, value: int) -> None:
    limits = [limit for limit in resource.getrlimit(kind) if limit != resource.RLIM_INFINITY]
    lowest = min([value, *limits])
    resource.setrlimit(kind, (lowest, lowest))


def main() -> None:
    """Renders at least the first conversation. The caller sends the remaining ones again."""
    request = json.loads(sys.stdin.buffer.read())
    sys.path[:] = request["path"]
    _lower_limit(resource.RLIMIT_CORE, 0)
    _lower_limit(resource.RLIMIT_AS, request["memory_bytes"])
    try:
        import_module("jinja2.sandbox")  # On a slow machine, start-up alone could reach the limit.
        _lower_limit(resource.RLIMIT_CPU, request["cpu_s"] + round(time.process_time()))
        template = _compile(request["template"])
        started, characters = time.process_time(), 0
        for messages in request["conversations"]:
            variables = request["variables"] | {"messages": messages}
            text = _render_with_date(
                template, variables, request["characters_max"], request["date"]
            )
            _respond("text", text)
            characters += len(text)
            if (
                characters > request["characters_max"]
                or time.process_time() > started + BATCH_CPU_S
            ):
                break
    except MemoryError:
        _respond("error", "it exceeded its memory limit")
    except Exception as error:
        _respond("error", str(error)[:300] or type(error).__name__)


def _respond(kind: str, text: str) -> None:
    sys.stdout.write(json.dumps({kind: text}) + "\n")
    sys.stdout.flush()


if __name__ == "__main__":
    main()
