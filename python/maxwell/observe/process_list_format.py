"""Formats a daemon's processes and accounts as plain text, as in `maxwell ps`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.config.schema import RESERVE_PPM_DEFAULT
from maxwell.observe.batch_advice import cut_warning, ending_hint
from maxwell.observe.batch_explanation import detail_lines, excess_lines
from maxwell.observe.batch_failures import failure_lines
from maxwell.observe.batch_format import batch_lines, batch_summary, cost_columns, wait_columns
from maxwell.observe.code_format import version_lines
from maxwell.observe.column_fitting import GAP, Column, plain_lines, short_name
from maxwell.observe.discount_format import discount_lines
from maxwell.observe.limit_advice import soft_limit_advice
from maxwell.observe.model_call_format import (
    confirmed_split,
    overrun_lines,
    spending_line,
    total_energy_line,
    uncounted_text,
)
from maxwell.observe.number_format import joules, price, seconds, share, watts
from maxwell.observe.pilot_text import estimate_text
from maxwell.observe.rate_limit_format import delay_parts, wait_lines
from maxwell.observe.status_text import active_label, exit_text, model_error_suffix, outcome_label
from maxwell.observe.unconfirmed_format import unconfirmed_columns
from maxwell.records.model_bill import total
from maxwell.units import format_cost, format_daily_cost

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.api.models import Account, Process

COMMAND_WIDTH_MIN: Final = 12
"""Minimum width of the command column; it is hidden if less space is left."""
COMMAND_WIDTH_PREFERRED: Final = 24
"""Preferred width of the command column. To make room, the account column is dropped if all
processes have the same account."""
_ON_DISK_LABELS: Final = {"suspended": "paused on disk", "held": "moving"}


def process_lines(processes: Sequence[Process], width: int | None) -> list[str]:
    """Returns a header and one line per process, followed by a table of the batches, if any."""
    if batches := [p for p in processes if p.batch]:
        jobs = [p for p in processes if not p.batch]
        job_lines = [*process_lines(jobs, width), ""] if jobs else []
        return [*job_lines, *batch_lines(batches, width)]
    columns = [
        Column(title="name", cells=[short_name(p.name) for p in processes], rank=0, justify="left"),
        Column(title="state", cells=[state(p) for p in processes], rank=0, justify="left"),
        *loop_columns(processes),
        Column(title="age", cells=[seconds(p.age_ms / 1_000) for p in processes], rank=2),
        Column(title="energy", cells=[joules(p.energy_uj) for p in processes], rank=1),
        *cost_columns(processes),
        *wait_columns(processes),
        Column(
            title="power", cells=[_unless_exited(p, watts(p.power_mw)) for p in processes], rank=3
        ),
        Column(title="balance", cells=[joules(p.balance_credits) for p in processes], rank=0),
        Column(title="empty in", cells=[time_to_bankruptcy(p) for p in processes], rank=1),
        Column(title="account", cells=[payer(p) for p in processes], rank=4, justify="left"),
    ]
    if any(p.node for p in processes):
        nodes = [p.node or "–" for p in processes]
        columns.insert(2, Column(title="node", cells=nodes, rank=0, justify="left"))
    if any(p.ports for p in processes):
        ports = [",".join(f"{x.host_port}->{x.port}" for x in p.ports) or "–" for p in processes]
        columns.insert(-1, Column(title="ports", cells=ports, rank=1, justify="left"))
    if any(p.gpus for p in processes):
        cards = [",".join(uuid[:12] for uuid in p.gpus) or "–" for p in processes]
        columns.insert(-1, Column(title="GPUs", cells=cards, rank=2, justify="left"))
    if width is None:
        columns.append(_command_column(processes, None))
        return plain_lines(columns, None)
    used_width = sum(column.width + GAP for column in columns)
    if width - used_width < COMMAND_WIDTH_PREFERRED and len({p.account for p in processes}) == 1:
        # The command is more informative than an account that all processes share.
        used_width -= columns.pop().width + GAP
    if width - used_width >= COMMAND_WIDTH_MIN:
        columns.append(_command_column(processes, width - used_width))
    return plain_lines(columns, width)


def loop_columns(processes: Sequence[Process]) -> list[Column]:
    """Returns a column that marks the active jobs in a loop, if there are any."""
    if not any(p.loop for p in processes):
        return []
    cells = ["possible loop" if p.loop else "–" for p in processes]
    return [Column(title="warning", cells=cells, rank=0, justify="left")]


def _command_column(processes: Sequence[Process], width: int | None) -> Column:
    """Returns the command column, truncated to `width` characters."""
    texts = (f"[VM {short_image(p.image)}] {p.what}" if p.image else p.what for p in processes)
    cells = [text if text.isprintable() else repr(text)[1:-1] for text in texts]
    if width is not None:
        cells = [_truncate_command(cell, width) for cell in cells]
    return Column(title="command", cells=cells, rank=5, justify="left")


def short_image(reference: str) -> str:
    """Shortens an image digest to 12 digits. Names are unchanged."""
    return reference[:19] if reference.startswith("sha256:") else reference


def _truncate_command(command: str, width: int) -> str:
    """Truncates a command line, dropping the program's directory first.

    >>> _truncate_command("/home/ada/agent/.venv/bin/python3 agent.py", 20)
    'python3 agent.py'
    >>> _truncate_command("python3 train.py --epochs 7", 20)
    'python3 train.py --…'
    """
    if len(command) > width:
        program, space, rest = command.partition(" ")
        command = program.rpartition("/")[2] + space + rest
    return command if len(command) <= width else f"{command[: width - 1]}…"


def account_lines(accounts: Sequence[Account], width: int | None) -> list[str]:
    """Returns a header and one line per account."""
    balances = ["–" if a.is_dollar_only else joules(a.balance_credits) for a in accounts]
    shares = ["–" if a.is_dollar_only else share(a.share_ppm / 1e6) for a in accounts]
    columns = [
        Column(title="name", cells=[a.name for a in accounts], rank=0, justify="left"),
        Column(title="balance", cells=balances, rank=0),
        Column(title="share", cells=shares, rank=1),
        Column(title="processes", cells=[f"{a.processes:,}" for a in accounts], rank=2),
    ]
    limits = [account.daily_spend_max_microusd for account in accounts]
    has_limits = any(limit is not None for limit in limits)
    if has_limits or any(account.spent_today_microusd for account in accounts):
        spent = [format_cost(account.spent_today_microusd) for account in accounts]
        columns.append(Column(title="today", cells=spent, rank=0))
    columns += unconfirmed_columns(
        (account.unconfirmed_today_microusd, account.unconfirmed_today_credits)
        for account in accounts
    )
    if has_limits:
        cells = ["–" if limit is None else format_daily_cost(limit) for limit in limits]
        columns.append(Column(title="limit", cells=cells, rank=0))
    if any(account.node for account in accounts):
        nodes = [account.node or "–" for account in accounts]
        columns.append(Column(title="node", cells=nodes, rank=1, justify="left"))
    return plain_lines(columns, width)


def exit_status_text(process: Process) -> str:
    """Formats a process's exit status, including the reason unless it finished normally."""
    if process.batch:
        return batch_summary(process)
    if process.outcome is None:
        return f"{process.name} {active_label(process)}"
    text = exit_text(process, after=seconds(process.age_ms / 1_000))
    return f"{process.name} {text}{model_error_suffix(process)}"


def outcome_lines(process: Process) -> list[str]:
    """Returns the exit status, and for a batch why any of its tasks are not solved."""
    if not process.batch:
        return [exit_status_text(process)]
    return [exit_status_text(process), *failure_lines(process), *version_lines(process.batch.code)]


def explain_batch(batch: Process) -> str:
    """Describes a batch's progress, its bill, its failures and the waits of its model calls."""
    has_total = batch.batch and batch.batch.total_spend_max_microusd is not None
    bill = "; ".join([bill_text(batch, has_cost=not has_total), *delay_parts(total(batch.models))])
    savings = _savings_lines(batch)
    lines = [*outcome_lines(batch), bill, *_preload_lines(batch), *savings]
    lines += wait_lines(batch.call_wait)
    if batch.batch:  # A node also keeps the adopted results of single jobs among its batches.
        advice = soft_limit_advice(batch, batch.batch.total_spend_max_microusd, is_batch=True)
        lines += [*detail_lines(batch), *advice, estimate_text(batch)]
        lines += [ending_hint(batch), cut_warning(batch)]
    return "".join(f"{line}\n" for line in lines if line)


def short_bill(process: Process) -> list[str]:
    """Returns the outcome, dollars and energy of a batch or job, from its status alone."""
    estimate = filter(None, [estimate_text(process)])
    outcome = outcome_lines(process)
    if not (models := process.models):
        return [*outcome, bill_text(process), *_preload_lines(process), *estimate]
    limit_microusd = process.spend_max_microusd
    if process.batch:
        limit_microusd = process.batch.total_spend_max_microusd
    overruns = excess_lines(process) or overrun_lines(models, is_soft=process.has_soft_limit)
    return [
        *outcome,
        spending_line(models, limit_microusd, is_soft=process.has_soft_limit),
        _energy_text(process),
        *_preload_lines(process),
        *_savings_lines(process),
        *soft_limit_advice(process, limit_microusd, is_batch=bool(process.batch)),
        *(f"warning: {text}" for text in overruns),
        *estimate,
    ]


def _savings_lines(process: Process) -> list[str]:
    source = process.batch.replay if process.batch else None
    return discount_lines(total(process.models), process.discounts, source)


def _preload_lines(process: Process) -> list[str]:
    """Names the part of a batch's bill that belongs to no task."""
    if not process.batch or (bill := process.preload_bill) is None:
        return []
    used, paid = joules(bill.energy_uj), joules(bill.paid_credits)
    return [f"of that, shared imports used {used} and paid {paid}"]


def _energy_text(process: Process) -> str:
    """States the energy of a batch or job, including that of its model calls."""
    if not process.models:
        return f"used {joules(process.energy_uj)}"
    total_uj = process.used_uj or process.energy_uj + total(process.models).energy_uj
    limit_uj = None if process.batch else process.energy_max_uj
    return total_energy_line(process.models, total_uj, limit_uj, "local work")


def bill_text(process: Process, *, has_cost: bool = True) -> str:
    """Summarises a process's energy, charges and earnings."""
    earned = f"; earned {joules(process.earned_credits)}" if process.earned_credits else ""
    text = f"{_energy_text(process)}; paid {joules(process.paid_credits)}{earned}"
    bill = total(process.models)
    cost = format_cost(bill.cost_microusd) + confirmed_split(bill)
    if uncounted := uncounted_text(process.models):
        cost = f"at least {cost}; not counted: {uncounted}"
    return f"{text}; model calls cost {cost}" if process.models and has_cost else text


def bid_text(process: Process) -> str:
    """Formats a process's balance and bid."""
    bids = f"bid {price(process.bid_ppm)}"
    if 0 < process.bid_ppm < RESERVE_PPM_DEFAULT:
        reserve_price = price(RESERVE_PPM_DEFAULT)
        bids += f", below the minimum price of {reserve_price}, so the process will not run"
    else:
        bids += f", empty in {time_to_bankruptcy(process)}"
    return f"{process.name}: balance {joules(process.balance_credits)}, {bids}"


def payer(process: Process) -> str:
    """Returns the account or the grant holder that pays for a process."""
    return f"{process.holder} (grant)" if process.holder else process.account


def state(process: Process) -> str:
    """Returns a process's state, or its outcome if it has exited."""
    if process.outcome is None and process.vm_state in _ON_DISK_LABELS:
        return _ON_DISK_LABELS[process.vm_state]
    if process.awaits_gpus and not process.paused:
        return "waiting for GPUs"
    return outcome_label(process) or active_label(process)


def time_to_bankruptcy(process: Process) -> str:
    """Formats the time to bankruptcy; a dash after exit or if the balance is not falling."""
    if process.outcome is not None or process.bankrupt_in_ms is None:
        return "–"
    return seconds(process.bankrupt_in_ms / 1_000)


def _unless_exited(process: Process, text: str) -> str:
    return "–" if process.outcome is not None else text
