"""Cross-table validation for fleets, whether parsed from a file or built in code."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Final, Literal

from maxwell.config.error_collector import ErrorCollector
from maxwell.config.node import CELLS_MAX
from maxwell.config.proof_reward_options import is_proof
from maxwell.config.soft_limit import daily_limit_error
from maxwell.config.umask import umask_warnings
from maxwell.errors import ConfigError, choices_hint
from maxwell.units import format_energy

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping

    from maxwell.config.schema import FleetConfig
    from maxwell.config.table_reader import Table

BID_CAP_FACTOR: Final = 256
"""Maximum bid, as a multiple of the auction's reserve (minimum) price."""
INCOME_SHARES_PPM_MAX: Final = 1_000_000
type FleetUse = Literal["run", "node", "submission"]
"""How a fleet is used: as a standalone run, as a daemon's configuration (no processes), or as a
submission to a daemon, which validates references to its own resources.
"""


def check_fleet(fleet: FleetConfig) -> None:
    """Validates names, references, totals and limits across the tables of a fleet.

    Raises:
        ConfigError: MX1006 to MX1011 and MX1014; the first error, with the others attached.
    """
    validator = FleetValidator(fleet, ErrorCollector())
    validator.check_references()
    validator.check_limits(cpus=None)


class FleetValidator:
    """Validates a fleet in two steps: `check_references`, then `check_limits`.

    The first step also accepts a partly parsed fleet.

    Args:
        where: prefix for error messages, such as the file name.
        tables: source table of each record, by kind and name.
        unread: names of tables that failed to parse.
    """

    def __init__(
        self,
        fleet: FleetConfig,
        errors: ErrorCollector,
        *,
        where: str = "fleet",
        tables: Mapping[tuple[str, str], Table] | None = None,
        unread: Iterable[str] = (),
        use: FleetUse = "run",
    ) -> None:
        self._fleet = fleet
        self._errors = errors
        self._where = where
        self._tables = tables or {}
        self._unread = frozenset(unread)
        self._use = use

    def check_references(self) -> None:
        self._check_unique_names()
        fleet = self._fleet
        accounts = {account.name for account in fleet.accounts}
        sponsors = {sponsor.name for sponsor in fleet.sponsors}
        rewards = {reward.name for reward in fleet.rewards}
        requests = {rule.name for rule in fleet.requests}
        models = {model.name for model in fleet.models}
        for reward in fleet.rewards:
            self._check_references_exist(
                "reward", reward.name, "sponsor", "sponsor", [reward.sponsor], sponsors
            )
            if is_proof(reward.resolver):
                model = str(reward.options.get("model"))
                self._check_references_exist(
                    "reward", reward.name, "model", "model", [model], models
                )
        # Copies of a process share the same lists, which may be long, so check each only once.
        seen: set[tuple[str, int]] = set()
        for process in fleet.processes:
            name = process.name
            self._check_references_exist(
                "process", name, "account", "account", [process.account], accounts
            )
            for key, noun, references, known in (
                ("rewards", "reward", process.rewards, rewards),
                ("requests", "request rule", process.requests, requests),
                ("models", "model", process.models, models),
            ):
                if (key, id(references)) in seen:
                    continue
                seen.add((key, id(references)))
                if self._use != "submission":
                    self._check_references_exist("process", name, key, noun, references, known)
                duplicates = [
                    reference for reference, count in Counter(references).items() if count > 1
                ]
                if duplicates and key == "rewards":
                    text = f"duplicate reward {duplicates[0]!r}"
                    self._add_error("process", name, key, text, "MX1007")

    def check_limits(self, cpus: int | None) -> None:
        """Checks limits and totals. The fleet must have parsed without errors.

        Args:
            cpus: number of CPUs available to workers; None skips this check.

        Raises:
            ConfigError: this step or an earlier one recorded an error.
        """
        self._check_scheduler()
        self._check_deterministic()
        self._check_cells(cpus)
        self._check_funds()
        self._check_pausing()
        self._check_soft_limits()
        bid_ppm_max = BID_CAP_FACTOR * self._fleet.node.reserve_ppm
        for process in self._fleet.processes:
            if process.bid_ppm is not None and process.bid_ppm > bid_ppm_max:
                self._add_error(
                    "process",
                    process.name,
                    "bid_ppm",
                    f"bid_ppm: out of range: {process.bid_ppm}",
                    "MX1006",
                    f"use at most {bid_ppm_max}, which is {BID_CAP_FACTOR} times the reserve price",
                )
        self._errors.raise_if_any()

    def _check_scheduler(self) -> None:
        """Rejects the kernel scheduler in a run. It takes over the host, so only a node has it."""
        if self._use == "run" and self._fleet.node.scheduler == "kernel":
            self._add_error(
                "node",
                "",
                "scheduler",
                'scheduler: "kernel" requires a node, because it schedules the whole machine',
                "MX1009",
                "remove scheduler, or use `maxwell up --scheduler kernel` and `maxwell submit`",
            )

    def _check_pausing(self) -> None:
        """Rejects a `pause` that nothing could resume or fund, and a judge without a node."""
        for process in self._fleet.processes:
            if self._use == "run" and process.judge:
                text, hint = "judge: requires a node", "use `maxwell submit` or `run --tasks`"
                self._add_error("process", process.name, "judge", text, "MX1009", hint)
            for key in ("on_loop", "on_spend_max"):
                if self._use == "run" and getattr(process, key) == "pause":
                    text = f'{key}: "pause" requires a node, because nothing can resume a run'
                    hint = "start a node with `maxwell up` and use `maxwell submit`"
                    self._add_error("process", process.name, key, text, "MX1009", hint)
            if process.on_broke != "pause":
                continue
            key, code, funds = "on_broke", "MX1009", format_energy(process.funds_uj)
            if self._use == "run":
                text = '"pause" requires a node, because a standalone run cannot be funded'
                hint = "start a node with `maxwell up` and use `maxwell submit`"
            elif process.energy_max_uj is not None and process.energy_max_uj <= process.funds_uj:
                text = f'"pause" requires an energy_max above the initial funds of {funds}'
                hint = "set funds (--funds) below the limit, so that the job can be funded later"
            elif (process.pause_reserve_uj or 0) >= process.funds_uj:
                key, code = "pause_reserve", "MX1006"
                text = f"must be less than the initial funds of {funds}"
                hint = "the reserve is part of the funds; lower it or raise the funds"
            else:
                continue
            self._add_error("process", process.name, key, f"{key}: {text}", code, hint)

    def _check_soft_limits(self) -> None:
        limited = {a.name for a in self._fleet.accounts if a.daily_spend_max_microusd is not None}
        for process in self._fleet.processes:
            if process.has_soft_limit and process.account in limited:
                error = daily_limit_error(process.account)
                self._add_error(
                    "process", process.name, "soft_limit", error.message, error.code, error.hint
                )

    def _add_error(
        self, kind: str, name: str, key: str, text: str, code: str, hint: str | None = None
    ) -> None:
        """Records an error for a table, with its line number if known."""
        table = self._tables.get((kind, name))
        location = self._where if table is None else table.location(key)
        label = f"{kind} {name!r}" if name else f"[{kind}]"
        self._errors.add(ConfigError(f"{location}: {label}: {text}", code=code, hint=hint))

    def _check_references_exist(
        self,
        kind: str,
        name: str,
        key: str,
        noun: str,
        references: Iterable[str],
        known: Collection[str],
    ) -> None:
        for reference in references:
            # A table that failed to parse has already been reported.
            if reference not in known and reference not in self._unread:
                hint = choices_hint(reference, known)
                self._add_error(kind, name, key, f"unknown {noun} {reference!r}", "MX1008", hint)

    def _check_unique_names(self) -> None:
        fleet = self._fleet
        payers = [("account", account.name) for account in fleet.accounts]
        payers += [("sponsor", sponsor.name) for sponsor in fleet.sponsors]
        for kinds, names in (
            ("accounts or sponsors", payers),
            ("rewards", [("reward", reward.name) for reward in fleet.rewards]),
            ("requests", [("request", rule.name) for rule in fleet.requests]),
            ("models", [("model", model.name) for model in fleet.models]),
            ("processes", [("process", process.name) for process in fleet.processes]),
        ):
            first_kinds = dict(reversed([(name, kind) for kind, name in names]))
            for name, count in Counter(name for _, name in names).items():
                if count > 1 and name not in self._unread:
                    table = self._tables.get((first_kinds[name], name))
                    location = self._where if table is None else table.location("name")
                    self._errors.add(
                        ConfigError(
                            f"{location}: two {kinds} are named {name!r}",
                            code="MX1007",
                            hint="use unique names; to run copies of a process, set count",
                        )
                    )

    def _check_deterministic(self) -> None:
        fleet = self._fleet
        if not fleet.node.deterministic:
            return

        def refuse(kind: str, name: str, key: str, action: str, remedy: str) -> None:
            hint = f"{remedy}, or disable deterministic mode"
            self._add_error(kind, name, key, f"a deterministic run cannot {action}", "MX1009", hint)

        if fleet.heat is not None and not fleet.heat.simulated:
            remedy = 'set sensor = "simulated", remove [heat]'
            refuse("heat", "", "sensor", "use a hardware temperature sensor", remedy)
        for process in fleet.processes:
            name = process.name
            if process.command:
                refuse("process", name, "command", "include Linux commands", "remove the command")
            if process.requests:
                refuse("process", name, "requests", "make outbound requests", "remove requests")
        for model in fleet.models:
            if model.hiding:
                action = "hide model weights, which requires randomness"
                refuse("model", model.name, "hiding", action, "remove hiding")

    def _check_cells(self, cpus: int | None) -> None:
        cells = self._fleet.node.cells
        if not 1 <= cells <= CELLS_MAX:
            text, hint = f"out of range: {cells}", f"use a value from 1 to {CELLS_MAX}"
        # Cells sharing a core would be charged for each other's slices. Virtual time is unaffected.
        elif cpus is not None and cells > cpus and not self._fleet.node.deterministic:
            available = "1 CPU is" if cpus == 1 else f"{cpus} CPUs are"
            text = f"requested {cells}, but only {available} available"
            hint = f"set cells = {cpus} (--cells {cpus}); each cell requires a dedicated core"
        else:
            return
        self._add_error("node", "", "cells", f"cells: {text}", "MX1006", hint)

    def _check_funds(self) -> None:
        fleet, node = self._fleet, self._fleet.node
        if node.power_mw is not None and node.budget_uj is not None:
            self._add_error(
                "node",
                "",
                "power",
                "'power' and 'budget' are mutually exclusive",
                "MX1009",
                "set either a power cap or an energy budget",
            )
        shares_ppm = sum(account.income_share_ppm for account in fleet.accounts)
        if shares_ppm > INCOME_SHARES_PPM_MAX:
            self._errors.add(
                ConfigError(
                    f"{self._where}: income shares sum to {shares_ppm / 1_000_000:g}",
                    code="MX1014",
                    hint="reduce the shares to a total of at most 1; unassigned income is not "
                    "minted",
                )
            )
        requested: Counter[str] = Counter()
        for process in fleet.processes:
            requested[process.account] += process.funds_uj
        for account in fleet.accounts:
            if requested[account.name] > account.funds_uj and account.income_share_ppm == 0:
                self._add_error(
                    "account",
                    account.name,
                    "funds",
                    f"funds of {format_energy(account.funds_uj, exact=True)} do not cover the "
                    f"{format_energy(requested[account.name], exact=True)} that its processes "
                    "require",
                    "MX1011",
                    "increase the account's funds, or omit the key to derive them",
                )
        self._check_budget()

    def _check_budget(self) -> None:
        fleet, budget = self._fleet, self._fleet.node.budget_uj
        needed = fleet.opening_uj + fleet.escrows_uj
        if budget is not None and budget < needed:
            self._add_error(
                "node",
                "",
                "budget",
                f"a budget of {format_energy(budget, exact=True)} does not cover initial "
                f"funds of {format_energy(fleet.opening_uj, exact=True)} and escrows of "
                f"{format_energy(fleet.escrows_uj, exact=True)}",
                "MX1010",
                f'set budget = "{format_energy(needed, exact=True).replace("µ", "u")}" or more',
            )


def fleet_warnings(fleet: FleetConfig) -> tuple[str, ...]:
    """Returns warnings about settings that are ignored, reduced, simulated or likely mistyped."""
    warnings: list[str] = []
    if fleet.heat is not None and fleet.heat.simulated:
        warnings.append(
            "the temperature is simulated from the metered power: no sensor was read; the fleet "
            f"file specifies {fleet.heat.peak_c} °C at full power"
        )
    if restarted := [p.name for p in fleet.processes if p.restart != "never"]:
        warnings.append(
            f"{restarted[0]}: `restart` is ignored: only a node restarts processes "
            "(`maxwell submit`)"
        )
    for umask, name in {p.umask: p.name for p in reversed(fleet.processes)}.items():
        warnings += [f"{name}: {text}" for text in umask_warnings(umask)]
    for rule in fleet.requests:
        sent = {header.lower(): (header, variable) for header, variable in rule.secret_headers}
        for header, variable in rule.secret_headers:
            other, other_variable = sent[header.lower()]
            if other_variable != variable:
                warnings.append(
                    f"request {rule.name!r}: secret_headers: {header[:80]!r} is ignored, because "
                    f"{other[:80]!r} names the same header"
                )
    warnings += [
        f"account {account.name!r}: spend_max counts only this run's calls; submit the fleet to a "
        "node to share the daily limit between runs"
        for account in fleet.accounts
        if account.daily_spend_max_microusd is not None
    ]
    node = fleet.node
    if node.cells_missing:
        warnings.append(
            f"using {node.cells} of the {node.cells + node.cells_missing} requested cells because "
            "no more CPUs are available"
        )
    if fleet.node.power_mw is None or any(a.income_share_ppm for a in fleet.accounts):
        return tuple(warnings)
    opening = format_energy(fleet.opening_uj + fleet.escrows_uj)
    warnings.append(
        "the power cap mints no credits because no account has an income_share; initial funds "
        f"and escrows of {opening} are minted regardless of the cap"
    )
    return tuple(warnings)
