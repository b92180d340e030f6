"""`maxwell.run_race`: runs a race on a temporary or an existing node."""

from __future__ import annotations

import asyncio
import os
import secrets
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.api.models import API
from maxwell.api.state_dir import NODE_VARIABLE
from maxwell.client import requests
from maxwell.client.aio import connect
from maxwell.client.temporary_node import LocalNode
from maxwell.errors import ConfigError, MaxwellError
from maxwell.executor.program_check import check_program
from maxwell.race.config import race_config
from maxwell.race.controller import RaceController
from maxwell.race.funding import RaceAccount
from maxwell.race.grid import race_error
from maxwell.race.plot import race_svg
from maxwell.records.output_file_writer import OutputFiles
from maxwell.records.run_directory import RunDirectory
from maxwell.units import format_energy
from maxwell.util.user_file_io import write_file

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from typing import Unpack

    from maxwell.client.aio import AsyncNode
    from maxwell.race.config import RaceConfig, RaceOptions
    from maxwell.race.result import RaceResult

LOCAL_PREFIX: Final = "trial"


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
        asyncio.get_running_loop()
    except RuntimeError:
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
            self._controller.end("interrupted")

    async def run(
        self, run_dir: RunDirectory | None, on_update: Callable[[RaceResult], None] | None
    ) -> RaceResult:
        """Runs the race. The result so far is saved even if an error ends the race."""
        config = self._config
        unique = f"race-{secrets.token_hex(3)}"
        async with AsyncExitStack() as stack:
            if run_dir is not None:
                stack.enter_context(run_dir)
            temporary = LocalNode(["--budget", format_energy(config.budget_uj, exact=True)])
            node = await stack.enter_async_context(self._client or temporary)
            budget_uj = None if config.account else config.budget_uj
            account = RaceAccount(node, config.account or unique, budget_uj)
            sizes = await _node_sizes(node, config)
            config = _fit_to_gpus(config, sizes)
            slots = config.parallel or _count_slots(config, sizes)
            outputs = None if run_dir is None else OutputFiles(run_dir)

            def publish(result: RaceResult) -> None:
                if run_dir is not None:
                    with suppress(OSError):  # The final write reports a persistent failure.
                        write_file(run_dir.race, result.to_json())
                if on_update is not None:
                    on_update(result)

            controller = self._controller = RaceController(
                config,
                node,
                account,
                prefix=config.name or (unique if self._client else LOCAL_PREFIX),
                slots=slots,
                outputs=outputs,
                on_update=publish,
            )
            if config.resident < min(self._config.resident, len(config.trials)):
                controller.warn(
                    "gpus",
                    f"--gpus: the cards hold only {config.resident} of {len(config.trials)} trials "
                    "at once, so a later trial starts only when another exits or is stopped",
                )
            if self._is_interrupted:
                controller.end("interrupted")
            await account.open()
            try:
                if run_dir is not None:
                    run_dir.clear(has_events=False)
                    temporary.records = run_dir.records
                await controller.run()
            finally:
                if problem := await account.close():
                    controller.warn("account", problem)
                if run_dir is not None and outputs is not None:
                    outputs.close()
                    _save(controller, run_dir)
        return controller.result()


def _save(controller: RaceController, run_dir: RunDirectory) -> None:
    result = controller.result()
    try:
        write_file(run_dir.race, result.to_json())
        if result.improvements:
            write_file(run_dir.race_plot, race_svg(result))
    except OSError as error:
        controller.warn("save", f"failed to write to {run_dir.path}: {error.strerror}")


async def _node_sizes(node: AsyncNode, config: RaceConfig) -> list[_ClusterNode]:
    """Returns the cores and cards of the nodes that the race can use."""
    if config.job.get("carry"):
        with suppress(MaxwellError):  # The node is not in a cluster.
            peers = await node.ask(requests.ApiRequest("GET", f"{API}/nodes", list[_ClusterNode]))
            return [peer for peer in peers if peer.state == "up"]
    info = await node.info()
    return [_ClusterNode("up", info.cells, info.usable_gpus)]


def _fit_to_gpus(config: RaceConfig, sizes: Sequence[_ClusterNode]) -> RaceConfig:
    """Limits the resident trials to those that can have cards, which a paused trial keeps."""
    if not (gpus := config.job.get("gpus")):
        return config
    # Without enough cards, the node refuses the first trial and says why.
    places = max(1, sum(size.gpus // gpus for size in sizes))
    return replace(config, resident=min(config.resident, places))


def _count_slots(config: RaceConfig, sizes: Sequence[_ClusterNode]) -> int:
    """Returns how many trials fit on the cores."""
    cores = config.job.get("cores") or 1
    return max(1, sum(1 if cores == "all" else size.cells // cores for size in sizes))


def _check_local_files(config: RaceConfig) -> None:
    """Rejects missing working directories and programs before the first trial is charged."""
    for directory, program, path in {
        (spec.directory, spec.argv[0], spec.env.get("PATH")) for spec in config.trials
    }:
        if directory is not None and not os.path.isdir(directory):
            raise ConfigError(
                f"--workdir: no such directory: {directory}",
                code="MX1015",
                hint="create the directory of each trial first",
            )
        check_program(program, os.environ if path is None else {"PATH": path}, directory)
