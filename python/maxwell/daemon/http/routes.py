"""The route table, from which the router and the OpenAPI document are generated."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Literal, NamedTuple

from maxwell.api import models as api
from maxwell.api.daily_usage import AccountDay

if TYPE_CHECKING:
    from collections.abc import Sequence

TEXT_TYPE: Final = "text/plain; charset=utf-8"
LINES_TYPE: Final = "application/x-ndjson"
HTML_TYPE: Final = "text/html; charset=utf-8"
METRICS_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"


class Parameter(NamedTuple):
    """A query parameter of a route."""

    name: str
    text: str
    kind: Literal["boolean", "integer", "string", "day"] = "boolean"
    choices: tuple[str, ...] = ()


class JsonLines(NamedTuple):
    """Describes a newline-delimited JSON response by its record types."""

    kinds: tuple[type, ...]


class ContentTypes(NamedTuple):
    """Describes a non-JSON response by its possible content types."""

    names: tuple[str, ...]


class Route(NamedTuple):
    """An API endpoint. Its handler method has the same name."""

    name: str
    method: Literal["GET", "POST", "PUT", "DELETE"]
    path: str
    text: str
    response: object
    """The response type: a model, `JsonLines`, `ContentTypes`, or None for no body."""
    status: int = 200
    body: object = None
    """The request model, or `bytes` for a raw body."""
    parameters: tuple[Parameter, ...] = ()
    error_statuses: tuple[int, ...] = ()


_PROCESS_PATH: Final = f"{api.API}/processes/{{name}}"
_ACCOUNT_PATH: Final = f"{api.API}/accounts/{{name}}"
_GRANTS: Final = f"{api.API}/grants"
_UPLOAD_PATH: Final = f"{api.API}/uploads/{{digest}}"

ROUTES: Final[Sequence[Route]] = (
    Route(
        "submit",
        "POST",
        f"{api.API}/processes",
        "Submit a process, or all of a fleet file; answered when they are admitted",
        api.Submitted,
        status=201,
        body=api.Submission,
        error_statuses=(400, 402, 409, 413),
    ),
    Route(
        "processes",
        "GET",
        f"{api.API}/processes",
        "Processes that live, the oldest first",
        list[api.Process],
        parameters=(Parameter("all", "Those that ended, too"),),
    ),
    Route("process", "GET", _PROCESS_PATH, "One process", api.Process, error_statuses=(404,)),
    Route(
        "wait",
        "GET",
        f"{_PROCESS_PATH}/wait",
        "One process, once it has ended",
        api.Process,
        error_statuses=(404,),
    ),
    Route(
        "why",
        "GET",
        f"{_PROCESS_PATH}/why",
        "Why a process ended, or how it lives",
        ContentTypes((TEXT_TYPE,)),
        parameters=(Parameter("bill", "Only the bill of the last attempt that has ended"),),
        error_statuses=(404,),
    ),
    Route(
        "logs",
        "GET",
        f"{_PROCESS_PATH}/logs",
        "What a process printed, in frames: a byte for the stream (1 output, 2 errors, 0 a note of "
        "the node), four bytes for the length, the highest first, and the data",
        ContentTypes((api.LOGS_TYPE, TEXT_TYPE)),
        parameters=(
            Parameter("follow", "Go on until the process has ended"),
            Parameter("from", "Leave out so many bytes of this answer", "integer"),
            Parameter("text", "Without frames, as text"),
            Parameter("stream", "Only this one", "string", ("stdout", "stderr")),
        ),
        error_statuses=(400, 404),
    ),
    Route(
        "stdin",
        "POST",
        f"{_PROCESS_PATH}/stdin",
        "Standard input of a process that was submitted with `attach`; it ends with the body",
        None,
        status=204,
        body=bytes,
        error_statuses=(400, 404),
    ),
    Route(
        "kill",
        "POST",
        f"{_PROCESS_PATH}/kill",
        "End a process",
        api.Process,
        body=api.Kill,
        error_statuses=(400, 404),
    ),
    Route(
        "fund",
        "POST",
        f"{_PROCESS_PATH}/fund",
        "Give a process energy, from its account",
        api.Process,
        body=api.Fund,
        error_statuses=(400, 402, 404),
    ),
    Route(
        "bid",
        "POST",
        f"{_PROCESS_PATH}/bid",
        "Change the bid of a process",
        api.Process,
        body=api.Bid,
        error_statuses=(400, 404),
    ),
    Route(
        "upload",
        "GET",
        _UPLOAD_PATH,
        "Whether the node has a file, by its SHA-256 in hexadecimal digits; it then stays for an "
        "hour, or as long as a process needs it. With `bytes` a refusal says why it cannot come",
        api.Upload,
        parameters=(Parameter("bytes", "How large the file is", "integer"),),
        error_statuses=(400, 413, 507),
    ),
    Route(
        "take_upload",
        "PUT",
        _UPLOAD_PATH,
        "Send a file, with its `Content-Length`, to be named in the `files` of a submission",
        api.Upload,
        status=201,
        body=bytes,
        error_statuses=(400, 411, 413, 507),
    ),
    Route("node", "GET", f"{api.API}/node", "The node itself", api.Node),
    Route(
        "history",
        "GET",
        f"{api.API}/history",
        "Price and power every few seconds of the last 15 minutes",
        list[api.Moment],
    ),
    Route("accounts", "GET", f"{api.API}/accounts", "Who pays", list[api.Account]),
    Route(
        "open_account",
        "POST",
        f"{api.API}/accounts",
        "Open an account",
        api.Account,
        status=201,
        body=api.NewAccount,
        error_statuses=(400, 402, 409),
    ),
    Route(
        "fund_account",
        "POST",
        f"{_ACCOUNT_PATH}/fund",
        "Give an account energy, from the account `default`",
        api.Account,
        body=api.Fund,
        error_statuses=(400, 402, 404),
    ),
    Route(
        "close_account",
        "DELETE",
        _ACCOUNT_PATH,
        "Close an account that nobody lives on; what it holds goes to the account `default`",
        api.Account,
        error_statuses=(404, 409),
    ),
    Route(
        "supply",
        "GET",
        f"{api.API}/supply",
        "Where all credits are from, and where they are",
        api.Supply,
    ),
    Route(
        "make_grant",
        "POST",
        _GRANTS,
        "Set energy of an account apart for who shows a token",
        api.MadeGrant,
        status=201,
        body=api.NewGrant,
        error_statuses=(400, 402, 404),
    ),
    Route(
        "grants",
        "GET",
        _GRANTS,
        "What is handed over; to who shows a grant, how that one stands",
        list[api.Grant],
    ),
    Route(
        "revoke_grant",
        "POST",
        f"{_GRANTS}/revoke",
        "End a grant, or a narrowed part of one: what is left goes back to where it came from",
        api.Grant,
        body=api.Revocation,
        error_statuses=(404,),
    ),
    Route(
        "usage",
        "GET",
        f"{api.API}/usage",
        "What each account used, by day (UTC)",
        list[AccountDay],
        parameters=(
            Parameter("since", "The first day", "day"),
            Parameter("until", "The last day", "day"),
        ),
        error_statuses=(400,),
    ),
    Route(
        "events",
        "GET",
        f"{api.API}/events",
        "What happens from now on, a JSON object a line; who reads too slowly is cut off",
        JsonLines((api.Change, api.Sample)),
        parameters=(Parameter("samples", "The node and its processes each second, too"),),
    ),
    Route("metrics", "GET", "/metrics", "Figures for Prometheus", ContentTypes((METRICS_TYPE,))),
    Route("openapi", "GET", "/openapi.json", "This description", dict[str, object]),
    Route("page", "GET", "/", "A page for people", ContentTypes((HTML_TYPE,))),
)
