"""The route table, from which the router and the OpenAPI document are generated."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Literal, NamedTuple

from maxwell.gateway.shared.price_list.status import PriceListStatus
from maxwell.records.api import models as api
from maxwell.records.api.daily_usage import AccountDay
from maxwell.records.api.exec_models import (
    ExecCommand,
    ExecEvent,
    ExecInput,
    ExecRequest,
    ExecStatus,
)
from maxwell.records.api.file_models import FileAction, FileEntry, FileEvent
from maxwell.records.call_list import CallGap, ModelCall
from maxwell.records.comparison import Comparison
from maxwell.records.private_terms import PrivateTerms
from maxwell.records.task_results import Task
from maxwell.records.threshold import Threshold
from maxwell.records.transcript import Exchange

if TYPE_CHECKING:
    from collections.abc import Sequence

TEXT_TYPE: Final = "text/plain; charset=utf-8"
BYTES_TYPE: Final = "application/octet-stream"
CSV_TYPE: Final = "text/csv"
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
    alternative: str = ""
    """A content type that a query parameter selects instead."""


class ContentTypes(NamedTuple):
    """Describes a non-JSON response by its possible content types."""

    names: tuple[str, ...]


class Route(NamedTuple):
    """An API endpoint. Its handler has the same name."""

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
_USER: Final = Parameter("user", "Act as this user of the sandbox, as in `ExecRequest`", "string")
_FILE: Final = (
    Parameter("path", "Relative to the job's directory; with `user`, `~` is its home", "string"),
    _USER,
    Parameter(
        "owner", "Act as root, but create files for this user, and start `~` there", "string"
    ),
)

RUNNING_JOB_ROUTES: Final[Sequence[Route]] = (
    Route(
        "exec",
        "POST",
        f"{_PROCESS_PATH}/exec",
        "Run a command in a VM or confined job and stream its events; disconnecting ends it "
        "unless it is detached",
        JsonLines((ExecEvent,)),
        body=ExecRequest,
        error_statuses=(400, 404, 409, 413),
    ),
    Route(
        "exec_commands",
        "GET",
        f"{_PROCESS_PATH}/exec",
        "List a job's detached commands that are running",
        list[ExecCommand],
        error_statuses=(400, 404, 409),
    ),
    Route(
        "exec_input",
        "POST",
        f"{_PROCESS_PATH}/exec/{{id}}",
        "Send input, a terminal size or a signal to a command, by `id` or, if detached, by `pid`",
        ExecStatus,
        body=ExecInput,
        error_statuses=(400, 404, 409, 413),
    ),
    Route(
        "archive",
        "GET",
        f"{_PROCESS_PATH}/archive",
        "Download a file or directory of a VM or confined job as a tar archive",
        ContentTypes((api.TAR_TYPE,)),
        parameters=(
            Parameter("path", "The source, relative to the job's directory", "string"),
            Parameter("follow", "Follow `path` if it is a symlink"),
            Parameter("file", "Require `path` to lead to a regular file"),
            _USER,
        ),
        error_statuses=(400, 404, 409),
    ),
    Route(
        "put_archive",
        "PUT",
        f"{_PROCESS_PATH}/archive",
        "Extract a tar archive in a VM or confined job",
        None,
        status=204,
        body=bytes,
        parameters=(
            Parameter("path", "The destination, relative to the job's directory", "string"),
            Parameter("rename", "Unless `path` is a directory, store the only top entry as `path`"),
            Parameter("file", "Store the archive's only file as `path`, creating its parents"),
            _USER,
        ),
        error_statuses=(400, 404, 409, 507),
    ),
    Route(
        "files",
        "GET",
        f"{_PROCESS_PATH}/files",
        "Describe a path in a VM or confined job, or list at most 100,000 entries below it",
        list[FileEntry],
        parameters=(
            *_FILE,
            Parameter("depth", "List this many levels, depth first and by name", "integer"),
        ),
        error_statuses=(400, 403, 404, 409),
    ),
    Route(
        "file_action",
        "POST",
        f"{_PROCESS_PATH}/files",
        "Create a directory, or move or remove a path; returns the resulting entry, if any",
        list[FileEntry],
        body=FileAction,
        error_statuses=(400, 403, 404, 409, 413, 507),
    ),
    Route(
        "file_data",
        "GET",
        f"{_PROCESS_PATH}/files/data",
        "Download the content of a regular file",
        ContentTypes((BYTES_TYPE,)),
        parameters=_FILE,
        error_statuses=(400, 403, 404, 409),
    ),
    Route(
        "put_file_data",
        "PUT",
        f"{_PROCESS_PATH}/files/data",
        "Store the request body as a file, creating its parents",
        FileEntry,
        body=bytes,
        parameters=(
            *_FILE,
            Parameter("attributes", "A JSON object of `user.` attributes to set", "string"),
            Parameter("attribute_prefix", "Remove old attributes with this prefix", "string"),
        ),
        error_statuses=(400, 403, 404, 409, 507),
    ),
    Route(
        "file_events",
        "GET",
        f"{_PROCESS_PATH}/files/events",
        "Stream the changes in a directory",
        JsonLines((FileEvent,)),
        parameters=(
            *_FILE,
            Parameter("recursive", "Include subdirectories"),
            Parameter("entries", "Describe each changed entry"),
        ),
        error_statuses=(400, 403, 404, 409),
    ),
    Route(
        "port",
        "POST",
        f"{_PROCESS_PATH}/ports/{{port}}",
        "Connect to a TCP port on a job's loopback; the two bodies carry the data both ways",
        ContentTypes((BYTES_TYPE,)),
        body=bytes,
        error_statuses=(400, 404, 409, 502),
    ),
    Route(
        "timeout",
        "POST",
        f"{_PROCESS_PATH}/timeout",
        "Restart a sandbox's timeout",
        api.Process,
        body=api.Timeout,
        error_statuses=(400, 404),
    ),
    Route(
        "network",
        "POST",
        f"{_PROCESS_PATH}/network",
        "Replace a sandbox's network rules",
        api.Process,
        body=api.Network,
        error_statuses=(400, 404),
    ),
    Route(
        "pause",
        "POST",
        f"{_PROCESS_PATH}/pause",
        "Pause a job until it is resumed, or let a batch start no more tasks",
        api.Process,
        error_statuses=(400, 404, 409),
    ),
    Route(
        "resume",
        "POST",
        f"{_PROCESS_PATH}/resume",
        "Resume a paused job, or the unfinished tasks of a batch with its stored options",
        api.Process,
        parameters=(
            Parameter("as_holder", "Fail if the node's owner has paused it"),
            Parameter("only_unpause", "Start no further run of a batch that has finished"),
        ),
        error_statuses=(400, 402, 404, 409),
    ),
)
"""The routes that only the job's own node can serve, and that may take any length of time."""

_PRICES: Final = f"{api.API}/prices"
_PRICED_NODE: Final = Parameter("node", "In a cluster, the node; by default, this one", "string")
PRICE_ROUTES: Final[Sequence[Route]] = (
    Route(
        "prices",
        "GET",
        _PRICES,
        "Describe the price list that new model calls use",
        PriceListStatus,
        parameters=(_PRICED_NODE,),
        error_statuses=(404,),
    ),
    Route(
        "update_prices",
        "PUT",
        _PRICES,
        "Replace the price list with one in the JSON format of genai-prices",
        PriceListStatus,
        body=bytes,
        parameters=(
            _PRICED_NODE,
            Parameter("fresh", "Date the list today, because it has just been downloaded"),
        ),
        error_statuses=(400, 404, 413),
    ),
    Route(
        "reset_prices",
        "DELETE",
        _PRICES,
        "Return to the price list inside the installed genai-prices",
        PriceListStatus,
        parameters=(_PRICED_NODE,),
        error_statuses=(400, 404),
    ),
)

ROUTES: Final[Sequence[Route]] = (
    Route(
        "submit",
        "POST",
        f"{api.API}/processes",
        "Submit a process or a fleet file; responds once the processes are admitted",
        api.Submitted,
        status=201,
        body=api.Submission,
        parameters=(
            Parameter("umask", "Default for the body's `umask`, in decimal", "integer"),
            Parameter("has_default_parallel", "Sets the body's field of that name", "boolean"),
        ),
        error_statuses=(400, 402, 409, 413),
    ),
    Route(
        "processes",
        "GET",
        f"{api.API}/processes",
        "List active processes, oldest first",
        list[api.Process],
        parameters=(Parameter("all", "Include exited processes"),),
    ),
    Route(
        "process",
        "GET",
        _PROCESS_PATH,
        "Get the status of a process",
        api.Process,
        error_statuses=(404,),
    ),
    Route(
        "wait",
        "GET",
        f"{_PROCESS_PATH}/wait",
        "Wait for a process to exit and return its final status",
        api.Process,
        error_statuses=(404,),
    ),
    Route(
        "why",
        "GET",
        f"{_PROCESS_PATH}/why",
        "Explain why a process exited, or describe its current state",
        ContentTypes((TEXT_TYPE,)),
        parameters=(Parameter("bill", "Return only the bill of the last finished attempt"),),
        error_statuses=(404,),
    ),
    Route(
        "logs",
        "GET",
        f"{_PROCESS_PATH}/logs",
        "Get a process's output as frames: a stream byte (1 stdout, 2 stderr, 0 daemon message), "
        "a four-byte big-endian length, and the data",
        ContentTypes((api.LOGS_TYPE, TEXT_TYPE)),
        parameters=(
            Parameter("follow", "Stream output, across restarts, until the job exits"),
            Parameter("previous", "Return only the attempt before the latest"),
            Parameter("attempt", "Return only this attempt of a batch's task, from 1", "integer"),
            Parameter("all", "Start with the earlier attempts, at most 16"),
            Parameter("pid", "Return only the attempt with this process ID", "integer"),
            Parameter("task", "With `pid`, read the log of this task of a batch", "integer"),
            Parameter("result", "In a cluster, return the log with this `result_id`", "string"),
            Parameter("from", "Offset in the first attempt's output, in bytes", "integer"),
            Parameter("text", "Return plain text instead of frames"),
            Parameter(
                "stream",
                "Return only this output stream; nodes read each other's `calls` and `transcripts`",
                "string",
                ("stdout", "stderr", "calls", "transcripts"),
            ),
        ),
        error_statuses=(400, 404),
    ),
    Route(
        "calls",
        "GET",
        f"{_PROCESS_PATH}/calls",
        "List the model calls of a job's retained attempts, in the order in which they ended",
        JsonLines((ModelCall, CallGap)),
        parameters=(Parameter("follow", "Stream calls, across restarts, until the job exits"),),
        error_statuses=(400, 404),
    ),
    Route(
        "transcript",
        "GET",
        f"{_PROCESS_PATH}/transcript",
        "List the requests and replies of a job's retained attempts, if it has `transcripts`",
        JsonLines((Exchange, CallGap)),
        error_statuses=(400, 404),
    ),
    Route(
        "tasks",
        "GET",
        f"{_PROCESS_PATH}/tasks",
        "List the values, outcome and usage of each task of a batch",
        JsonLines((Task,), alternative=CSV_TYPE),
        parameters=(
            Parameter("csv", "Return CSV, as `maxwell report BATCH --csv` prints it"),
            Parameter("outputs", "Add each task's `outputs`, which are read from its log"),
            Parameter("task", "Return only the task with this index", "integer"),
        ),
        error_statuses=(400, 404),
    ),
    Route(
        "comparison",
        "GET",
        f"{_PROCESS_PATH}/comparison",
        "Compare the score and cost of a batch's tasks by some columns; reads every task",
        Comparison,
        parameters=(
            Parameter("by", "Columns, separated by commas; the varied names by default", "string"),
        ),
        error_statuses=(400, 404),
    ),
    Route(
        "threshold",
        "GET",
        f"{_PROCESS_PATH}/threshold",
        "Check whether a batch has solved a share of its tasks; reads every task",
        Threshold,
        parameters=(
            Parameter("solved_min", "A percentage such as 80%; the batch's by default", "string"),
        ),
        error_statuses=(400, 404),
    ),
    Route(
        "batch_copy",
        "GET",
        f"{_PROCESS_PATH}/copy",
        "Download a tar archive of a finished batch's shared copy, which its node signs",
        ContentTypes((api.TAR_TYPE,)),
        parameters=(
            Parameter("with_judge", "Include judge-only columns, and the judge's output and calls"),
        ),
        error_statuses=(400, 404, 409),
    ),
    Route(
        "private_terms",
        "GET",
        f"{_PROCESS_PATH}/private",
        "Get a batch's judge-only columns, its paths and the salted digests of its secrets",
        PrivateTerms,
        error_statuses=(400, 404),
    ),
    Route(
        "retry_submission",
        "GET",
        f"{_PROCESS_PATH}/retry",
        "Get the submission that retries a finished batch; add the `withheld_env` and submit it",
        api.Submission,
        parameters=(Parameter("resume", "Get the one that resumes it, which has `is_resume`"),),
        error_statuses=(400, 404, 409),
    ),
    Route(
        "stdin",
        "POST",
        f"{_PROCESS_PATH}/stdin",
        "Write the request body to the stdin of a process submitted with `attach`, then close "
        "stdin",
        None,
        status=204,
        body=bytes,
        error_statuses=(400, 404),
    ),
    Route(
        "directory",
        "GET",
        f"{_PROCESS_PATH}/directory",
        "Download a tar archive of the files that a VM created or changed in its uploaded "
        "directory, or of the changed files and the logs that a cluster keeps of a job",
        ContentTypes((api.TAR_TYPE, "application/json")),
        parameters=(
            Parameter("result", "The `result_id` of a cluster job or a task's attempt", "string"),
            Parameter("attempt", "The number in the names of its logs; 1 by default", "integer"),
            Parameter(
                "manifest",
                "Return the file type, size, modification time and mode of each uploaded path",
            ),
        ),
        error_statuses=(400, 404, 409, 507),
    ),
    Route(
        "delete_directory",
        "DELETE",
        f"{_PROCESS_PATH}/directory",
        "Delete the uploaded directory of an exited VM",
        None,
        status=204,
        error_statuses=(400, 404, 409),
    ),
    *RUNNING_JOB_ROUTES,
    Route(
        "kill",
        "POST",
        f"{_PROCESS_PATH}/kill",
        "Kill a process",
        api.Process,
        body=api.Kill,
        error_statuses=(400, 404),
    ),
    Route(
        "fund",
        "POST",
        f"{_PROCESS_PATH}/fund",
        "Transfer energy to a process, raise its dollar limit, or resume it",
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
        "Check whether a file is stored, by its hexadecimal SHA-256. A stored file is then "
        "retained for an hour, or while a process needs it. With `bytes`, fails if the file "
        "would not fit",
        api.Upload,
        parameters=(Parameter("bytes", "Size of the file to upload", "integer"),),
        error_statuses=(400, 413, 507),
    ),
    Route(
        "take_upload",
        "PUT",
        _UPLOAD_PATH,
        "Upload a file for a submission's `files` or `directory`; requires `Content-Length`",
        api.Upload,
        status=201,
        body=bytes,
        error_statuses=(400, 411, 413, 507),
    ),
    Route("node", "GET", f"{api.API}/node", "Get the status of the node", api.Node),
    Route(
        "vm",
        "GET",
        f"{api.API}/vm",
        "Get the monitor that a new VM would use, and the progress of preparing one",
        api.VmSupport,
        parameters=(Parameter("emulate", "Describe a VM that sets `emulate`"),),
        error_statuses=(400,),
    ),
    Route(
        "history",
        "GET",
        f"{api.API}/history",
        "List price and power samples from the last 15 minutes",
        list[api.Moment],
    ),
    Route("accounts", "GET", f"{api.API}/accounts", "List accounts", list[api.Account]),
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
        "Transfer energy to an account from the `default` account",
        api.Account,
        body=api.Fund,
        error_statuses=(400, 402, 404),
    ),
    Route(
        "limit_account",
        "POST",
        f"{_ACCOUNT_PATH}/limit",
        "Set or remove an account's daily limit on the cost of model calls",
        api.Account,
        body=api.AccountLimit,
        error_statuses=(400, 404, 409),
    ),
    Route(
        "close_account",
        "DELETE",
        _ACCOUNT_PATH,
        "Close an unused account and move its balance to the `default` account",
        api.Account,
        error_statuses=(404, 409),
    ),
    Route(
        "supply",
        "GET",
        f"{api.API}/supply",
        "Get credit totals by source and by current holder",
        api.Supply,
    ),
    Route(
        "make_grant",
        "POST",
        _GRANTS,
        "Create a grant, which delegates a budget to the bearer of a token",
        api.MadeGrant,
        status=201,
        body=api.NewGrant,
        error_statuses=(400, 402, 404),
    ),
    Route(
        "grants",
        "GET",
        _GRANTS,
        "List grants; a client that authenticates with a grant sees only that grant",
        list[api.Grant],
    ),
    Route(
        "limit_grant",
        "POST",
        f"{_GRANTS}/limit",
        "Raise a grant's limits; its tokens stay valid",
        api.Grant,
        body=api.GrantLimit,
        error_statuses=(400, 402, 404),
    ),
    Route(
        "grant_env",
        "POST",
        f"{_GRANTS}/env",
        "Get the base URLs and keys with which any program spends a grant on model calls",
        api.GrantEnv,
        body=api.NewGrantEnv,
        error_statuses=(400, 403),
    ),
    Route(
        "revoke_grant",
        "POST",
        f"{_GRANTS}/revoke",
        "Revoke a grant or a narrowed sub-grant and refund its remaining balance",
        api.Grant,
        body=api.Revocation,
        error_statuses=(404,),
    ),
    Route(
        "usage",
        "GET",
        f"{api.API}/usage",
        "Get usage per account and day (UTC)",
        list[AccountDay],
        parameters=(
            Parameter("since", "First day to include", "day"),
            Parameter("until", "Last day to include", "day"),
            Parameter("local", "In a cluster, list only this node, including jobs run for peers"),
        ),
        error_statuses=(400,),
    ),
    *PRICE_ROUTES,
    Route(
        "events",
        "GET",
        f"{api.API}/events",
        "Stream new events as newline-delimited JSON; slow clients are disconnected",
        JsonLines((api.Change, api.Sample)),
        parameters=(
            Parameter(
                "samples", "Include a status sample of the node and its processes every second"
            ),
            Parameter("pauses", "Include the changes `paused` and `resumed`"),
        ),
    ),
    Route("metrics", "GET", "/metrics", "Get Prometheus metrics", ContentTypes((METRICS_TYPE,))),
    Route("openapi", "GET", "/openapi.json", "Get this OpenAPI document", dict[str, object]),
    Route("page", "GET", "/", "Get the web UI", ContentTypes((HTML_TYPE,))),
)
