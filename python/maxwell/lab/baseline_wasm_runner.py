"""Runs a baseline guest in its own OS process on unmodified Wasmtime.

Uses the `wasmtime` PyPI package with its defaults, without Maxwell's instruction prices, time
slices or balances. The `maxwell` imports are minimal: `report` forwards results
(`maxwell.lab.guest_report_buffer`), `sleep` sleeps, and the rest return constants.
"""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.lab.guest_report_buffer import FLUSH, ReportRing, start_drain_thread

if TYPE_CHECKING:
    from collections.abc import Callable

    import wasmtime

FUEL_MAX: Final = 1 << 62
"""Effectively unlimited fuel (over a year's worth), so that counting never stops a guest."""
_ENOENT: Final = 44
_ENOSYS: Final = 52

_CONSTANTS: Final[dict[str, tuple[str, str, int]]] = {
    "balance": ("", "I", 500_000),
    "price": ("", "I", 1_000_000),
    "bid": ("I", "i", 0),
    "urgency": ("i", "i", 0),
    "believe": ("iii", "i", -_ENOENT),
    "observe": ("iii", "i", -_ENOENT),
    "discard": ("ii", "i", -_ENOSYS),
    "transfer": ("iI", "i", -_ENOENT),
}
"""Stub imports as (parameter types, result type, return value); `i` is i32, `I` is i64."""


class GuestLaunchSpec(msgspec.Struct, frozen=True, kw_only=True):
    """Launch parameters of a baseline guest process."""

    name: str
    module: str
    """Path of the module."""
    args: tuple[str, ...]
    core: int
    report_fd: int
    directories: tuple[tuple[str, str], ...] = ()
    """Read-only directories as (guest path, host path)."""


class BaselineEngine:
    """A Wasmtime engine and its compiled modules, created before forking the guests."""

    def __init__(self, *, metered: bool) -> None:
        import wasmtime

        config = wasmtime.Config()
        config.consume_fuel = metered
        # A thread pool does not survive a fork.
        config.parallel_compilation = False
        self._metered = metered
        self._engine = wasmtime.Engine(config)
        self._modules: dict[str, wasmtime.Module] = {}

    def compile(self, path: str) -> None:
        import wasmtime

        if path not in self._modules:
            self._modules[path] = wasmtime.Module(self._engine, Path(path).read_bytes())

    def run(self, spec: GuestLaunchSpec) -> None:
        """Instantiates a guest, waits for SIGCONT, then runs it to completion."""
        import wasmtime

        # Block the signal before Wasmtime spawns threads, which inherit the mask.
        signal.pthread_sigmask(signal.SIG_BLOCK, {FLUSH})
        store = wasmtime.Store(self._engine)
        if self._metered:
            store.set_fuel(FUEL_MAX)
        wasi = wasmtime.WasiConfig()
        wasi.argv = [spec.name, *spec.args]
        for inside, outside in spec.directories:
            wasi.preopen_dir(outside, inside, fs_mutable=False)
        store.set_wasi(wasi)
        linker = wasmtime.Linker(self._engine)
        linker.define_wasi()
        _define_maxwell(linker)
        module = self._modules[spec.module]
        ring = None
        if any(item.module == "maxwell" and item.name == "report" for item in module.imports):
            ring = ReportRing(self._engine, store)
            linker.define(store, "maxwell", "report", ring.function)
        instance = linker.instantiate(store, module)
        if ring is not None:
            memory = instance.exports(store)["memory"]
            assert isinstance(memory, wasmtime.Memory)
            ring.bind(memory)
        start_drain_thread(ring, spec.report_fd)
        start = instance.exports(store)["_start"]
        assert isinstance(start, wasmtime.Func)
        # Stop so that the parent can record the CPU clock before measurement begins.
        os.kill(os.getpid(), signal.SIGSTOP)
        try:
            start(store)
        except wasmtime.ExitTrap as end:
            if end.code:
                raise


def _define_maxwell(linker: wasmtime.Linker) -> None:
    import wasmtime

    kinds = {"i": wasmtime.ValType.i32(), "I": wasmtime.ValType.i64()}

    def define(name: str, params: str, result_type: str, call: Callable[..., int]) -> None:
        kind = wasmtime.FuncType([kinds[letter] for letter in params], [kinds[result_type]])
        linker.define_func("maxwell", name, kind, call)

    for name, (params, result_type, value) in _CONSTANTS.items():
        define(name, params, result_type, _constant(value))

    def sleep(ns: int) -> int:
        if ns > 0:
            time.sleep(ns / 1e9)
        return 0

    define("sleep", "I", "i", sleep)


def _constant(value: int) -> Callable[..., int]:
    def call(*_: object) -> int:
        return value

    return call
