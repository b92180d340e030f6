"""The Wasm driver: compiles modules and builds the messages that start them on cells."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.config.module_resolver import resolve_module
from maxwell.engine.cells.pool import derived_key
from maxwell.engine.core.driver import Driver
from maxwell.engine.core.temp_dirs import child_environment
from maxwell.engine.drivers.wasm.stdio import standard_input
from maxwell.util.cache_dir import cache_dir

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path

    from maxwell.config import FleetConfig, ProcessConfig
    from maxwell.engine.core.prepared_workload import PreparedWorkload
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.subsystem_interface import EngineContext
    from maxwell.engine.core.temp_dirs import WorkDir
    from maxwell.engine.core.worker_protocol import Message
    from maxwell.engine.drivers.wasm.module_compiler import ModuleCompiler
    from maxwell.engine.drivers.wasm.stdio import GuestStreams
    from maxwell.engine.subsystems.stdin import StdinSubsystem
    from maxwell.records.exit_status import ExitStatus


class WasmDriver(Driver):
    """Runs WebAssembly modules in the per-core worker processes (cells).

    Args:
        fleet: the node configuration and the initial processes.
        workdir: holds compiled code and, in deterministic mode, copies of writable directories.
        compiler_type: validates and compiles the modules.
        streams: the caller's standard streams, in a single-process run.
        inputs: standard input supplied by daemon clients.
        is_cancelled: returns whether to abort copying a directory.
    """

    name = "wasm"

    def __init__(
        self,
        engine: EngineContext,
        fleet: FleetConfig,
        workdir: WorkDir,
        compiler_type: type[ModuleCompiler],
        *,
        streams: GuestStreams | None,
        inputs: StdinSubsystem | None,
        is_cancelled: Callable[[], bool],
    ) -> None:
        self._engine = engine
        self._fleet = fleet
        self._workdir = workdir
        self._compiler_type = compiler_type
        self._streams = streams
        self._inputs = inputs
        # `prepare` may run on another thread, so only `probe` writes warnings to the journal.
        self._admissions = self._make_admissions(warn=None)
        self._copies = None
        if engine.clock.is_virtual:
            from maxwell.engine.drivers.wasm.dir_copies import DirectoryCopies

            self._copies = DirectoryCopies(
                workdir.directory, fleet.base_dir, engine.warn, is_cancelled=is_cancelled
            )

    def _make_admissions(self, warn: Callable[[str], None] | None) -> ModuleCompiler:
        environ = child_environment()
        return self._compiler_type(
            self._workdir.directory,
            cache_dir(environ),
            environ,
            on_compile=self._engine.journal.compiling,
            warn=warn,
            metering=self._fleet.node.metering,
        )

    def probe(self) -> None:
        """Checks that the code cache is writable."""
        self._make_admissions(self._engine.warn).open_cache()

    def prepare(self, specs: Sequence[ProcessConfig], base: Path) -> dict[str, PreparedWorkload]:
        paths = {spec.name: resolve_module(spec.module, base) for spec in specs}
        modules = self._admissions.admit_all(paths.items())
        return {name: modules[path] for name, path in paths.items()}

    def before_start(self) -> None:
        """Copies the directories of processes with no start delay, so errors surface early."""
        for spec in self._fleet.processes:
            if spec.start_after_ns == 0:
                self._mounts(spec)

    def start(
        self, entry: ProcessEntry, cpus: Sequence[int], ready: Callable[[Message], None]
    ) -> None:
        del cpus
        config, node = entry.config, self._fleet.node
        if self._engine.reading.provenance == "silicon" or self._engine.reading.counted_uj:
            # The counters measure the node, but modules are charged by the energy model.
            entry.bill.energy_basis = self._engine.energy.module_basis
        seed = list(derived_key(node.seed, f"random {entry.name}")) if node.deterministic else None
        ready(
            {
                "env": [list(pair) for pair in config.env],
                "dirs": self._mounts(config),
                "stdin": self._stdin(entry),
                "random_seed": seed,
                "rewards_open": entry.earnings.rewards_open,
            }
        )

    def _mounts(self, spec: ProcessConfig) -> list[Message]:
        """Returns the directories to mount; deterministic runs get copies of writable ones."""
        mounts: list[Message] = []
        for mount in spec.dirs:
            if self._copies is None or mount.read_only:
                path = mount.host.resolve()
            else:
                path = self._copies.copy_of(spec.name, mount.host)
            host = self._workdir.utf8_path(path)
            mounts.append({"guest": mount.guest, "host": host, "read_only": mount.read_only})
        return mounts

    def _stdin(self, entry: ProcessEntry) -> Message | None:
        path = None if self._inputs is None else self._inputs.socket_path(entry)
        if path is not None:
            return {"socket": str(path)}
        return standard_input(entry.config, self._streams, self._workdir)

    def stop(self, entry: ProcessEntry, status: ExitStatus) -> None:
        self._engine.send(entry, {**status.message("kill"), "pid": entry.pid})

    def destroy(self, entry: ProcessEntry) -> None:
        """Writes changes in the process's private directory copies back to the originals."""
        if self._copies is not None:
            self._copies.write_back(entry.name)

    def close(self) -> None:
        if self._copies is not None:
            self._copies.close()
