"""Reads the label in which the E2B endpoint keeps a sandbox's metadata and access token."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

if TYPE_CHECKING:
    from maxwell.records.api.models import Process

LABEL: Final = "e2b"
HIDDEN_TOKEN: Final = "hidden"  # noqa: S105 - a placeholder
_TOKEN: Final = re.compile(r'(?<=,"token":")\w+')


class _Label(msgspec.Struct, frozen=True):
    metadata: dict[str, str] = {}


def without_token(process: Process) -> Process:
    """Returns a status that is fit for a listing."""
    if not (sandbox := process.sandbox) or LABEL not in sandbox.labels:
        return process
    labels = sandbox.labels | {LABEL: _TOKEN.sub(HIDDEN_TOKEN, sandbox.labels[LABEL], count=1)}
    return replace(process, sandbox=replace(sandbox, labels=labels))


def describe_sandbox(label: str, owner: str) -> str:
    """Returns the text that stands for a sandbox's command.

    >>> describe_sandbox('{"metadata": {"task": "7"}}', "agent"), describe_sandbox("[", "")
    ('sandbox of agent task=7', 'sandbox')
    """
    try:
        metadata = msgspec.json.decode(label, type=_Label).metadata
    except msgspec.DecodeError, RecursionError:
        metadata = {}
    title = f"sandbox of {owner}" if owner else "sandbox"
    return " ".join([title, *(f"{key}={value}" for key, value in metadata.items())])
