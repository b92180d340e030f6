"""Builds API requests and decodes responses for the synchronous and asyncio clients."""

from __future__ import annotations

import os
from threading import Lock
from typing import TYPE_CHECKING, Any, Final, NamedTuple, cast
from urllib.parse import quote, urlencode

import msgspec

from maxwell.config.task_rows import rows_as_json
from maxwell.errors import MaxwellError, NodeError, error_of
from maxwell.records.api.models import (
    API,
    Account,
    AccountLimit,
    Bid,
    Change,
    Error,
    Fund,
    Grant,
    GrantEnv,
    GrantLimit,
    Kill,
    MadeGrant,
    NewAccount,
    NewGrant,
    NewGrantEnv,
    Node,
    Process,
    Revocation,
    Sample,
    Submission,
    Submitted,
    Supply,
    Upload,
    VmSupport,
)
from maxwell.records.states import exit_code
from maxwell.version import __version__

if TYPE_CHECKING:
    from maxwell.records.api.node_address import Address
    from maxwell.records.comparison import Comparison
    from maxwell.records.threshold import Threshold

ERROR_STATUS_MIN: Final = 400
_NOT_FOUND: Final = 404
_BUSY: Final = 503
_VERSION_MISMATCH_CODES: Final = ("MX1001", "MX1004")
"""Error codes that a version mismatch can cause."""


class ApiRequest[T](NamedTuple):
    """An API request and its response type."""

    method: str
    path: str
    response_type: type[T]
    body: bytes = b""
    is_long_poll: bool = False
    """Whether to wait for the response without a timeout."""
    is_idempotent: bool = True
    """Whether the request may be retried."""


class RawResponse(NamedTuple):
    """A raw HTTP response."""

    status: int
    content: bytes
    server: str = ""
    """The `Server` header: `maxwell/VERSION`."""
    missing_nodes: str = ""  # The header that names the cluster nodes whose data it lacks.


def node_info() -> ApiRequest[Node]:
    return ApiRequest("GET", f"{API}/node", Node)


def vm_support(*, emulate: bool = False) -> ApiRequest[VmSupport]:
    """Asks how the node runs VMs. It has no timeout, because the first request probes KVM."""
    path = f"{API}/vm{'?emulate=1' if emulate else ''}"
    return ApiRequest("GET", path, VmSupport, is_long_poll=True)


def processes(*, ended: bool = False) -> ApiRequest[list[Process]]:
    return ApiRequest("GET", f"{API}/processes{'?all=1' if ended else ''}", list[Process])


def submit(submission: Submission) -> ApiRequest[Submitted]:
    """Builds an idempotent submit request with no timeout; compiling may take minutes."""
    if not submission.id:
        submission = msgspec.structs.replace(submission, id=os.urandom(16).hex())
    if submission.umask is None and (submission.process is None or "command" in submission.process):
        submission = msgspec.structs.replace(submission, umask=_current_umask())
    return ApiRequest("POST", f"{API}/processes", Submitted, _json(submission), is_long_poll=True)


def _current_umask() -> int:
    """Reads the umask from `/proc` if possible, because `os.umask` affects other threads."""
    try:
        with open("/proc/self/status", "rb") as status:
            return int(status.read().partition(b"\nUmask:")[2].split()[0], 8)
    except OSError, IndexError:
        umask = os.umask(0o077)
        os.umask(umask)
        return umask


def process(name: str) -> ApiRequest[Process]:
    return ApiRequest("GET", process_path(name), Process)


def why(name: str) -> ApiRequest[str]:
    return ApiRequest("GET", process_path(name, "/why"), str)


def bill(name: str) -> ApiRequest[str]:
    """Requests the bill of an exited process."""
    return ApiRequest("GET", process_path(name, "/why?bill=1"), str)


def wait(name: str) -> ApiRequest[Process]:
    """Requests a process's final status, which the daemon sends when the process exits."""
    return ApiRequest("GET", process_path(name, "/wait"), Process, is_long_poll=True)


def kill(name: str, reason: str | None = None) -> ApiRequest[Process]:
    body = Kill() if reason is None else Kill(reason=reason)
    return ApiRequest(
        "POST", process_path(name, "/kill"), Process, _json(body), is_idempotent=False
    )


def pause(name: str) -> ApiRequest[Process]:
    """Requests a pause, with no timeout; a VM may first be written to disk."""
    return ApiRequest("POST", process_path(name, "/pause"), Process, is_long_poll=True)


def resume(name: str, *, only_unpause: bool = False) -> ApiRequest[Process]:
    path = process_path(name, "/resume?only_unpause=1" if only_unpause else "/resume")
    return ApiRequest("POST", path, Process, is_long_poll=True)


def fund(
    name: str, energy: str | None, *, spend_max: str | None = None, resume: bool = False
) -> ApiRequest[Process]:
    """Requests a transfer to a process's balance, a higher dollar limit or the end of a pause."""
    body = _json(Fund(energy=energy, spend_max=spend_max, resume=resume))
    return ApiRequest("POST", process_path(name, "/fund"), Process, body, is_idempotent=False)


def bid(
    name: str, *, price: float | None = None, urgency: float | None = None, reason: str = ""
) -> ApiRequest[Process]:
    body = _json(Bid(price=price, urgency=urgency, reason=reason))
    return ApiRequest("POST", process_path(name, "/bid"), Process, body)


def accounts() -> ApiRequest[list[Account]]:
    return ApiRequest("GET", f"{API}/accounts", list[Account])


def open_account(account: NewAccount) -> ApiRequest[Account]:
    return ApiRequest("POST", f"{API}/accounts", Account, _json(account), is_idempotent=False)


def fund_account(name: str, energy: str) -> ApiRequest[Account]:
    """Requests a transfer from the `default` account to the named account."""
    path = f"{API}/accounts/{quote(name, safe='')}/fund"
    return ApiRequest("POST", path, Account, _json(Fund(energy=energy)), is_idempotent=False)


def limit_account(name: str, spend_max: str | None) -> ApiRequest[Account]:
    """Requests a new daily limit for an account; None removes the limit."""
    path = f"{API}/accounts/{quote(name, safe='')}/limit"
    return ApiRequest("POST", path, Account, _json(AccountLimit(spend_max=spend_max)))


def close_account(name: str) -> ApiRequest[Account]:
    return ApiRequest(
        "DELETE", f"{API}/accounts/{quote(name, safe='')}", Account, is_idempotent=False
    )


def supply() -> ApiRequest[Supply]:
    return ApiRequest("GET", f"{API}/supply", Supply)


def make_grant(terms: NewGrant) -> ApiRequest[MadeGrant]:
    return ApiRequest("POST", f"{API}/grants", MadeGrant, _json(terms), is_idempotent=False)


def grants() -> ApiRequest[list[Grant]]:
    return ApiRequest("GET", f"{API}/grants", list[Grant])


def limit_grant(limit: GrantLimit) -> ApiRequest[Grant]:
    return ApiRequest("POST", f"{API}/grants/limit", Grant, _json(limit))


def grant_env(request: NewGrantEnv) -> ApiRequest[GrantEnv]:
    return ApiRequest("POST", f"{API}/grants/env", GrantEnv, _json(request))


def revoke_grant(grant: str) -> ApiRequest[Grant]:
    return ApiRequest("POST", f"{API}/grants/revoke", Grant, _json(Revocation(grant=grant)))


def upload(digest: str, size: int) -> ApiRequest[Upload]:
    """Asks whether the node already has a file or can accept it."""
    return ApiRequest("GET", f"{upload_path(digest)}?bytes={size}", Upload)


def upload_path(digest: str) -> str:
    return f"{API}/uploads/{digest}"


def process_path(name: str, detail: str = "") -> str:
    if "/" in name:  # Even a quoted slash would select another route.
        hint = "for a task, pass the name of its job; `maxwell report` lists a batch's jobs"
        raise NodeError(f"process {name!r} not found", code="MX2002", hint=hint)
    return f"{API}/processes/{quote(name, safe='@')}{detail}"


def directory_path(name: str, *, manifest: bool = False) -> str:
    """Returns the URL path of a job's uploaded directory, or of the manifest of the upload."""
    return process_path(name, "/directory?manifest=1" if manifest else "/directory")


def logs_path(
    name: str,
    *,
    follow: bool,
    previous: bool = False,
    all_attempts: bool = False,
    pid: int = 0,
    attempt: int = 0,
) -> str:
    values = {
        "follow": follow,
        "previous": previous,
        "all": all_attempts,
        "pid": pid,
        "attempt": attempt,
    }
    query = "&".join(f"{key}={value:d}" for key, value in values.items() if value)
    return process_path(name, f"/logs?{query}" if query else "/logs")


def calls_path(name: str, *, follow: bool) -> str:
    return process_path(name, "/calls?follow=1" if follow else "/calls")


def tasks_path(name: str, *, outputs: bool = False) -> str:
    return process_path(name, "/tasks?outputs=1" if outputs else "/tasks")


def comparison(name: str, columns: tuple[str, ...] = ()) -> ApiRequest[Comparison]:
    from maxwell.records.comparison import Comparison

    query = urlencode({"by": columns}, doseq=True, errors="replace")
    path = process_path(name, f"/comparison?{query}" if query else "/comparison")
    return ApiRequest("GET", path, Comparison, is_long_poll=True)


def threshold(name: str, solved_min: str | None = None) -> ApiRequest[Threshold]:
    from maxwell.records.threshold import Threshold

    path = process_path(name, "/threshold")
    if solved_min is not None:
        path += "?" + urlencode({"solved_min": solved_min}, errors="replace")
    return ApiRequest("GET", path, Threshold, is_long_poll=True)


def retry_submission(name: str, *, resume: bool = False) -> ApiRequest[Submission]:
    """Requests the submission that retries or resumes a finished batch."""
    return ApiRequest(
        "GET", process_path(name, "/retry?resume=1" if resume else "/retry"), Submission
    )


def communicate_path(status: Process) -> str:
    """Returns the URL path from which `communicate` reads a job's log.

    If the job always restarts, the path selects only the current attempt, so that the stream ends.
    """
    pid = status.pid if status.restart == "always" else 0
    return logs_path(status.name, follow=True, all_attempts=status.restart == "on-failure", pid=pid)


def events_path(*, samples: bool, pauses: bool = False) -> str:
    query = "&".join(f"{key}=1" for key, on in {"samples": samples, "pauses": pauses}.items() if on)
    return f"{API}/events?{query}" if query else f"{API}/events"


_decoders: dict[object, Any] = {}
_lock: Final = Lock()


def decoder_of[T](kind: type[T]) -> msgspec.json.Decoder[T]:
    """Returns a cached JSON decoder for a response type. Thread-safe.

    msgspec inspects a struct's fields on first use, and crashes if two threads do so concurrently.
    """
    with _lock:
        if kind not in _decoders:
            _decoders[kind] = msgspec.json.Decoder(kind)
        return _decoders[kind]


def decode_response[T](call: ApiRequest[T], address: Address, reply: RawResponse) -> T:
    """Decodes a response, or raises the `MaxwellError` that it contains."""
    if reply.status >= ERROR_STATUS_MIN:
        raise decode_error(address, reply)
    if call.response_type is str:
        return cast("T", reply.content.decode("utf-8", "replace"))
    try:
        return decoder_of(call.response_type).decode(reply.content)
    except msgspec.DecodeError as error:
        raise _protocol_error(address, str(error), reply) from error


def decode_event(line: bytes) -> Change | Sample:
    kind = Change if line.startswith(b'{"change"') else Sample
    return decoder_of(kind).decode(line)


def returncode(ended: Process) -> int | None:
    """Returns the exit status to report for a process, or None if it has not exited.

    Signals and failures to start follow shell conventions.
    """
    if ended.outcome is None:
        return None
    if ended.kind == "command" and ended.exit_code:
        return ended.exit_code if ended.exit_code > 0 else 128 - ended.exit_code
    return exit_code(ended.outcome, ended.exit_code)


def decode_error(address: Address, reply: RawResponse) -> MaxwellError:
    try:
        error = decoder_of(Error).decode(reply.content)
    except msgspec.DecodeError:
        if reply.status == _BUSY:
            return NodeError(f"{address} has too many connections", hint="try again later")
        return _protocol_error(address, f"status {reply.status}", reply)
    raised = _to_exception(error)
    if reply.status == _NOT_FOUND and raised.code == "MX1001":
        raised.hint = "the node runs an older version that lacks this feature; upgrade it"
    versions = _version_hint(reply)
    if versions and raised.code in _VERSION_MISMATCH_CODES:
        raised.hint = f"{raised.hint}; {versions}" if raised.hint else versions
    return raised


def _protocol_error(address: Address, detail: str, reply: RawResponse) -> NodeError:
    hint = _version_hint(reply) or "check the node's address and port"
    return NodeError(f"unexpected response from {address}: {detail}", hint=hint)


def _version_hint(reply: RawResponse) -> str:
    name, _, version = reply.server.partition("/")
    if name != "maxwell" or version == __version__:
        return ""
    return (
        f"install matching versions: the node runs Maxwell {version[:32]}, and this client is "
        f"{__version__}"
    )


def connection_error(address: Address, detail: str) -> NodeError:
    return NodeError(
        f"lost the connection to the node at {address}: {detail}",
        hint="check the output of `maxwell up` for details",
    )


def _json(record: object) -> bytes:
    return msgspec.json.encode(record, enc_hook=rows_as_json)


def _to_exception(error: Error) -> MaxwellError:
    raised = error_of(error.code, error.message, hint=error.hint)
    raised.unreached = tuple(error.unreached or ())
    return (
        raised.with_more([_to_exception(other) for other in error.more]) if error.more else raised
    )
