"""Validates HTTP request bodies and converts them to engine requests.

`read_submission` reads a batch's task list, checks the options and links the uploads. Then
`_read_processes` parses the fleet file, or the single `process` as if it were one. With `carry`, a
cluster may copy the job's directory to another node. A `directory` is an uploaded archive.
"""

from __future__ import annotations

import asyncio
import json
import os
from collections import Counter
from contextlib import ExitStack
from decimal import Decimal, InvalidOperation
from pathlib import Path
from typing import TYPE_CHECKING, Final, cast

import msgspec
from msgspec.structs import replace

from maxwell.batch.directories.defaults import with_default_directories
from maxwell.batch.submission import read_tasks, retry_submission, with_transcripts_decided
from maxwell.batch.withheld_variables import missing_variables
from maxwell.client.task_lists.rows import check_array_count, check_length
from maxwell.client.upload_selection import RESOURCE_FILE_KEYS, tables_of
from maxwell.config.account_names import split_account
from maxwell.config.exclusions import requested_patterns
from maxwell.config.job_options import FILE_KEYS
from maxwell.config.job_rules import requests_vm
from maxwell.config.node import image_process_name
from maxwell.config.schema import AccountConfig
from maxwell.config.task_rows import EncodedRows
from maxwell.config.tasks import LIST_BYTES_MAX
from maxwell.config.umask import UMASK_MAX, umask_hint, umask_warnings
from maxwell.errors import ConfigError
from maxwell.gateway.shared.environment import is_set_up
from maxwell.node.http.grant_auth import REQUEST_GRANT
from maxwell.node.http.sandbox_submissions import check_sandbox_submission
from maxwell.node.rpc.messages import (
    DEFAULT_ACCOUNT,
    Allow,
    Give,
    OpenAccount,
    Rebid,
    Submit,
    SubmittedReward,
)
from maxwell.records.api.models import Submission
from maxwell.units import PPM, parse_cost_microusd, parse_daily_cost_microusd, parse_energy_uj

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from starlette.requests import Request

    from maxwell.config import FleetConfig, JobRequest, ProcessConfig
    from maxwell.config.tasks import TaskTemplate
    from maxwell.market.resolver_interface import Resolver
    from maxwell.node.storage.uploads import UploadStore
    from maxwell.records.api.models import Bid, Fund, NewAccount

BODY_BYTES_MAX: Final = 4 << 20
"""Maximum request body size, equal to the size limit of a fleet file."""
PROCESSES_BYTES_MAX: Final = 64 << 20
"""Maximum size of a submission's processes once `count` has copied them."""
ID_LENGTH_MAX: Final = 64
FILES_MAX: Final = 4_096
"""Maximum number of files per submission, equal to a fleet's process limit."""
_BID_PPM_MAX: Final = 2**53
_BID_REASON_LENGTH_MAX: Final = 500


class TooLarge(ConfigError):
    """The request body exceeds `BODY_BYTES_MAX`."""


async def read_json_body[R](request: Request, kind: type[R], *, has_tasks: bool = False) -> R:
    """Decodes a JSON request body as `kind`. With `has_tasks`, a task list may make it larger.

    Raises:
        TooLarge: MX1006 if the body exceeds the size limit.
        ConfigError: MX1004 if it does not match the schema.
    """
    body, bytes_max = bytearray(), BODY_BYTES_MAX
    async for part in request.stream():
        body += part
        exceeds_usual_limit = bytes_max == BODY_BYTES_MAX and len(body) > bytes_max
        if exceeds_usual_limit and has_tasks and b'"tasks"' in body:
            bytes_max += LIST_BYTES_MAX
        if len(body) > bytes_max:
            raise TooLarge(
                f"request body exceeds {bytes_max >> 20} MiB",
                code="MX1006",
                hint="pass large input as a file on the node's machine, or through the process's "
                "stdin",
            )
    try:
        if has_tasks and kind is Submission and b'"rows"' in body:
            return cast("R", await asyncio.to_thread(_decode_with_rows, body))
        # An empty body selects the defaults.
        return msgspec.json.decode(body or b"{}", type=kind)
    except msgspec.DecodeError as error:
        raise ConfigError(
            f"invalid {kind.__name__} request: {error}",
            code="MX1004",
            hint="see /openapi.json for the request schemas",
        ) from error


def _decode_with_rows(body: bytearray) -> Submission:
    """Decodes a submission without making objects of all of its rows at once."""
    decode, encode = msgspec.json.decode, msgspec.json.encode
    try:
        fields = decode(body, type=dict[str, msgspec.Raw])
        tasks = decode(fields["tasks"], type=dict[str, msgspec.Raw])
        check_array_count("tasks", tasks["rows"], has_arrays=True)
        raw_rows = decode(tasks.pop("rows"), type=list[msgspec.Raw])
        check_length("tasks", max(map(len, raw_rows), default=0))
        rows = EncodedRows(map(msgspec.json.Decoder(list[str]).decode, raw_rows))
    except KeyError, msgspec.DecodeError:
        return decode(body, type=Submission)  # Its error says where the fault is.
    submission = decode(encode({**fields, "tasks": tasks}), type=Submission)
    return replace(submission, tasks=submission.tasks and replace(submission.tasks, rows=rows))


async def has_options(request: Request) -> bool:
    """Returns whether a request has a body other than an empty JSON object."""
    async for part in request.stream():
        if part.strip(b"{} \r\n"):
            return True
    return False


def load_parser() -> None:
    """Preloads the configuration parser, whose import is deferred to keep startup fast."""
    import maxwell.config.parse as _  # noqa: F401


async def read_submission(body: Submission, uploads: UploadStore) -> Submit:
    """Parses a submission and resolves its uploaded files.

    Raises:
        ConfigError: see `maxwell.config.load_fleet`.
    """
    check_sandbox_submission(body)
    rows = () if body.tasks is None else body.tasks.rows
    body, tasks = await asyncio.to_thread(read_tasks, body) if rows else read_tasks(body)
    body = with_transcripts_decided(with_default_directories(body))
    request = await _read_submission(replace(body, tasks=None), uploads)
    if body.carried and body.carried.venv:
        venv = Path(body.carried.root, body.carried.venv)
        request = replace(request, processes=tuple(_activated(p, venv) for p in request.processes))
    if any(process.judge_only or process.judge_only_files for process in request.processes):
        request = await asyncio.to_thread(_with_earlier_runs, request, tasks)
    if any(process.judge for process in request.processes) and not body.is_retry:
        # The engine checks a retry, because it has the tasks.
        request = await asyncio.to_thread(_with_checked_judges, request, tasks, rows)
    if not (tasks or body.is_retry) and any(process.escalate for process in request.processes):
        raise ConfigError("escalate: requires tasks", code="MX1009", hint="pass --tasks FILE")
    if not any(process.is_template for process in request.processes):  # It has no batch.
        return replace(request, is_retry=body.is_retry)
    return replace(
        request,
        tasks=tasks,
        task_rows=rows if isinstance(rows, EncodedRows) else EncodedRows(rows),
        tasks_max=body.tasks_max,
        shuffle=body.shuffle,
        solved_min=body.solved_min,
        pick=body.pick,
        pick_margin=body.pick_margin,
        is_retry=body.is_retry,
        is_resume=body.is_resume,
        has_new_judge=body.has_new_judge,
        allows_new_agent=body.allows_new_agent,
        missing_env=missing_variables(body),
        task_ids=tuple(body.task_ids),
        retry_submission=retry_submission(body, tasks),
    )


def _activated(process: ProcessConfig, venv: Path) -> ProcessConfig:
    env = dict(process.env)
    path = env.get("PATH", os.environ.get("PATH", os.defpath))
    env |= {"VIRTUAL_ENV": str(venv), "PATH": f"{venv}/bin:{path}"}
    return replace(process, env=tuple(env.items()))


def _with_earlier_runs(request: Submit, tasks: TaskTemplate | None) -> Submit:
    from maxwell.runtimes.command.judge_only import with_earlier_runs

    is_split = bool(tasks and tasks.folder) or any(p.attempts_folder for p in request.processes)
    jobs = (with_earlier_runs(job, has_task_directories=is_split) for job in request.processes)
    return replace(request, processes=tuple(jobs))


def _with_checked_judges(
    request: Submit, tasks: TaskTemplate | None, rows: Sequence[Sequence[str]]
) -> Submit:
    from maxwell.batch.directories.shared_files import check_no_earlier_work
    from maxwell.batch.judged_submission import check_judged_job

    jobs = (process for process in request.processes if process.index <= 1)  # One copy of each.
    first_row = rows[0] if rows else ()
    found = [text for job in jobs for text in check_judged_job(job, tasks, first_row)]
    if tasks is not None:
        check_no_earlier_work(request.processes[0], tasks, rows)
    return replace(request, warnings=(*request.warnings, *dict.fromkeys(found)))


async def _read_submission(body: Submission, uploads: UploadStore) -> Submit:
    if len(body.id) > ID_LENGTH_MAX:
        raise ConfigError(f"id: longer than {ID_LENGTH_MAX} characters", code="MX1006")
    if body.umask is not None and not 0 <= body.umask <= UMASK_MAX:
        raise ConfigError(
            f"umask: expected 0 to 511 (0o777), found {body.umask}",
            code="MX1006",
            hint=umask_hint(body.umask),
        )
    if not body.folder.startswith("/"):
        raise ConfigError(
            f"folder: expected an absolute path, found {body.folder[:80]!r}",
            code="MX1006",
            hint="set it to the base directory for relative paths",
        )
    if (body.process is None) == (body.fleet is None):
        raise ConfigError(
            "a submission requires exactly one of `process` and `fleet`",
            code="MX1003",
            hint='send a body such as {"process": {"module": "x.wasm"}}',
        )
    if body.carry and body.process is not None and body.process.get("dirs"):
        raise ConfigError(
            "dirs: cannot be used with --carry, which transfers only the working directory",
            code="MX1009",
            hint="move the files into the working directory, or omit --carry to run on this node",
        )
    if body.carry and body.process is not None and body.process.get("publish"):
        raise ConfigError(
            "publish: cannot be used with --carry, because a port cannot follow its job",
            code="MX1009",
            hint="omit --carry, and submit the job to the node on which you want the port",
        )
    if body.directory and "judge" in (body.process or {}):
        raise ConfigError(
            "judge: cannot be used with an uploaded directory",
            code="MX1009",
            hint="pass a directory on the node with --workdir",
        )
    if body.carry and body.process and "command" in body.process and not requests_vm(body.process):
        requested_patterns(body.process)  # The cluster applies them when it copies the directory.
        process = {key: value for key, value in body.process.items() if key != "exclude"}
        body = replace(body, process=process)
    if body.directory:
        _check_directory(body)
    if body.process is not None and not (body.files or body.process.keys() & {"dirs", "stdin"}):
        return _read_processes(body, {})
    # Keep disk I/O off the event loop.
    return await asyncio.to_thread(_read_with_files, body, uploads)


def check_in_place(body: Submission) -> None:
    """Rejects `exclude` for a `--carry` command that runs in the submitted directory after all."""
    process = body.process or {}
    if body.carry and process.get("exclude") and not requests_vm(process):
        raise ConfigError(
            "exclude: cannot be applied, because the job would run in its directory, not in a copy",
            code="MX1009",
            hint="add --vm; --carry makes a copy only in a cluster, for a job that is not pinned",
        )


def _check_directory(body: Submission) -> None:
    process = body.process or {}
    if not requests_vm(process):
        raise ConfigError("directory: requires a process with vm = true", code="MX1009")
    if body.carry or "folder" in process:
        raise ConfigError(
            f"{'carry' if body.carry else 'folder'}: cannot be used with an uploaded directory",
            code="MX1009",
            hint="omit it, or pass a directory on the node with --workdir instead of uploading one",
        )


def _read_with_files(body: Submission, uploads: UploadStore) -> Submit:
    """`body.files` maps file names to uploads, and `body.inputs` guest paths to those names."""
    if max(len(body.files), len(body.inputs)) > FILES_MAX:
        raise ConfigError(f"files: too many entries (maximum {FILES_MAX:,})", code="MX1006")
    files = {name: uploads.link_as(digest, name) for name, digest in body.files.items()}
    directories: dict[str, dict[str, str]] = {}
    for guest, name in body.inputs.items():
        if name not in body.files:
            raise ConfigError(
                f"inputs: {name[:80]!r} is not in files",
                code="MX1008",
                hint="upload the file and add its SHA-256 to `files`",
            )
        directory, _, file = guest.rpartition("/")
        digest = body.files[name]
        if directories.setdefault(directory or "/", {}).setdefault(file, digest) != digest:
            raise ConfigError(
                f"inputs: two different files have the guest path {f'{directory}/{file}'[:80]!r}",
                code="MX1007",
                hint="rename one of them; a relative guest path starts at /",
            )
    if directories and body.process is not None:
        mounts = body.process.get("dirs", [])
        if not isinstance(mounts, list):
            raise ConfigError("dirs: expected a list when `inputs` is set", code="MX1004")
        dirs = [
            f"{uploads.link_directory(names)}:{guest}:ro" for guest, names in directories.items()
        ]
        process = {**body.process, "dirs": [*cast("list[object]", mounts), *dirs]}
        body = replace(body, process=process)
    return _read_processes(body, files)


def _read_processes(body: Submission, files: Mapping[str, Path]) -> Submit:
    from maxwell.config.node import process_name
    from maxwell.config.parse import parse_fleet, read_fleet
    from maxwell.config.table_reader import Source

    directory = Path(body.folder)
    if body.fleet is not None:
        is_uploaded = body.fleet in files
        path = files[body.fleet] if is_uploaded else directory / body.fleet
        tables, text = read_fleet(path)
        for kind, file_keys in {"process": FILE_KEYS, **RESOURCE_FILE_KEYS}.items():
            for table in tables_of(tables, kind):
                _replace_files(table, file_keys, files)
        source = Source(body.fleet if is_uploaded else str(path), text)
        base = path.parent if is_uploaded else path.resolve().parent
        fleet = parse_fleet(tables, base, source=source, use="submission")
        warnings = _ignored_keys(tables)
        _reject_unsupported_sections(body.fleet, fleet)
        fleet = _with_default_account(_priced(fleet))
        is_named, accounts = True, fleet.accounts
    else:
        assert body.process is not None
        keys = {"account": DEFAULT_ACCOUNT, **body.process}
        is_named = "name" in keys
        if not is_named:
            keys["name"] = process_name(_program(keys))
        _replace_files(keys, FILE_KEYS, files)
        account = keys["account"]
        if isinstance(account, str):  # An account that this node took over is `NAME@HOME`.
            keys["account"] = split_account(account).name
        # The engine checks that the account exists.
        account_tables = [{"name": keys["account"]}] if isinstance(keys["account"], str) else []
        data = {"account": account_tables, "process": [keys]}
        fleet = parse_fleet(data, directory, source=Source("submission"), use="submission")
        if account != keys["account"]:
            adopted = (replace(p, account=account) for p in fleet.processes)
            fleet = replace(fleet, processes=tuple(adopted))
        accounts = ()
        warnings = _funds_warnings(fleet.processes[0]) if "funds" in keys else ()
    if body.attach and (len(fleet.processes) != 1 or fleet.processes[0].is_template):
        raise ConfigError(
            f"attach: cannot connect stdin to {sum(p.count for p in fleet.processes)} processes",
            code="MX1009",
            hint="omit `attach`, or submit a single process",
        )
    processes = (
        _with_masks(_with_umask(p, body.umask), body.masked_files) for p in fleet.processes
    )
    if body.has_default_parallel:
        processes = (replace(p, has_default_parallel=p.is_template) for p in processes)
    return Submit(
        id=body.id,
        processes=tuple(_within_size_limit(processes)),
        accounts=accounts,
        sponsors=fleet.sponsors,
        offers=tuple(
            SubmittedReward(replace(reward, options={}), json.dumps(reward.options, default=str))
            for reward in fleet.rewards
        ),
        folder=str(fleet.base_dir),
        attach=body.attach,
        is_named=is_named,
        warnings=(*warnings, *_umask_warnings(body, fleet)),
        fleet_warnings=() if body.fleet is None else warnings,
        models=fleet.models,
    )


def _within_size_limit(processes: Iterable[ProcessConfig]) -> Iterator[ProcessConfig]:
    size = 0
    for process in processes:
        size += len(msgspec.msgpack.encode(process, enc_hook=str))
        if size > PROCESSES_BYTES_MAX:
            raise ConfigError(
                f"the arguments, variables and input of all processes exceed "
                f"{PROCESSES_BYTES_MAX >> 20} MiB",
                code="MX1006",
                hint="add `parallel` to submit the copies as a batch, which stores them once",
            )
        yield process


def _umask_warnings(body: Submission, fleet: FleetConfig) -> tuple[str, ...]:
    """Warns of a likely decimal umask. Rejecting it would stop jobs that a cluster has stored."""
    if body.process is not None and "umask" in body.process:
        return umask_warnings(body.process["umask"])
    is_used = any(process.command and process.umask is None for process in fleet.processes)
    # Clients send their own umask, and 0o033 is the only one in real use that looks mistyped.
    return umask_warnings(body.umask) if is_used and body.umask != 0o033 else ()


def _with_umask(process: ProcessConfig, umask: int | None) -> ProcessConfig:
    if not process.command or process.umask is not None:
        return process
    return replace(process, umask=umask)


def _with_masks(process: ProcessConfig, names: list[str]) -> ProcessConfig:
    if not names or process.folder is None:
        return process
    if any("\0" in name for name in names):
        raise ConfigError("masked_files: a path contains a NUL character", code="MX1006")
    paths = (str(process.folder / name) for name in names)
    return replace(process, env_files=(*process.env_files, *paths))


def _ignored_keys(tables: Mapping[str, object]) -> tuple[str, ...]:
    keys = cast("Mapping[str, object]", tables.get("node", {}))
    if not keys:
        return ()
    return (
        f"the fleet file's [node] settings are ignored: {', '.join(keys)}; a node uses its own. "
        "Limit a process with energy_max or deadline, or use `maxwell run`",
    )


def _funds_warnings(process: JobRequest) -> tuple[str, ...]:
    """Returns a warning if a command's funds could be mistaken for a limit on its model calls."""
    if not process.command or process.energy_max_uj is not None or REQUEST_GRANT.get():
        return ()
    if not is_set_up({**({} if process.env_only else os.environ), **dict(process.env)}):
        return ()
    return (
        "--funds sets the initial balance and does not limit the energy of model "
        "calls; --energy-max limits the whole job",
    )


def _replace_files(
    table: dict[str, object], keys: Iterable[str], files: Mapping[str, Path]
) -> None:
    """Replaces the file names under `keys` with the paths of their uploads."""
    for key in keys:
        name = table.get(key)
        if isinstance(name, str) and name in files:
            table[key] = str(files[name])


def _program(keys: Mapping[str, object]) -> str:
    """Returns the module, executable or sandboxed script from which a process gets its name."""
    command = keys.get("command")
    if not isinstance(command, list) or not command:
        return str(keys.get("module") or image_process_name(str(keys.get("image", ""))))
    argv = [str(word) for word in cast("list[object]", command[:2])]
    return argv[-1] if keys.get("confine") and argv[-1].endswith(".py") else argv[0]


def _reject_unsupported_sections(name: str, fleet: FleetConfig) -> None:
    """Rejects fleet sections that submissions do not support, rather than ignoring them."""
    parts = {"[request]": fleet.requests, "[heat]": fleet.heat}
    unsupported = [part for part, records in parts.items() if records]
    if unsupported:
        raise ConfigError(
            f"{name}: not supported in a submitted fleet file: {', '.join(unsupported)}",
            hint=f"use `maxwell run {name}`, or move these sections to the node's configuration "
            "file (`maxwell up node.toml`)",
        )


def _priced(fleet: FleetConfig) -> FleetConfig:
    """Returns the fleet with relative reward prices, such as `pays = "2x"`, converted to credits.

    The cost of producing one result is measured on this machine.
    """
    if fleet.is_priced:
        return fleet
    from maxwell.config import parse_node
    from maxwell.config.table_reader import Source
    from maxwell.engine.core.temp_dirs import child_environment
    from maxwell.engine.runner.fleet import priced_fleet
    from maxwell.market.verifier_process import start_verifier

    # The fleet's `[node]` settings do not apply to this daemon.
    node = parse_node({"cells": 1}, source=Source("node"))
    with ExitStack() as stack:
        # Without these overrides, the trial would import submitted code into this process.
        resolvers: dict[str, Resolver] = {}
        for reward in fleet.rewards:
            if reward.resolver.startswith("python:"):
                child, resolvers[reward.name] = start_verifier(
                    reward, fleet.base_dir, child_environment()
                )
                stack.callback(child.close)
        return priced_fleet(replace(fleet, node=node), resolvers=resolvers)


def _with_default_account(fleet: FleetConfig) -> FleetConfig:
    """Replaces implicit per-process accounts with the node's default account.

    An account counts as implicit if it has only the name and the funds of its single process.
    """
    users = Counter(process.account for process in fleet.processes)
    opening = {process.name: process.funds_uj for process in fleet.processes}
    own = {
        account.name
        for account in fleet.accounts
        if users[account.name] == 1
        and opening.get(account.name) == account.funds_uj
        and not account.income_share_ppm
        and account.daily_spend_max_microusd is None
    }
    return replace(
        fleet,
        accounts=tuple(account for account in fleet.accounts if account.name not in own),
        processes=tuple(
            replace(process, account=DEFAULT_ACCOUNT)
            if process.account == process.name and process.name in own
            else process
            for process in fleet.processes
        ),
    )


def read_funding(body: Fund, name: str, *, is_account: bool = False) -> Give | Allow:
    """Validates a funding request; raises `ConfigError` (MX1004 to MX1009) if invalid."""
    if body.spend_max is not None or body.resume:
        if is_account or body.energy is not None:
            raise ConfigError(
                "spend_max and resume apply only to a process, and cannot be used with energy",
                code="MX1009",
                hint="add the energy with a separate request",
            )
        cost = body.spend_max
        limit = None if cost is None else parse_cost_microusd(cost, what="spend_max")
        return Allow(name, limit, body.resume)
    if body.energy is None:
        raise ConfigError("energy: missing", code="MX1004", hint='use a value such as "5 J"')
    credits = parse_energy_uj(body.energy, what="energy")
    if not credits:
        raise ConfigError(
            "energy: must be greater than zero", code="MX1006", hint='use a value such as "5 J"'
        )
    return Give(name, credits, is_account=is_account)


def read_bid(body: Bid, name: str) -> Rebid:
    """Validates a bid change; raises `ConfigError` (MX1003 to MX1009) if invalid."""
    if (body.price is None) == (body.urgency is None):
        raise ConfigError(
            "a bid requires exactly one of `price` and `urgency`",
            code="MX1009",
            hint='send a body such as {"price": 1.5}, in credits per microjoule',
        )
    reason = " ".join(body.reason[:_BID_REASON_LENGTH_MAX].split())
    if body.urgency is not None:
        urgency_millis = _scaled("urgency", body.urgency, 1_000, maximum=1_000)
        return Rebid(name, urgency_millis=urgency_millis, reason=reason)
    assert body.price is not None
    bid_ppm = _scaled("price", body.price, PPM, maximum=_BID_PPM_MAX, minimum=1)
    return Rebid(name, bid_ppm=bid_ppm, reason=reason)


def read_account(body: NewAccount) -> OpenAccount:
    """Validates a new account; raises `ConfigError` (MX1004 to MX1006) if invalid."""
    from maxwell.config.table_reader import NAME_PATTERN

    if NAME_PATTERN.fullmatch(body.name) is None:
        raise ConfigError(
            f"name: invalid name {body.name[:80]!r}",
            code="MX1006",
            hint="use 1 to 64 letters, digits, '.', '_' or '-', starting with a letter or digit",
        )
    text = body.share.strip()
    try:
        share = Decimal(text.removesuffix("%").strip())
    except InvalidOperation:
        share = Decimal("nan")
    if not share.is_finite():
        raise ConfigError(
            f"share: invalid value {text[:80]!r}",
            code="MX1005",
            hint='use a value such as "20 %" or "0.2"',
        )
    if text.endswith("%"):
        share /= 100
    funds_uj = parse_energy_uj(body.funds, what="funds")
    return OpenAccount(
        AccountConfig(
            name=body.name,
            funds_uj=funds_uj,
            income_share_ppm=_scaled("share", share, PPM, maximum=PPM),
            daily_spend_max_microusd=read_daily_limit(body.spend_max),
            is_dollar_only=body.spend_max is not None and not (funds_uj or share),
        )
    )


def read_daily_limit(text: str | None) -> int | None:
    """Validates an account's `spend_max`; raises `ConfigError` (MX1005, MX1006) if invalid."""
    return None if text is None else parse_daily_cost_microusd(text, what="spend_max")


def _scaled(key: str, value: float | Decimal, scale: int, *, maximum: int, minimum: int = 0) -> int:
    scaled = round(value * scale)
    if not minimum <= scaled <= maximum:
        raise ConfigError(
            f"{key}: out of range: {value}",
            code="MX1006",
            hint=f"use a value from {minimum / scale:g} to {maximum / scale:g}",
        )
    return scaled
