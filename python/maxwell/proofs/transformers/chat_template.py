"""Turns chat messages into prompt text.

A chat template is a Jinja program from an untrusted checkpoint. Jinja's sandbox denies it access to
Python objects but bounds neither time nor memory, so it runs in a child process with limits.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from functools import lru_cache
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Final

from maxwell.errors import ProofError
from maxwell.proofs.optional_imports import import_optional
from maxwell.proofs.transformers.checkpoint_files import quote

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

CPU_S: Final = 3
"""CPU time for one rendering, after start-up. Published templates take less than 0.2 s."""
MEMORY_BYTES: Final = 512 << 20
TIMEOUT_S: Final = 120
"""Wall-clock limit, for a child process that is stopped or starved."""
BATCH_MAX: Final = 4_096
"""Conversations per child process: about as many as a typical template renders in 0.25 s."""
DATE: Final = "2024-07-26"
"""The date for `strftime_now`, so that a verifier gets the same prompt on any day. Llama 3's
templates fall back to the same date."""

_WORKER: Final = Path(__file__).with_name("chat_template_worker.py")


def render_template(
    template: str,
    conversations: Sequence[Sequence[Mapping[str, str]]],
    special_tokens: Mapping[str, str],
    *,
    characters_max: int,
) -> Iterator[str]:
    """Renders each conversation, followed by the start of the assistant's turn.

    Raises:
        ProofError: MX1747 when the iteration reaches a conversation for which the template fails
            or exceeds a limit.
    """
    if find_spec("jinja2") is None:
        import_optional("jinja2")
    variables = {**special_tokens, "add_generation_prompt": True, "tools": None, "documents": None}
    done = 0
    while done < len(conversations):
        batch = _next_batch(conversations[done : done + BATCH_MAX], characters_max)
        for text in _run_worker(template, batch, variables, characters_max):
            done += 1
            yield text


@lru_cache(maxsize=8)
def template_notes(
    template: str, special_tokens: tuple[tuple[str, str], ...], characters_max: int
) -> tuple[str, ...]:
    """Tries a template at import. A failure is only a note, because raw prompts still work."""
    chats = [[{"role": "user", "content": "Hello"}]]
    try:
        [text] = render_template(
            template, chats, dict(special_tokens), characters_max=characters_max
        )
        reason = None if text else "its output is empty"
    except ProofError as error:
        if error.code != "MX1747":
            raise
        reason = quote(error.message.partition(": ")[2])
    if reason:
        return (f"the chat template cannot render a user message: {reason}; --raw prompts work",)
    notes: list[str] = []
    if "strftime_now" in template:
        notes.append(f"the chat template uses its own fallback date or {DATE}, never today's date")
    if re.search(r"tojson\s*\(\s*\d", template):
        notes.append("the chat template's tojson(N) indents; in Transformers, N is ensure_ascii")
    return tuple(notes)


def _next_batch(
    conversations: Sequence[Sequence[Mapping[str, str]]], characters_max: int
) -> Sequence[Sequence[Mapping[str, str]]]:
    characters = 0
    for count, messages in enumerate(conversations, 1):
        characters += sum(len(text) + 1 for message in messages for text in message.values())
        if characters > characters_max:
            return conversations[:count]
    return conversations


def _run_worker(
    template: str,
    conversations: Sequence[Sequence[Mapping[str, str]]],
    variables: Mapping[str, object],
    characters_max: int,
) -> Iterator[str]:
    """Yields the text of one or more leading conversations."""
    request = {
        "path": [str(entry) for entry in sys.path],
        "template": template,
        "conversations": conversations,
        "variables": variables,
        "characters_max": characters_max,
        "date": DATE,
        "cpu_s": CPU_S,
        "memory_bytes": MEMORY_BYTES,
    }
    try:
        result = subprocess.run(  # noqa: S603 - a fixed command
            [sys.executable, "-I", "-S", str(_WORKER)],
            input=json.dumps(request).encode(),
            capture_output=True,
            env={"TZ": "UTC"}
            | {name: os.environ[name] for name in ("LD_LIBRARY_PATH",) if name in os.environ},
            timeout=TIMEOUT_S,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise _template_error(str(error)) from error
    lines = result.stdout.split(b"\n")[:-1]  # A killed worker can leave a partial line.
    for line in lines:
        response: dict[str, str] = json.loads(line)
        if "error" in response:
            raise _template_error(response["error"])
        yield response["text"]
    if result.returncode < 0:
        raise _template_error(f"it exceeded {CPU_S} s of CPU time or was killed")
    if result.returncode or not lines:
        raise _template_error(f"the renderer exited with code {result.returncode}")


def render_plain(messages: Sequence[Mapping[str, str]]) -> str:
    r"""Renders a conversation for a model without a template. A single user message is unchanged.

    >>> system = {"role": "system", "content": "Be brief."}
    >>> render_plain([system, {"role": "user", "content": "Hi"}])
    'System: Be brief.\nUser: Hi\nAssistant:'
    """
    if len(messages) == 1 and messages[0]["role"] == "user":
        return messages[0]["content"]
    lines = [f"{message['role'].capitalize()}: {message['content']}\n" for message in messages]
    return "".join(lines) + "Assistant:"


def _template_error(reason: str) -> ProofError:
    return ProofError(
        f"the model's chat template failed: {reason}",
        code="MX1747",
        hint="change the messages, or format the prompt yourself and pass --raw",
    )
