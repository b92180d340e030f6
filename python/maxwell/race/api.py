"""`maxwell.run_race`: runs a race on a temporary or an existing node."""

from __future__ import annotations

import asyncio
import logging
import os
import secrets
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.client import requests
from maxwell.client.aio import connect
from maxwell.client.temporary_node import LocalNode
from maxwell.errors import ConfigError, MaxwellError
from maxwell.race.cleanup import clean_up_after, watch_race
from maxwell.race.config import BUDGET_UJ_MIN, race_config
from maxwell.race.controller import RaceController
from maxwell.race.footprint import Footprint
from maxwell.race.funding import RaceAccount
from maxwell.race.grid import race_error
from maxwell.race.recovery import recover, recovery_lock, rescue_command
from maxwell.race.result import RaceResult
from maxwell.race.resume import History, plan_resume
from maxwell.race.sampler import Sampler
from maxwell.race.store import RaceStore, SavedRace
from maxwell.records.api.models import API
from maxwell.records.api.state_dir import NODE_VARIABLE
from maxwell.records.output_file_writer import OutputFiles
from maxwell.records.run_directory import RECORDS_DIR, RunDirectory
from maxwell.runtimes.command.program_check import check_program
from maxwell.units import format_energy
from maxwell.views.number_format import joules

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from typing import Unpack

    from maxwell.client.aio import AsyncNode
    from maxwell.race.config import RaceConfig, RaceOptions
    from maxwell.race.state import RaceState

LOCAL_PREFIX: Final = "trial"
RESUME_UJ_MIN: Final = 10_000_000
"""A remainder below this, or below a tenth of a small budget, restarts no trial."""
_log: Final = logging.getLogger(__name__)


class _ClusterNode(msgspec.Struct):
    state: str
    cells: int
    gpus: int = 0


def run_race(
    command: str | Sequence[str] | None = None,
    *,
    budget: str,
    node: str | os.PathLike[str] | None = None,
    out: str | os.PathLike[str] | None = None,
    on_update: Callable[[RaceResult], None] | None = None,
    **options: Unpack[RaceOptions],
) -> RaceResult:
    r"""Races trials of a program on one budget, as `maxwell race` does.

        result = maxwell.run_race(
            ["python", "train.py", "--lr", "{lr}"],
            budget="50 kJ", minimize=r"val_loss=(\S+)", vary={"lr": [0.001, 0.01]},
        )

    Args:
        command: an argument list or a shell command, with `{NAME}` placeholders.
        budget: the energy that all trials may use together, such as `50 kJ`.
        node: a node's state directory, socket or URL. Defaults to `MAXWELL_NODE`, or else to a
            temporary node on this machine.
        out: a directory for the result, the plot and the trials' output. By default, none is kept.
        on_update: receives the state of the race twice a second.
        options: see `maxwell.race.config.RaceOptions`.

    Raises:
        ConfigError: an option is invalid. Nothing has been charged.
        MaxwellError: the node rejected the race or became unreachable.
    """
    race = Race(race_config(command, budget, options), node)
    racing = race.run(None if out is None else RunDirectory(Path(out)), on_update)
    try:
        loop = asyncio.get_running_loop()
    except RuntimeError:
        loop = None  # Racing in this handler would chain its error to every other.
    if loop is None:
        return asyncio.run(racing)
    with ThreadPoolExecutor(1) as executor:  # A notebook already runs an event loop.
        try:
            return executor.submit(asyncio.run, racing).result()
        finally:
            race.interrupt()


async def run_race_async(
    command: str | Sequence[str] | None = None,
    *,
    budget: str,
    node: str | os.PathLike[str] | None = None,
    out: str | os.PathLike[str] | None = None,
    on_update: Callable[[RaceResult], None] | None = None,
    **options: Unpack[RaceOptions],
) -> RaceResult:
    """The asyncio form of `run_race`. Cancelling it stops all trials."""
    race = Race(race_config(command, budget, options), node)
    return await race.run(None if out is None else RunDirectory(Path(out)), on_update)


class Race:
    """Sets up the node, account and run directory of one race, and cleans up afterwards.

    Raises:
        ConfigError: an option needs a node, or a local program or directory is missing.
    """

    def __init__(self, config: RaceConfig, node: str | os.PathLike[str] | None) -> None:
        self._config = config
        node = node or os.environ.get(NODE_VARIABLE)
        self._client = connect(node) if node else None
        self._controller: RaceController | None = None
        self._is_interrupted = False
        if self._client is None:
            for flag, value in (
                ("--account", config.account),
                ("--carry", config.job.get("carry")),
            ):
                if value:
                    raise race_error(f"{flag} requires a node", "select one with --node")
        if self._client is None or self._client.address.socket:
            _check_local_files(config)

    def interrupt(self) -> None:
        """Ends the race early; `run` then returns the result so far."""
        self._is_interrupted = True
        if self._controller is not None:
            self._controller.state.end("interrupted")

    def check_directory(self, out: Path | None) -> None:
        """Raises `ConfigError` (MX1070) if the race needs a directory and has none."""
        if self._config.resume and out is None:
            raise race_error("--resume requires --out", "name the directory of the race to resume")

    async def run(
        self,
        run_dir: RunDirectory | None,
        on_update: Callable[[RaceResult], None] | None,
        on_notice: Callable[[str], None] = _log.warning,
    ) -> RaceResult:
        """Runs the race. The result so far is saved even if an error ends the race."""
        self.check_directory(run_dir and run_dir.path)
        unique = f"race-{secrets.token_hex(3)}"
        async with AsyncExitStack() as stack:
            locks: list[int] = []
            if run_dir is not None:
                stack.enter_context(run_dir)
                locks.append(await stack.enter_async_context(recovery_lock(run_dir)))
            node = self._client and await stack.enter_async_context(self._client)
            saved = run_dir and await self._earlier_race(run_dir, on_notice)
            config, history = (
                plan_resume(self._config, saved) if saved else (self._config, History({}))
            )
            funds_uj = max(BUDGET_UJ_MIN, config.budget_uj - history.used_uj)
            records = run_dir and (run_dir.next_records() if saved else run_dir.path / RECORDS_DIR)
            temporary = LocalNode(
                ["--budget", format_energy(funds_uj, exact=True)],
                rescue_command(unique, records) if records else (),
                locks,
            )
            node = node or await stack.enter_async_context(temporary)
            footprint = Footprint(
                account=config.account or unique,
                owns_account=not config.account,
                prefix=config.name or (unique if self._client else LOCAL_PREFIX),
                number_max=max(spec.number for spec in config.trials),
            )
            if self._client is not None:
                await stack.enter_async_context(watch_race(node, footprint))
            account = RaceAccount(node, footprint.account, None if config.account else funds_uj)
            sizes = await _node_sizes(node, config)
            outputs = run_dir and OutputFiles(run_dir)
            store = run_dir and RaceStore(run_dir, saved)

            def publish(result: RaceResult) -> None:
                if store is not None:
                    store.save_if_due(result)
                if on_update is not None:
                    on_update(result)

            controller = self._controller = RaceController(
                config,
                node,
                account,
                footprint=footprint,
                slots=_count_slots(config, sizes),
                outputs=outputs,
                on_update=publish,
                history=history,
                store=store,
            )
            if saved is not None:
                _announce_resume(controller.state, config, history, on_notice)
            if self._is_interrupted:
                controller.state.end("interrupted")
            await account.open()
            try:
                if run_dir is not None and saved is None:
                    _set_aside_run(run_dir, on_notice)
                temporary.records = records
                await controller.run()
            finally:
                if problem := await account.close():
                    controller.state.warn("account", problem)
                if store is not None and outputs is not None:
                    outputs.close()
                    _export(controller.state, store)
        return controller.state.result()

    async def _earlier_race(
        self, run_dir: RunDirectory, on_notice: Callable[[str], None]
    ) -> SavedRace | None:
        """Cleans up after the directory's race, and returns it if it is to be resumed."""
        if not self._config.resume:
            with suppress(ConfigError):  # There is no race, or it is unreadable.
                earlier = RaceResult.load(run_dir.race)
                if self._client and earlier.footprint and earlier.ending is None:
                    await clean_up_after(self._client, earlier.footprint)
            return None
        if not run_dir.earlier_run_ns() and not run_dir.journal.exists():
            on_notice(f"{run_dir.path} has no race to resume; starting a new one")
            return None
        if not run_dir.race.exists():
            raise race_error(f"cannot resume {run_dir.path}: the run is not a race")
        saved = SavedRace(run_dir)
        is_open = any(trial.open_attempt for trial in saved.trials.values())
        if self._client is not None and (is_open or saved.result.ending is None):
            plan_resume(self._config, saved)  # Rejects another race before anything is written.
            if problem := await recover(self._client, saved):
                on_notice(problem)
        return saved


def _announce_resume(
    state: RaceState,
    config: RaceConfig,
    history: History,
    on_notice: Callable[[str], None],
) -> None:
    """Says what is left to do, and ends the race if nothing can be done."""
    if state.result().ending == "target":
        on_notice("the race has already reached its target; change --target to continue")
        return
    kept, total = len(history.kept), len(config.trials)
    on_notice(
        f"resuming after {joules(history.used_uj)}; trials: {kept:,} kept, "
        f"{len(history.trials) - kept:,} to restart, {total - len(history.trials):,} not started"
    )
    if kept == total:
        state.end("finished")
    elif config.budget_uj - history.used_uj < min(config.budget_uj // 10, RESUME_UJ_MIN):
        state.end("budget")
        state.warn("budget", "--budget includes the energy already used; raise it to continue")


def _set_aside_run(run_dir: RunDirectory, on_notice: Callable[[str], None]) -> None:
    if run_dir.race.exists():
        on_notice(f"keeping the last race in {run_dir.next_earlier()}; --resume continues a race")
    run_dir.clear(has_events=False)


def _export(state: RaceState, store: RaceStore) -> None:
    try:
        store.export(state.result())
    except OSError as error:
        state.warn("save", f"failed to write to {store.directory.path}: {error.strerror}")


async def _node_sizes(node: AsyncNode, config: RaceConfig) -> list[_ClusterNode]:
    """Returns the cores and cards of the nodes that the race can use."""
    if config.job.get("carry"):
        with suppress(MaxwellError):  # The node is not in a cluster.
            peers = await node.ask(requests.ApiRequest("GET", f"{API}/nodes", list[_ClusterNode]))
            return [peer for peer in peers if peer.state == "up"]
    info = await node.info()
    return [_ClusterNode("up", info.cells, info.usable_gpus)]


def _count_slots(config: RaceConfig, sizes: Sequence[_ClusterNode]) -> int:
    """Returns how many trials run at once: as requested or as the cores allow, if cards do."""
    cores, gpus = config.job.get("cores") or 1, config.job.get("gpus")
    slots = config.parallel or sum(1 if cores == "all" else size.cells // cores for size in sizes)
    if gpus:
        slots = min(slots, sum(size.gpus // gpus for size in sizes))
    return max(1, slots)  # If no trial fits, the node refuses the first and says why.


def _check_local_files(config: RaceConfig) -> None:
    """Rejects missing working directories and programs before the first trial is charged."""
    specs = config.trials
    if config.search is not None:
        examples = Sampler(config.search._replace(sampler="random"), ())
        specs = [spec.template.fill(spec.number, examples.propose(())) for spec in specs]
    for directory, program, path in {
        (spec.directory, spec.argv[0], spec.env.get("PATH")) for spec in specs
    }:
        if directory is not None and not os.path.isdir(directory):
            raise ConfigError(
                f"--workdir: no such directory: {directory}",
                code="MX1015",
                hint="create the directory of each trial first",
            )
        check_program(program, os.environ if path is None else {"PATH": path}, directory)
