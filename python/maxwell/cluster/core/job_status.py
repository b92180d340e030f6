"""Derives a job's status from the cluster store when no node can report it.

`row.ending` is empty, an encoded error or an *exit record*, which is the job's last `api.Process`.
`process_of` prefers that record, and otherwise makes up a status from the row's other fields.

A job that carries a directory has results if `row.folder` differs from `row.sent`. They go to the
path `row.folder_at` on `row.directory_node`, which is cleared once they have arrived. Until then,
`with_delivery` reports them as missing if a node blocks them, unless they are *kept* for downloads.
"""

from __future__ import annotations

import shlex
from contextlib import suppress
from datetime import datetime
from typing import TYPE_CHECKING, Final, cast

import msgspec
from msgspec.structs import replace

from maxwell.client import requests
from maxwell.cluster.core.discounts import discount_credits
from maxwell.errors import MaxwellError, VmError, error_of
from maxwell.records.api import models as api
from maxwell.records.api.abridged_text import (
    TEXT_BYTES_MAX,
    abridge,
    abridge_arguments,
    abridge_warnings,
)
from maxwell.records.attempts import AttemptHistory, loss_delay_ns
from maxwell.records.model_bill import Bill
from maxwell.records.preload_bill import add_preload_bills
from maxwell.records.task_results import RESULT_DAYS
from maxwell.units import NS_PER_S, format_bytes, format_energy

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.cluster.core.state_schema import AttemptCost, JobRow
    from maxwell.records.states import ProcessState
    from maxwell.util.clock import Clock

_INTERRUPTIONS: Final = ("node_lost", "node_shutdown", "supervisor_lost", "migrated")
"""The causes of an exit after which only a kill has kept a job from continuing."""
_process: Final = msgspec.json.Decoder(api.Process)
_encode: Final = msgspec.json.Encoder().encode


def describe_status(row: JobRow, *, is_lost: bool = False) -> str:
    """Describes a job that is waiting, starting or on a failed node (`is_lost`)."""
    if is_lost and row.kill_reason is not None:
        return f"{row.name} was killed, and will not run again; its node {row.node} is down\n"
    if is_lost:
        next_step = "another node will restart it"
        if row.restart == "never":
            next_step = f"wait for the node to return, or run `maxwell kill {row.name}`"
        return f"{row.name} is in an unknown state: node {row.node} is down; {next_step}\n"
    if row.is_paused:
        rest = describe_status(replace(row, is_paused=False))
        return f"{row.name} is paused until `maxwell resume`\n{rest}"
    if row.state == "waiting" and row.vm_checkpoint is not None:
        holders = " or ".join(row.vm_checkpoint.holders) or "none"
        return (
            f"{row.name} is suspended, and waits for a node that has its checkpoint: {holders}\n"
            f"{describe_funding_wait(row)}"
        )
    if row.state == "reserved":
        return f"{row.name} is starting on node {row.node}\n"
    detail = f"; {row.reason}" if row.reason else ""
    with suppress(msgspec.DecodeError):  # The field holds either text or an encoded error.
        detail = f"; last start failure: {decode_error(row.reason).message}"
    needs = [f"{row.cores or 'all'} free cores" if row.cores != 1 else "a free core"]
    if row.gpus:
        needs = [f"{row.gpus} free GPUs" if row.gpus > 1 else "a free GPU"]
    needs += [f"{format_bytes(row.memory_bytes)} of free memory"] if row.memory_bytes else []
    if providers := row.providers:
        needs.append(f"a key for {' and '.join(providers)} in its environment")
    detail = f" with {' and '.join(needs)}{detail}"
    return f"{row.name} is waiting for an available node{detail}\n{describe_funding_wait(row)}"


def loss_warnings(row: JobRow) -> tuple[str, ...]:
    """Returns a warning if a job's restarts are being delayed because its attempts are short."""
    if row.losses < 2 or row.state == "ended":
        return ()
    ended = "ended" if row.restart == "always" else "were lost"
    return (
        f"{row.losses} attempts in a row {ended} soon after they had started, so this one was "
        f"delayed by {loss_delay_ns(row.losses) / NS_PER_S:g} s",
    )


def describe_funding_wait(row: JobRow) -> str:
    """Explains that a job lacks the funds to leave its home node; empty if they are reserved."""
    return "" if row.grants else f"It is {funding_wait(row)}.\n"


def funding_wait(row: JobRow) -> str:
    """Describes the wait for the credits that a job needs on another node, and what to change."""
    return (
        f"waiting for account {row.account!r} on node {row.home} to have "
        f"{format_energy(row.funds)} available, which must be reserved before a job can start "
        "on another node; lower --funds, or give the account more credits"
    )


def checkpoint_lost_error(name: str) -> VmError:
    """Returns the error that ends a suspended VM that may not restart."""
    return VmError(
        f"no node has a usable checkpoint of {name}",
        code="MX2105",
        hint="submit the job again; with `--restart lost`, it would have restarted",
    )


def encode_error(error: MaxwellError) -> str:
    return _encode(api.Error(code=error.code, message=error.message, hint=error.hint)).decode()


def decode_error(text: str) -> MaxwellError:
    error = requests.decoder_of(api.Error).decode(text.encode())
    return error_of(error.code, error.message, hint=error.hint)


def failure_of(row: JobRow) -> str | None:
    """Returns the error that ended a job, if a node failed to start or supervise it."""
    if row.state == "ended" and row.ending.startswith('{"code"'):
        return decode_error(row.ending).message
    return None


def attempt_history(row: JobRow) -> AttemptHistory:
    """Returns a job's failure count, and the PIDs of earlier attempts on the assigned node."""
    pids = tuple(pid for node, pid in row.previous if node == row.node)
    return AttemptHistory(failures=row.failures, pids=pids)


def killed_row(row: JobRow, clock: Clock | None = None) -> JobRow:
    """Ends a job that has a `kill_reason`, and no process that could report its exit."""
    if (ended := ended_with_saved_work(row)) is not None:
        return ended
    row = replace(row, state="ended", ending="", refused=(), reason="")
    process = process_of(replace(row, vm=None, overbilled=()), clock)  # Readers apply both.
    return replace(row, ending=_encode(process).decode())


def lost_row(row: JobRow, reason: str, clock: Clock | None = None) -> JobRow:
    """Ends a job whose node is gone, and that does not restart."""
    if (ended := ended_with_saved_work(row)) is not None:
        return ended
    status = process_of(replace(row, vm=None, overbilled=()), clock)  # Readers apply both.
    status = replace(status, state="dead", outcome="lost", cause="node_lost", reason=reason)
    return replace(row, state="ended", ending=_encode(status).decode())


def ended_with_saved_work(row: JobRow) -> JobRow | None:
    """Ends a lost attempt with the work saved before its judge began, so only the judge repeats."""
    saved = row.saved_work
    if saved is None or saved.fence != row.fence or row.state != "running":
        return None
    return replace(
        row,
        state="ended",
        ending=saved.ending,
        folder=saved.folder,
        copies=saved.copies,
        saved_work=None,
        lost_bills=tuple(bill for bill in row.lost_bills if bill[0] != row.fence),
    )


def with_row_details(process: api.Process, row: JobRow) -> api.Process:
    """Adds what only a job's row knows to the status of its latest attempt."""
    warnings = tuple(dict.fromkeys((*process.warnings, *row.warnings, *loss_warnings(row))))
    node = row.node or msgspec.UNSET
    process = replace(process, node=node, restart=row.restart, account=row.account)
    if row.kill_reason is not None and process.cause in _INTERRUPTIONS:
        process = replace(process, outcome="killed", cause="kill_requested", reason=row.kill_reason)
    return with_job_cost(replace(process, warnings=warnings), row)


def process_of(row: JobRow, clock: Clock | None, *, is_lost: bool = False) -> api.Process:
    """Converts a job's stored cluster state to an API process status. Its age needs `clock`."""
    if (ended := exit_record_of(row.ending)) is not None:
        return with_row_details(ended, row)
    state: ProcessState = "dead" if row.state == "ended" else "running" if row.pid else "pending"
    if is_lost:
        state = "unknown"
    submitted_at = datetime.fromisoformat(row.made_at)
    now = submitted_at if clock is None else clock.utc_now()
    process = msgspec.json.decode(row.work, type=api.Submission).process or {}
    argv = _command(process, TEXT_BYTES_MAX)
    failure, cause = failure_of(row), None
    if row.state == "ended":
        cause = "node_lost" if failure is None else "supervisor_lost" if row.pid else "start_failed"
    status = api.Process(
        name=row.name,
        pid=row.pid,
        account=row.account,
        state=state,
        kind="module" if "module" in process else "command",
        what=str(process.get("module") or " ".join(argv)),
        quoted=shlex.join(argv),
        submitted_at=row.made_at,
        is_in_batch=bool(row.batch) or msgspec.UNSET,
        age_ms=int((now - submitted_at).total_seconds() * 1_000),
        gpus_awaited=row.gpus if state == "pending" and not row.is_paused else 0,
        balance_credits=row.funds,
        paid_credits=0,
        earned_credits=0,
        energy_uj=0,
        power_mw=0,
        bid_ppm=0,
        price_ppm=0,
        memory_bytes=0,
        cause=cause,
        reason=funding_wait(row) if row.state == "waiting" and not row.grants else failure,
        outcome="lost" if row.state == "ended" else None,
        used_uj=row.usage.used_uj,
        models=row.usage.models,
        restarts=row.restarts,
        attempts=attempt_history(row),
        paused=row.is_paused and state == "pending",
        paused_by_user=row.is_paused,
    )
    return with_row_details(status, row)


def listed_row(row: JobRow, bytes_max: int) -> JobRow:
    """Reduces a row to what `process_of` needs for a status with texts of at most `bytes_max`."""
    process = msgspec.json.decode(row.work, type=api.Submission).process or {}
    shown = {key: process[key] for key in ("module",) if key in process}
    work = {"process": shown or {"command": _command(process, bytes_max)}}
    return replace(
        row,
        work=_encode(work).decode(),
        encrypted_env="",
        saved_work=None,
        recordings=(),
        ending=abridge_ending(row.ending, bytes_max),
        warnings=abridge_warnings(row.warnings, bytes_max),
    )


def abridge_ending(ending: str, bytes_max: int) -> str:
    """Cuts each text of an exit record or error to `bytes_max`, and keeps unknown fields."""
    if len(ending) <= bytes_max:
        return ending
    fields = msgspec.json.decode(ending, type=dict[str, object])
    for key, value in fields.items():
        if isinstance(value, str):
            fields[key] = abridge(value, bytes_max)
        elif key in ("warnings", "fleet_warnings"):
            fields[key] = abridge_warnings(msgspec.convert(value, tuple[str, ...]), bytes_max)
    return _encode(fields).decode()


def _command(process: dict[str, object], bytes_max: int) -> list[str]:
    argv = cast("list[object]", process.get("command") or [])
    return abridge_arguments(map(str, argv), bytes_max)


def encode_exit_record(process: api.Process) -> str:
    """Encodes `JobRow.ending`, which every node receives. Readers restore the omitted nulls."""
    fields: dict[str, object] = msgspec.to_builtins(process)
    return _encode({key: value for key, value in fields.items() if value is not None}).decode()


def exit_record_of(ending: str) -> api.Process | None:
    """Decodes `JobRow.ending`, unless it is empty or an error."""
    return _process.decode(ending) if ending[:1] == "{" and '"name"' in ending else None


def result_nodes(row: JobRow) -> tuple[str, ...]:
    """Returns the nodes that are known to store a finished job's results."""
    return row.copies or (row.node,)


def has_kept_result(row: JobRow) -> bool:
    """Returns whether a finished job's outcome is independent of its directory's node."""
    return bool((ended := exit_record_of(row.ending)) and ended.result_id)


def yields_to(row: JobRow, new: JobRow) -> bool:
    """Returns whether the job `new` may replace `row`, which has the same name.

    Normally `row` must be paid for and delivered. A task's next job need not wait for that: it
    inherits the open bills, and the kept files of a failure can be downloaded instead.
    """
    if new.batch and (row.batch, row.home, row.account) == (new.batch, new.home, new.account):
        # `bills_of` splits a bill with top-ups at `row.funds`, so other funds cannot inherit it.
        bound = tuple(one for one in row.lives if one.gifts and row.funds != new.funds)
        ended = exit_record_of(row.ending)
        is_kept = ended and ended.result_id and ended.exit_code != 0
        row = replace(row, lives=bound, folder_at="" if is_kept else row.folder_at)
    return row.is_replaceable


def download_advice(name: str) -> str:
    """Says where the results of a job or batch are, and how to get them."""
    return (
        f"the cluster keeps the results for {RESULT_DAYS} days; to get them, run "
        f"`maxwell wait {shlex.quote(name)} --download DIR` on any node"
    )


def is_delivering(row: JobRow, is_up: Callable[[str], bool]) -> bool:
    """Returns whether a finished job's results are on their way, so that `wait` cannot return."""
    return bool(row.folder_at) and not _blocking_node(row, is_up)


def awaited_node(row: JobRow, is_up: Callable[[str], bool]) -> str:
    """Returns a node that is down or full, and without which a job's outcome is not final."""
    if row.state == "ended":
        is_open = row.folder_at and row.folder != row.sent and not has_kept_result(row)
        return _blocking_node(row, is_up) if is_open else ""
    is_lost = row.state != "waiting" and row.awaits_its_node and not is_up(row.node)
    return row.node if is_lost else ""


def _blocking_node(row: JobRow, is_up: Callable[[str], bool]) -> str:
    """Returns a node that is down or full, and without which results cannot be delivered."""
    if row.awaits_space or not is_up(row.directory_node):
        return row.directory_node
    nodes = result_nodes(row)
    return "" if row.folder == row.sent or any(map(is_up, nodes)) else nodes[0]


def with_delivery(process: api.Process, row: JobRow, is_up: Callable[[str], bool]) -> api.Process:
    """Adds to the status of a job's last attempt what has become of its results."""
    if row.state != "ended":
        return process
    if ended := exit_record_of(row.ending):
        process = replace(process, result_id=ended.result_id)
    if ended and ended.cause == "results_missing":
        process = without_results(
            process, ended.reason or "", has_conflicts=bool(ended.has_conflicts)
        )
    if row.folder_at and row.folder != row.sent and (node := _blocking_node(row, is_up)):
        problem = "cannot write to its disk" if is_up(node) else "is down"
        reason = f"results not delivered: node {node} {problem}"
        if process.result_id:
            return replace(process, warnings=(*process.warnings, reason, download_advice(row.name)))
        holders = [*filter(is_up, result_nodes(row))] or result_nodes(row)
        kept = (
            f"until node {node} returns, the results are kept on node {' and node '.join(holders)} "
            f"in the tar file STATE/uploads/{row.folder}/data"
        )
        process = replace(without_results(process, reason), warnings=(*process.warnings, kept))
    return process


def with_missing_results(ending: str, error: str, *, has_conflicts: bool = False) -> str:
    """Returns an exit record that reports `error`, if there is one."""
    ended = exit_record_of(ending) if error else None
    if ended is None:
        return ending
    return _encode(without_results(ended, error, has_conflicts=has_conflicts)).decode()


def without_results(
    process: api.Process, reason: str, *, has_conflicts: bool = False
) -> api.Process:
    """Fails a status because its results are missing."""
    if process.outcome != "finished":
        return process  # It has already failed, and its warnings mention the results.
    return replace(
        process,
        outcome="lost",
        cause="results_missing",
        reason=reason,
        exit_code=process.exit_code or None,
        has_conflicts=has_conflicts,
    )


def with_job_cost(process: api.Process, row: JobRow) -> api.Process:
    """Applies corrections and a discount, and adds the cost of attempts that a VM continued."""
    if row.overbilled:
        bill = Bill((*(one.negated() for one in row.overbilled), *process.models))
        used_uj = process.used_uj - sum(one.energy_uj for one in row.overbilled)
        process = replace(process, models=tuple(bill.models()), used_uj=max(0, used_uj))
    if discount := discount_credits(process.energy_uj, process.paid_credits, row.discount_ppm):
        process = replace(process, paid_credits=process.paid_credits - discount)
    return process if row.vm is None else with_cost(process, row.vm.cost)


def with_cost(process: api.Process, cost: AttemptCost) -> api.Process:
    return replace(
        process,
        energy_uj=process.energy_uj + cost.energy_uj,
        paid_credits=process.paid_credits + cost.paid_credits,
        earned_credits=process.earned_credits + cost.earned_credits,
        bits_q32=process.bits_q32 + cost.bits_q32,
        preload_bill=add_preload_bills(process.preload_bill, cost.preload_bill),
    )
