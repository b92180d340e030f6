"""The requests that a node answers at once, each with the record that comes back."""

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
"""From this status on an answer says why there is none."""
_BUSY: Final = 503
_UNKNOWN: Final = ("MX1001", "MX1004")
"""Codes of what another version may have."""


class Call(NamedTuple, Generic[T]):
    """A question."""

    method: str
    path: str
    answer: type[T]
    body: bytes = b""
    waits: bool = False
    """Whether the answer may take as long as it likes."""
    again: bool = True
    """Whether asking twice does what asking once does."""


class Reply(NamedTuple):
    """What came back."""

    status: int
    content: bytes
    server: str = ""
    """Who says that: `maxwell/` and its version."""


def about() -> Call[Node]:
    """How does the node stand?"""
    return Call("GET", f"{API}/node", Node)


def processes(*, ended: bool = False) -> Call[list[Process]]:
    """Which processes are there?"""
    return Call("GET", f"{API}/processes{'?all=1' if ended else ''}", list[Process])


def submit(submission: Submission) -> Call[Submitted]:
    """Take work; compiling may take minutes."""
    if not submission.id:
        submission = msgspec.structs.replace(submission, id=os.urandom(16).hex())
    return Call("POST", f"{API}/processes", Submitted, _json(submission), waits=True)


def process(name: str) -> Call[Process]:
    """How does a process stand?"""
    return Call("GET", process_path(name), Process)


def why(name: str) -> Call[str]:
    """Why did a process end, or how does it live?"""
    return Call("GET", process_path(name, "/why"), str)


def bill(name: str) -> Call[str]:
    """Requests the bill of an exited process."""
    return Call("GET", process_path(name, "/why?bill=1"), str)


def wait(name: str) -> Call[Process]:
    """How does a process end?"""
    return Call("GET", process_path(name, "/wait"), Process, waits=True)


def kill(name: str, reason: str | None = None) -> Call[Process]:
    """End a process."""
    body = Kill() if reason is None else Kill(reason=reason)
    return Call("POST", process_path(name, "/kill"), Process, _json(body), again=False)


def fund(name: str, energy: str) -> Call[Process]:
    """Move energy from a process's account into its purse."""
    body = _json(Fund(energy=energy))
    return Call("POST", process_path(name, "/fund"), Process, body, again=False)


def bid(name: str, *, price: float | None = None, urgency: float | None = None) -> Call[Process]:
    """Change a bid."""
    body = _json(Bid(price=price, urgency=urgency))
    return Call("POST", process_path(name, "/bid"), Process, body)


def accounts() -> Call[list[Account]]:
    """Who pays?"""
    return Call("GET", f"{API}/accounts", list[Account])


def open_account(account: NewAccount) -> Call[Account]:
    """Open an account."""
    return Call("POST", f"{API}/accounts", Account, _json(account), again=False)


def fund_account(name: str, energy: str) -> Call[Account]:
    """Move energy from the account `default` into another."""
    path = f"{API}/accounts/{quote(name, safe='')}/fund"
    return Call("POST", path, Account, _json(Fund(energy=energy)), again=False)


def close_account(name: str) -> Call[Account]:
    """Close an account; what it holds goes to the account `default`."""
    return Call("DELETE", f"{API}/accounts/{quote(name, safe='')}", Account, again=False)


def supply() -> Call[Supply]:
    """Where are all credits from, and where are they?"""
    return Call("GET", f"{API}/supply", Supply)


def make_grant(terms: NewGrant) -> Call[MadeGrant]:
    """Set energy apart for who shows a token."""
    return Call("POST", f"{API}/grants", MadeGrant, _json(terms), again=False)


def grants() -> Call[list[Grant]]:
    """What is handed over?"""
    return Call("GET", f"{API}/grants", list[Grant])


def revoke_grant(grant: str) -> Call[Grant]:
    """End a grant, or a part of one."""
    return Call("POST", f"{API}/grants/revoke", Grant, _json(Revocation(grant=grant)))


def upload(digest: str, size: int) -> Call[Upload]:
    """Is a file there, or may it come?"""
    return Call("GET", f"{upload_path(digest)}?bytes={size}", Upload)


def upload_path(digest: str) -> str:
    """Returns where a file is sent."""
    return f"{API}/uploads/{digest}"


def process_path(name: str, what: str = "") -> str:
    """Returns the path of a process, or of something of it."""
    return f"{API}/processes/{quote(name, safe='')}{what}"


def logs_path(name: str, *, follow: bool) -> str:
    """Returns the path of what a process prints."""
    return process_path(name, "/logs" + ("?follow=1" if follow else ""))


def events_path(*, samples: bool) -> str:
    """Returns the path of what happens on the node."""
    return f"{API}/events" + ("?samples=1" if samples else "")


_decoders: dict[object, Any] = {}
_lock: Final = Lock()


def decoder_of(kind: type[T]) -> msgspec.json.Decoder[T]:
    """Returns what reads a kind of answer, in any thread.

    msgspec reads the fields of a structure when it first decodes one, and ends the program when two
    threads do that at once.
    """
    with _lock:
        if kind not in _decoders:
            _decoders[kind] = msgspec.json.Decoder(kind)
        return _decoders[kind]


def answer(call: Call[T], address: Address, reply: Reply) -> T:
    """Returns what a node answered.

    Raises:
        MaxwellError: what it refused, as the error that it stands for.
    """
    if reply.status >= REFUSED:
        raise refusal(address, reply)
    if call.answer is str:
        return cast(T, reply.content.decode("utf-8", "replace"))
    try:
        return decoder_of(call.answer).decode(reply.content)
    except msgspec.DecodeError as error:
        raise _strange(address, str(error), reply) from error


def event(line: bytes) -> Change | Sample:
    """Returns what a line of the events says."""
    kind = Change if line.startswith(b'{"change"') else Sample
    return decoder_of(kind).decode(line)


def returncode(ended: Process) -> int | None:
    """Returns what a program exits with that stands for a process; None while it lives.

    A signal that ended a command, and why it could not start, are shown as shells show them.
    """
    if ended.outcome is None:
        return None
    if ended.kind == "command" and ended.exit_code:
        return ended.exit_code if ended.exit_code > 0 else 128 - ended.exit_code
    return exit_code(ended.outcome, ended.exit_code)


def refusal(address: Address, reply: Reply) -> MaxwellError:
    """Returns why a node refused something."""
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
    """Says that something answers as no node of this version does."""
    hint = _versions(reply) or "is this the address of a node, and the port right?"
    return NodeError(f"{address} does not answer as a node does: {what}", hint=hint)


def _versions(reply: Reply) -> str:
    """Says that the node is of another version, if it is."""
    name, _, version = reply.server.partition("/")
    if name != "maxwell" or version == __version__:
        return ""
    return f"the node runs Maxwell {version[:32]}, and this is {__version__}: use the same here"


def broken(address: Address, what: str) -> NodeError:
    """Says that a node stopped answering."""
    return NodeError(
        f"the node at {address} did not answer to the end: {what}",
        hint="the terminal or the log of `maxwell up` says more",
    )


def _json(record: object) -> bytes:
    return msgspec.json.encode(record)


def _raised(error: Error) -> MaxwellError:
    raised = error_of(error.code, error.message, hint=error.hint)
    return raised.with_more([_raised(other) for other in error.more]) if error.more else raised
