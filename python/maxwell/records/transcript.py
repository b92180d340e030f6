"""The requests and replies that `--transcripts` keeps, and the turns that they contain."""

from __future__ import annotations

from typing import Any, Final, Literal

import msgspec

from maxwell.records.model_bill import RequestChange

INCOMPLETE: Final = "the transcript is incomplete"
"""Begins the note in a transcript, and the job's warning, about calls that were not recorded."""

type Role = Literal["system", "user", "assistant", "tool", "note"]
"""A `note` is Maxwell's own text about an error or a gap."""


class Exchange(msgspec.Struct, frozen=True, kw_only=True, tag="exchange", tag_field="kind"):
    """One request to a model and its reply. A call that the gateway sent again has several."""

    job: str | msgspec.UnsetType = msgspec.UNSET
    """The name of the job; set only in the transcript of a batch."""
    id: str = ""
    """Identifies the exchange within its job."""
    pid: int = 0
    """The process, and so the attempt, that made the call."""
    number: int = 0
    """The `number` in the list of calls; 0 if the call had no reservation."""
    started_unix_ns: int = 0
    """When the gateway received the request."""
    provider: str = ""
    model: str = ""
    path: str = ""
    """The endpoint, without a query."""
    conversation: int = 0
    """The conversation's number; 0 if the call is not part of one."""
    status: int = 0
    """The HTTP status of the reply; 0 if there was none."""
    is_judge: bool = False
    """Whether the job's judge made the call."""
    sandbox: str = ""
    """The job's sandbox that made the call; empty if the job itself did."""
    is_streamed: bool = False
    """Whether `reply` was assembled from a stream's events."""
    refused: bool = False
    """Whether the gateway refused the call. `reply` is then its own error."""
    is_cut_off: bool = False
    """Whether the reply is missing or incomplete, because either side ended the call early."""
    is_withheld: bool = False
    """Whether the program did not get the reply, because the gateway tried the call again."""
    error: str = ""
    """Why the call failed, or why its reply was not kept."""
    cost_microusd: int = 0
    energy_uj: int = 0
    sent_unix_ns: int = 0
    duration_ns: int = 0
    """These four describe the call in which the provider gave the reply, also if it `is_reused`."""
    is_reusable: bool = False
    """Whether the reply is whole and unchanged, so that it can answer an equal request."""
    is_reused: bool = False
    """Whether the reply came from an earlier transcript."""
    is_given_up: bool = False
    """Whether the program had gone before the reply began."""
    truncated: bool = False
    """Whether the gateway shortened the reply to stay within a limit."""
    changes: tuple[RequestChange, ...] = ()
    """How `request` differs from the program's."""
    directories: tuple[str, ...] = ()
    """The job's working directory, project and home, as it saw them."""
    difference: str = ""
    """Set in a process's first request that missed its unused replies: how it differs."""
    server: str = ""
    """Identifies the base URL that gave the reply; empty if unknown, or `withheld` if private."""
    request: Any = None
    """The body that the provider got, or the program's if the gateway answered it.

    A body that is not JSON is a string, or `{"base64": ...}` if it is not text. Requests may
    share the messages that they repeat, so copy a message before you change it.
    """
    reply: Any = None
    """The reply in the provider's unstreamed format; None if there is none."""


class ToolCall(msgspec.Struct, frozen=True):
    """A model's use of a tool."""

    name: str
    arguments: str


class Turn(msgspec.Struct, frozen=True, omit_defaults=True):
    """One message of a conversation, in any provider's format. Its text is not escaped."""

    role: Role
    text: str = ""
    tool_calls: tuple[ToolCall, ...] = ()
    reasoning: str = ""
    conversation: int = 0
    model: str = ""
    is_judge: bool = False
    job: str = ""
