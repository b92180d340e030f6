"""The public API: a hypervisor that runs processes under an energy budget.

Example:
    with maxwell.Hypervisor(budget="60 J") as hv:
        agent = hv.spawn("agent.wasm", funds="5 J", urgency=0.7)
        report = hv.run()
"""

from __future__ import annotations

import sys
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Final, Self

from maxwell.config import parse_fleet, parse_node, process_name
from maxwell.config.table_reader import Source
from maxwell.engine.core.journal import Journal
from maxwell.engine.runner.fleet import OnOutput, OnView, execute_fleet
from maxwell.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Mapping, Sequence

    from maxwell.config import FleetConfig
    from maxwell.engine.runner.loop import FleetRunner
    from maxwell.market.resolver_interface import Resolver
    from maxwell.records.run_metrics import ProcessRecord
    from maxwell.records.status_snapshot import NodeView, ProcessView
    from maxwell.views.report import Report

BUDGET_DEFAULT: Final = "60 J"
FUNDS_UJ_DEFAULT: Final = 5_000_000

type Quantity = str
"""A number with its unit, such as `"5 J"`, `"12 W"`, `"75 s"` or `"64 MiB"`."""


class Process:
    """A handle to a process spawned on a `Hypervisor`.

    `view` is None until the first epoch ends, and `record` is None until the run ends.
    """

    def __init__(self, hypervisor: Hypervisor, name: str) -> None:
        self._hypervisor = hypervisor
        self.name: Final = name

    @property
    def view(self) -> ProcessView | None:
        """The process's latest status snapshot, or None if none has been published yet."""
        return self._hypervisor.view_of(self.name)

    @property
    def record(self) -> ProcessRecord | None:
        """The process's final outcome and usage record."""
        report = self._hypervisor.report
        return None if report is None else report.processes.get(self.name)

    @property
    def outcome(self) -> str | None:
        """The process's outcome, or None if it has not exited."""
        status = self.record or self.view
        return None if status is None else status.outcome

    @property
    def cause(self) -> str | None:
        """Why the process ended, or None if it has not exited."""
        status = self.record or self.view
        return None if status is None else status.cause

    @property
    def energy_uj(self) -> int:
        """Energy metered so far, in microjoules."""
        status = self.record or self.view
        return 0 if status is None else status.energy_uj

    @property
    def balance_credits(self) -> int:
        """The process's credit balance at the end of the last epoch (100 ms accounting period)."""
        return 0 if self.view is None else self.view.balance_credits

    def kill(self, reason: str = "requested by the user") -> None:
        """Kills the process at the end of the current 100 ms accounting period.

        Raises:
            ConfigError: MX1000 if the hypervisor is not running.
        """
        self._hypervisor.kill(self.name, reason)

    def __repr__(self) -> str:
        return f"<Process {self.name!r}: {self.outcome or 'alive'}, {self.energy_uj} uJ>"


class Hypervisor:
    """Runs WebAssembly processes under an energy budget or a power cap.

    Args:
        budget: total energy, such as `"60 J"`, which is the default without `power`.
        power: a power cap, such as `"10 W"`; mutually exclusive with `budget`.
        duration: the time limit; None runs until every process has exited.
        cells: the number of cores to run processes on.
        seed: the auction's random seed.
        deterministic: use virtual time, which makes results bit-for-bit reproducible.
        temperature_log2: the auction temperature, T = 2^-n.
        out: directory for `report.json`, `events.jsonl` and `prices.svg`; None writes no files.
        on_epoch: called ten times a second with a `NodeView`; may call `Process.kill`.
        on_output: called with the process, stream, data and number of bytes dropped before it.
        progress: show a progress bar; None enables it in terminals and notebooks.
        node: additional `[node]` settings.

    Raises:
        ConfigError: an argument is invalid.
    """

    def __init__(
        self,
        *,
        budget: Quantity | None = None,
        power: Quantity | None = None,
        duration: Quantity | None = None,
        cells: int = 1,
        seed: int = 0,
        deterministic: bool = False,
        temperature_log2: int = 2,
        out: Path | str | None = None,
        on_epoch: OnView | None = None,
        on_output: OnOutput | None = None,
        progress: bool | None = None,
        node: Mapping[str, object] | None = None,
    ) -> None:
        if budget is None and power is None:
            budget = BUDGET_DEFAULT
        settings: dict[str, object | None] = {
            "budget": budget,
            "power": power,
            "duration": duration,
            "cells": cells,
            "seed": seed,
            "deterministic": deterministic,
            "temperature_log2": temperature_log2,
        }
        self._node: dict[str, object] = {k: v for k, v in settings.items() if v is not None}
        self._node.update(node or {})
        parse_node(self._node, source=Source("Hypervisor"))
        self._out = None if out is None else Path(out)
        self._on_epoch = on_epoch
        self._on_output = on_output
        self._progress = is_interactive() if progress is None else progress
        self._accounts: list[dict[str, object]] = []
        self._sponsors: list[dict[str, object]] = []
        self._rewards: list[dict[str, object]] = []
        self._processes: list[dict[str, object]] = []
        self._resolvers: dict[str, Resolver] = {}
        self._names: set[str] = set()
        self._numbers: dict[str, int] = {}
        self._running: FleetRunner | None = None
        self._closed = False
        self.last_view: NodeView | None = None
        self._seen: NodeView | None = None
        self._views: dict[str, ProcessView] = {}
        self.report: Report | None = None

    def account(
        self, name: str, *, funds: Quantity, income_share: float = 0.0, spend_max: str | None = None
    ) -> None:
        """Adds an account that funds processes; see `spawn(account=…)`.

        `spend_max` limits the cost of its model calls per UTC day of this run, as in `"5 USD/day"`.
        """
        limit = {} if spend_max is None else {"spend_max": spend_max}
        self._accounts.append({"name": name, "funds": funds, "income_share": income_share, **limit})

    def sponsor(self, name: str, *, escrow: Quantity) -> None:
        """Adds a sponsor: an account, funded with `escrow`, that pays rewards for results."""
        self._sponsors.append({"name": name, "escrow": escrow})

    def reward(
        self,
        name: str,
        *,
        sponsor: str,
        resolver: str | Callable[[str], object],
        pays: Quantity,
        **options: object,
    ) -> None:
        """Defines a reward that a sponsor pays for results.

        Args:
            name: the name by which processes subscribe.
            sponsor: the paying sponsor.
            resolver: `"prime"`, `"regex"`, `"python:module:function"`, or a function that takes a
                result line and returns whether to pay, or its value in bits. `"stream"` and
                `"predicate"` pay per bit.
            pays: the payment per distinct result or bit, such as `"5 mJ"`. `"2x"` pays twice the
                cost measured in a trial run on this machine.
            options: resolver settings, such as `pattern` and `direction`.
        """
        if not isinstance(resolver, str):
            from maxwell.market.python_resolver import function_resolver

            own = {key: value for key, value in options.items() if key not in {"results", "trial"}}
            self._resolvers[name] = function_resolver(resolver, own, what=f"reward {name!r}")
            resolver = "python:builtins:bool"
        table = {"name": name, "sponsor": sponsor, "resolver": resolver, "pays": pays}
        self._rewards.append({**table, **options})

    def spawn(
        self,
        module: str | Path,
        *,
        name: str | None = None,
        args: Sequence[str] = (),
        env: Mapping[str, str] | None = None,
        dirs: Mapping[str, str | Path] | None = None,
        stdin: str | Path | bytes | None = None,
        funds: Quantity | None = None,
        urgency: float = 0.5,
        bid_ppm: int | None = None,
        horizon: Quantity | None = None,
        account: str | None = None,
        rewards: Sequence[str] = (),
        memory_max: Quantity | None = None,
        start_after: Quantity | None = None,
        deadline: Quantity | None = None,
        top_up: bool = False,
        energy_max: Quantity | None = None,
    ) -> Process:
        """Adds a process, which starts when `run` is called.

        Args:
            module: a path, `pypi:package/file.wasm` or `samples:file.wasm`.
            name: a unique name; derived from the module's file name by default.
            args: arguments after the program name.
            env: environment variables.
            dirs: maps guest paths to host directories; append `:ro` to the latter for read-only.
            stdin: standard input, as a file path or bytes.
            funds: the opening balance. Defaults to 5 J, or to an equal share of the remaining
                account balance or budget if that is less.
            urgency: 0 to 1; the automatic bid is urgency × balance / horizon.
            bid_ppm: an explicit bid, in millionths of a credit per microjoule.
            horizon: the amount of energy over which automatic bids spread the balance.
            account: the paying account; a dedicated one by default.
            rewards: the names of the rewards that the process can earn.
            memory_max: the memory limit.
            start_after: the start delay.
            deadline: the time limit, measured from the process's start.
            top_up: whether the account refills the process's balance.
            energy_max: the limit on total spending, including top-ups and rewards.

        Raises:
            ConfigError: MX1000 if the hypervisor is running or the name is taken.
        """
        self._require_idle("spawn")
        if name is None:
            name = self._free_name(process_name(str(module)))
        if name in self._names:
            raise ConfigError(
                f"duplicate process name {name!r}", hint="give each process a unique name"
            )
        self._names.add(name)
        settings: dict[str, object | None] = {
            "name": name,
            "module": str(module),
            "args": list(args) or None,
            "env": dict(env) if env else None,
            "dirs": {guest: str(host) for guest, host in dirs.items()} if dirs else None,
            "stdin": str(stdin) if isinstance(stdin, Path) else stdin,
            "funds": funds,
            "urgency": urgency if bid_ppm is None else None,
            "bid_ppm": bid_ppm,
            "horizon": horizon,
            "account": account,
            "rewards": list(rewards) or None,
            "memory_max": memory_max,
            "start_after": start_after,
            "deadline": deadline,
            "top_up": top_up or None,
            "energy_max": energy_max,
        }
        self._processes.append({k: v for k, v in settings.items() if v is not None})
        return Process(self, name)

    def fleet(self) -> FleetConfig:
        """Validates the accounts, rewards and processes, and returns them as a configuration.

        Raises:
            ConfigError: the configuration is invalid.
        """
        tables: dict[str, object] = {"node": self._node, "process": self._processes}
        if self._accounts:
            tables["account"] = self._accounts
        if self._sponsors:
            tables["sponsor"] = self._sponsors
        if self._rewards:
            tables["reward"] = self._rewards
        return parse_fleet(
            tables, Path.cwd(), source=Source("Hypervisor"), funds_uj_max=FUNDS_UJ_DEFAULT
        )

    def run(self) -> Report:
        """Runs the processes until the run ends and returns the report.

        Raises:
            ConfigError: no process was spawned, or the configuration is invalid.
            GuestError: a module was rejected before any process started.
            InternalError: an invariant failed.
        """
        self._require_idle("run")
        if not self._processes:
            raise ConfigError("no processes to run", hint="call spawn() before run()")
        with ExitStack() as stack:
            show = stack.enter_context(progress_bar()) if self._progress else None

            def on_view(view: NodeView) -> None:
                self.last_view = view
                if show is not None:
                    show(view)
                if self._on_epoch is not None:
                    self._on_epoch(view)

            run_dir = None
            if self._out is not None:
                from maxwell.records.run_directory import RunDirectory

                run_dir = stack.enter_context(RunDirectory(self._out))
            on_start = None if run_dir is None else run_dir.clear
            journal = Journal(self._out, on_view, self._on_output, on_start=on_start)
            try:
                self.report = execute_fleet(
                    self.fleet(), journal, resolvers=self._resolvers, started=self._started
                )
            finally:
                self._running = None
            if self._out is not None:
                self.report.save(self._out)
        return self.report

    def view_of(self, name: str) -> ProcessView | None:
        """Returns a process's latest status snapshot, or None if none has been published yet."""
        if self._seen is not self.last_view:
            self._seen = self.last_view
            views = () if self._seen is None else self._seen.processes
            self._views = {view.name: view for view in views}
        return self._views.get(name)

    def _started(self, node: FleetRunner) -> None:
        self._running = node

    def interrupt(self) -> None:
        """Stops the run after the current 100 ms accounting period. All usage is still billed."""
        if self._running is not None:
            self._running.interrupt()

    def kill(self, name: str, reason: str) -> None:
        """Kills the named process at the end of the current 100 ms accounting period.

        Raises:
            ConfigError: MX1000 if the hypervisor is not running.
        """
        if self._running is None:
            raise ConfigError(
                f"cannot kill {name!r}: the hypervisor is not running",
                hint="call kill() from the on_epoch callback during run()",
            )
        self._running.kill(name, reason)

    def _require_idle(self, what: str) -> None:
        if self._closed:
            raise ConfigError(
                f"cannot {what}: the hypervisor is closed", hint="create a new Hypervisor"
            )
        if self._running is not None:
            raise ConfigError(f"cannot {what}: the hypervisor is already running")

    def _free_name(self, base: str) -> str:
        if base not in self._names:
            return base
        number = self._numbers.get(base, 2)
        while f"{base}-{number}" in self._names:
            number += 1
        self._numbers[base] = number
        return f"{base}-{number}"

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._closed = True


def is_interactive() -> bool:
    return sys.stderr.isatty() or "ipykernel" in sys.modules


@contextmanager
def progress_bar() -> Generator[OnView]:
    """Shows the bar and yields the callback that updates it."""
    from rich.console import Console
    from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn

    from maxwell.units import format_energy, format_power

    columns = (TextColumn("{task.description}"), BarColumn(), TimeElapsedColumn())
    with Progress(*columns, console=Console(stderr=True), transient=True) as progress:
        task = progress.add_task("starting", total=None)

        def show(view: NodeView) -> None:
            alive = sum(process.outcome is None for process in view.processes)
            text = (
                f"{alive} of {len(view.processes)} running, {format_power(view.power_mw)}, "
                f"{format_energy(view.energy.processes)}, price {view.price_ppm / 1e6:.2f}"
            )
            total = None if view.duration_ns is None else view.duration_ns / 1e9
            progress.update(task, description=text, total=total, completed=view.elapsed_ns / 1e9)

        yield show
