"""Renders one untrusted chat template, in a child process with CPU and memory limits.

Reads a JSON request from stdin, and writes `{"text": ...}` or `{"error": ...}` to stdout. It runs
as a script and imports nothing from Maxwell, so that it starts quickly.
"""

from __future__ import annotations

import json
import re
import resource
import sys


def _raise_exception(message: object) -> None:
    raise ValueError(message)


def _to_json(value: object, indent: int | None = None, *, sort_keys: bool = False) -> str:
    return json.dumps(value, ensure_ascii=False, indent=indent, sort_keys=sort_keys)


def _render(source: str, variables: dict[str, object], characters_max: int) -> str:
    """Renders with the settings and helpers that Hugging Face gives to chat templates."""
    from jinja2.sandbox import ImmutableSandboxedEnvironment

    environment = ImmutableSandboxedEnvironment(
        trim_blocks=True, lstrip_blocks=True, extensions=["jinja2.ext.loopcontrols"]
    )
    environment.filters["tojson"] = _to_json  # pyright: ignore[reportUnknownMemberType]
    # A verifier must be able to reproduce the prompt, so randomness and the clock are unavailable.
    del environment.filters["random"], environment.globals["lipsum"]  # pyright: ignore[reportUnknownMemberType]
    # `generation` blocks only mark text for training.
    source = re.sub(r"(\{%[-+]?\s*(?:end)?)generation(\s*[-+]?%\})", r"\1with\2", source)
    template = environment.from_string(source, {"raise_exception": _raise_exception})
    parts: list[str] = []
    length = 0
    for part in template.generate(variables):
        length += len(part)
        if length > characters_max:
            raise ValueError(f"its output is longer than {characters_max:,} characters")
        parts.append(part)
    return "".join(parts)


def _lower_limit(kind: int, value: int) -> None:
    limits = [limit for limit in resource.getrlimit(kind) if limit != resource.RLIM_INFINITY]
    lowest = min([value, *limits])
    resource.setrlimit(kind, (lowest, lowest))


def main() -> None:
    """Handles one request."""
    request = json.loads(sys.stdin.buffer.read())
    sys.path[:] = request["path"]
    _lower_limit(resource.RLIMIT_CORE, 0)
    _lower_limit(resource.RLIMIT_CPU, request["cpu_s"])
    _lower_limit(resource.RLIMIT_AS, request["memory_bytes"])
    try:
        text = _render(request["template"], request["variables"], request["characters_max"])
        response = {"text": text}
    except MemoryError:
        response = {"error": "it exceeded its memory limit"}
    except Exception as error:
        response = {"error": str(error)[:300] or type(error).__name__}
    sys.stdout.write(json.dumps(response))


if __name__ == "__main__":
    main()
