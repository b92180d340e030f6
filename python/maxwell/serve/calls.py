"""Builds API requests and decodes responses for the synchronous and asyncio clients."""

from __future__ import annotations

import os
from threading import Lock
from typing import TYPE_CHECKING, Any, Final, Generic, NamedTuple, TypeVar, cast
from urllib.parse import quote

import msgspec

from maxwell.errors import MaxwellError, NodeError, error_of
from maxwell.records.states import exit_code
from maxwell.serve.api import (
    API,
    Account,
    Bid,
    Change,
    Error,
    Fund,
    Grant,
    Kill,
    MadeGrant,
    NewAccount,
    NewGrant,
    Node,
    Process,
    Revocation,
    Sample,
    Submission,
    Submitted,
    Supply,
    Upload,
)
from maxwell.version import __version__

if TYPE_CHECKING:
    from maxwell.serve.address import Address

T = TypeVar("T")
REFUSED: Final = 400
"""The lowest HTTP error status."""
_BUSY: Final = 503
_UNKNOWN: Final = ("MX1001", "MX1004")
"""Error codes that a version mismatch can cause."""


class Call(NamedTuple, Generic[T]):
    """An API request and its response type."""

    method: str
    path: str
    answer: type[T]
    body: bytes = b""
    waits: bool = False
    """Whether to wait for the response without a timeout."""
    again: bool = True
    """Whether the request is idempotent and may be retried."""


class Reply(NamedTuple):
    """A raw HTTP response."""

    status: int
    content: bytes
    server: str = ""
    """The `Server` header: `maxwell/VERSION`."""


def about() -> Call[Node]:
    """Requests the node's status."""
    return Call("GET", f"{API}/node", Node)


def processes(*, ended: bool = False) -> Call[list[Process]]:
    return Call("GET", f"{API}/processes{'?all=1' if ended else ''}", list[Process])


def submit(submission: Submission) -> Call[Submitted]:
    """Builds an idempotent submit request with no timeout; compiling may take minutes."""
    if not submission.id:
        submission = msgspec.structs.replace(submission, id=os.urandom(16).hex())
    return Call("POST", f"{API}/processes", Submitted, _json(submission), waits=True)


def process(name: str) -> Call[Process]:
    return Call("GET", process_path(name), Process)


def why(name: str) -> Call[str]:
    """Requests an explanation of a process's exit or current state."""
    return Call("GET", process_path(name, "/why"), str)


def bill(name: str) -> Call[str]:
    """Requests the bill of an exited process."""
    return Call("GET", process_path(name, "/why?bill=1"), str)


def wait(name: str) -> Call[Process]:
    """Requests a process's final status, which the daemon sends when the process exits."""
    return Call("GET", process_path(name, "/wait"), Process, waits=True)


def kill(name: str, reason: str | None = None) -> Call[Process]:
    body = Kill() if reason is None else Kill(reason=reason)
    return Call("POST", process_path(name, "/kill"), Process, _json(body), again=False)


def fund(name: str, energy: str) -> Call[Process]:
    """Requests a transfer from a process's account to its purse."""
    body = _json(Fund(energy=energy))
    return Call("POST", process_path(name, "/fund"), Process, body, again=False)


def bid(name: str, *, price: float | None = None, urgency: float | None = None) -> Call[Process]:
    body = _json(Bid(price=price, urgency=urgency))
    return Call("POST", process_path(name, "/bid"), Process, body)


def accounts() -> Call[list[Account]]:
    return Call("GET", f"{API}/accounts", list[Account])


def open_account(account: NewAccount) -> Call[Account]:
    return Call("POST", f"{API}/accounts", Account, _json(account), again=False)


def fund_account(name: str, energy: str) -> Call[Account]:
    """Requests a transfer from the `default` account to the named account."""
    path = f"{API}/accounts/{quote(name, safe='')}/fund"
    return Call("POST", path, Account, _json(Fund(energy=energy)), again=False)


def close_account(name: str) -> Call[Account]:
    return Call("DELETE", f"{API}/accounts/{quote(name, safe='')}", Account, again=False)


def supply() -> Call[Supply]:
    """Requests the node's credit totals."""
    return Call("GET", f"{API}/supply", Supply)


def make_grant(terms: NewGrant) -> Call[MadeGrant]:
    return Call("POST", f"{API}/grants", MadeGrant, _json(terms), again=False)


def grants() -> Call[list[Grant]]:
    return Call("GET", f"{API}/grants", list[Grant])


def revoke_grant(grant: str) -> Call[Grant]:
    return Call("POST", f"{API}/grants/revoke", Grant, _json(Revocation(grant=grant)))


def upload(digest: str, size: int) -> Call[Upload]:
    """Asks whether the node already has a file or can accept it."""
    return Call("GET", f"{upload_path(digest)}?bytes={size}", Upload)


def upload_path(digest: str) -> str:
    return f"{API}/uploads/{digest}"


def process_path(name: str, what: str = "") -> str:
    """Returns the URL path of a process or one of its subresources."""
    return f"{API}/processes/{quote(name, safe='')}{what}"


def logs_path(name: str, *, follow: bool) -> str:
    return process_path(name, "/logs" + ("?follow=1" if follow else ""))


def events_path(*, samples: bool) -> str:
    return f"{API}/events" + ("?samples=1" if samples else "")


_decoders: dict[object, Any] = {}
_lock: Final = Lock()


def decoder_of(kind: type[T]) -> msgspec.json.Decoder[T]:
    """Returns a cached JSON decoder for a response type. Thread-safe.

    msgspec inspects a struct's fields on first use, and crashes if two threads do so concurrently.
    """
    with _lock:
        if kind not in _decoders:
            _decoders[kind] = msgspec.json.Decoder(kind)
        return _decoders[kind]


def answer(call: Call[T], address: Address, reply: Reply) -> T:
    """Decodes a response, or raises the `MaxwellError` that it contains."""
    if reply.status >= REFUSED:
        raise refusal(address, reply)
    if call.answer is str:
        return cast(T, reply.content.decode("utf-8", "replace"))
    try:
        return decoder_of(call.answer).decode(reply.content)
    except msgspec.DecodeError as error:
        raise _strange(address, str(error), reply) from error


def event(line: bytes) -> Change | Sample:
    """Decodes one line of the event stream."""
    kind = Change if line.startswith(b'{"change"') else Sample
    return decoder_of(kind).decode(line)


def returncode(ended: Process) -> int | None:
    """Returns the exit status that represents a process, or None while it is active.

    Signals and failures to start follow shell conventions.
    """
    if ended.outcome is None:
        return None
    if ended.kind == "command" and ended.exit_code:
        return ended.exit_code if ended.exit_code > 0 else 128 - ended.exit_code
    return exit_code(ended.outcome, ended.exit_code)


def refusal(address: Address, reply: Reply) -> MaxwellError:
    """Converts an error response to an exception."""
    try:
        error = decoder_of(Error).decode(reply.content)
    except msgspec.DecodeError:
        if reply.status == _BUSY:
            return NodeError(f"{address} has too many clients", hint="try again in a while")
        return _strange(address, f"status {reply.status}", reply)
    raised = _raised(error)
    versions = _versions(reply)
    if versions and raised.code in _UNKNOWN:
        raised.hint = f"{raised.hint}; {versions}" if raised.hint else versions
    return raised


def _strange(address: Address, what: str, reply: Reply) -> NodeError:
    """Returns the error for a response that does not match this version's API."""
    hint = _versions(reply) or "is this the address of a node, and the port right?"
    return NodeError(f"{address} does not answer as a node does: {what}", hint=hint)


def _versions(reply: Reply) -> str:
    """Returns a hint if the daemon's version differs from the client's."""
    name, _, version = reply.server.partition("/")
    if name != "maxwell" or version == __version__:
        return ""
    return f"the node runs Maxwell {version[:32]}, and this is {__version__}: use the same here"


def broken(address: Address, what: str) -> NodeError:
    """Returns the error for a connection that failed during a request."""
    return NodeError(
        f"the node at {address} did not answer to the end: {what}",
        hint="the terminal or the log of `maxwell up` says more",
    )


def _json(record: object) -> bytes:
    return msgspec.json.encode(record)


def _raised(error: Error) -> MaxwellError:
    raised = error_of(error.code, error.message, hint=error.hint)
    return raised.with_more([_raised(other) for other in error.more]) if error.more else raised
