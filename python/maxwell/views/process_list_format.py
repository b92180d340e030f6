"""Formats a daemon's processes and accounts as plain text, as in `maxwell ps`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.config.schema import RESERVE_PPM_DEFAULT
from maxwell.units import format_cost, format_daily_cost
from maxwell.util.printable_text import escaped
from maxwell.views.column_fitting import GAP, Column, plain_lines, short_name
from maxwell.views.number_format import joules, price, seconds, share, watts
from maxwell.views.status_text import active_label, exit_text, model_error_suffix, outcome_label
from maxwell.views.unconfirmed_format import unconfirmed_columns

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.records.api.models import Account, Process
    from maxwell.records.run_metrics import ProcessRecord

COMMAND_WIDTH_MIN: Final = 12
"""Minimum width of the command column; it is hidden if less space is left."""
COMMAND_WIDTH_PREFERRED: Final = 24
"""Preferred width of the command column. To make room, the account column is dropped if all
processes have the same account."""
_ON_DISK_LABELS: Final = {"suspended": "paused on disk", "held": "moving"}


def job_lines(processes: Sequence[Process], width: int | None) -> list[str]:
    """Returns a header and one line per job."""
    powers = [watts(p.power_mw) if p.outcome is None else "–" for p in processes]
    columns = [
        Column(title="name", cells=[short_name(p.name) for p in processes], rank=0, justify="left"),
        Column(title="state", cells=[state(p) for p in processes], rank=0, justify="left"),
        *loop_columns(processes),
        Column(title="age", cells=[seconds(p.age_ms / 1_000) for p in processes], rank=2),
        Column(title="energy", cells=[joules(p.energy_uj) for p in processes], rank=1),
        *cost_columns(processes),
        *wait_columns(processes),
        Column(title="power", cells=powers, rank=3),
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
    cells = [escaped(text) for text in texts]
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


def job_status_text(process: Process) -> str:
    """Formats a job's state or exit status, including the reason unless it finished normally."""
    if process.outcome is None:
        return f"{process.name} {active_label(process)}"
    text = exit_text(process, after=seconds(process.age_ms / 1_000))
    return f"{process.name} {text}{model_error_suffix(process)}"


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


def cost_columns(processes: Sequence[Process | ProcessRecord]) -> list[Column]:
    """Returns columns with the cost of model calls and its unconfirmed part, unless they are 0."""
    parts = {
        "cost": [sum(model.cost_microusd for model in p.models) for p in processes],
        "unconfirmed": [sum(model.unconfirmed_microusd for model in p.models) for p in processes],
    }
    return [
        Column(title=title, cells=[format_cost(cost) if cost else "–" for cost in costs], rank=rank)
        for rank, (title, costs) in enumerate(parts.items())
        if any(costs)
    ]


def wait_columns(processes: Sequence[Process]) -> list[Column]:
    """Returns a column with the age of the oldest held model call, or none if no call is held."""
    waits = [process.call_wait for process in processes]
    cells = ["–" if wait is None else seconds(wait.waited_ms / 1_000) for wait in waits]
    return [Column(title="call wait", cells=cells, rank=1)] if any(waits) else []
