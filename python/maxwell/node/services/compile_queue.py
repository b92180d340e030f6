"""Compiles Wasm modules and prepares VMs in background threads, off the engine loop."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple, Self

from maxwell.config.module_resolver import resolve_module
from maxwell.engine.core.background_pool import BackgroundPool
from maxwell.engine.core.result_queue import ResultQueue
from maxwell.errors import InternalError, MaxwellError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence
    from concurrent.futures import Executor
    from pathlib import Path

    from maxwell.config import ProcessConfig
    from maxwell.engine.core.prepared_workload import PreparedWorkload
    from maxwell.node.services.fleet_resources import LoadedResources

    Prepare = Callable[[Sequence[ProcessConfig], Path], dict[str, PreparedWorkload]]

CACHE_SIZE: Final = 1_024
"""Maximum number of modules cached by path. A cache hit does not read the file."""


class CompileResult(NamedTuple):
    """The result of compiling a submission's modules."""

    number: int
    admitted: dict[str, PreparedWorkload]
    """The admitted workloads, keyed by process name."""
    error: MaxwellError | None
    resources: LoadedResources | None = None


def _failed(number: int, error: BaseException) -> CompileResult:
    """Converts any exception to a failed result for submission `number`.

    This prevents an error from stopping the daemon or leaving a client waiting.
    """
    if not isinstance(error, MaxwellError):
        error = InternalError(f"admission: {type(error).__name__}: {error}")
    error.message = error.message.encode(errors="backslashreplace").decode()
    return CompileResult(number, {}, error)


class _CacheEntry(NamedTuple):
    size: int
    mtime_ns: int
    inode: int
    admitted: PreparedWorkload


class CompileQueue:
    """The daemon's compile queue. `fileno` becomes readable when `take_results` has results.

    Args:
        directory: the node's private directory for compiled code.
        prepare: prepares workloads with their drivers; see `Driver.prepare`.
        pool: compiles the modules. The queue shuts it down.

    Attributes:
        has_stale_artifacts: whether changed or evicted modules have left compiled code for `sweep`
            to delete.
    """

    def __init__(self, directory: Path, prepare: Prepare, pool: Executor) -> None:
        self._directory = directory
        self.has_stale_artifacts = False
        self._prepare = prepare
        self._pool = pool
        self._vm_pool = BackgroundPool()
        """Separate threads, because an image build takes minutes."""
        self._done = ResultQueue[CompileResult]()
        self._cache: dict[Path, _CacheEntry] = {}

    def fileno(self) -> int:
        return self._done.fileno()

    def submit(
        self,
        number: int,
        processes: Sequence[ProcessConfig],
        directory: Path,
        load: Callable[[], LoadedResources] | None = None,
        prepare: Prepare | None = None,
    ) -> CompileResult | None:
        """Queues a submission's modules, or returns a cached result or an error immediately.

        `number` identifies the submission in the result. Paths resolve against `directory`. `load`
        loads the submission's rewards and models, in the same thread as the compilation. `prepare`
        replaces the queue's own function for a VM.
        """
        work = partial(self._compile, number, tuple(processes), directory, load)
        try:
            if any(process.vm for process in processes):
                self._vm_pool.submit(partial(work, prepare or self._prepare))
                return None
            paths = {p.name: resolve_module(p.module, directory) for p in processes if p.module}
            cached = {name: hit for name, path in paths.items() if (hit := self._cache_get(path))}
            if len(cached) == len(paths) and load is None:
                others = [p for p in processes if p.name not in cached]
                return CompileResult(number, cached | self._prepare(others, directory), None)
        except Exception as error:
            return _failed(number, error)
        with suppress(RuntimeError):  # At the process limit, the first thread takes the work.
            self._pool.submit(work, self._prepare)
        return None

    def take_results(self) -> list[CompileResult]:
        completed = self._done.take()
        for one in completed:
            for admitted in one.admitted.values():
                if admitted.vm is None:
                    self._cache_put(admitted)
        return completed

    def _compile(
        self,
        number: int,
        processes: Sequence[ProcessConfig],
        directory: Path,
        load: Callable[[], LoadedResources] | None,
        prepare: Prepare,
    ) -> None:
        try:
            admitted = prepare(processes, directory)
            completed = CompileResult(number, admitted, None, None if load is None else load())
        except BaseException as error:  # A Rust panic is not an `Exception`.
            completed = _failed(number, error)
        self._done.put(completed)

    def _cache_get(self, path: Path) -> PreparedWorkload | None:
        cached = self._cache.get(path)
        if cached is None:
            return None
        try:
            status = path.stat()
        except OSError:
            return None
        stamp = (status.st_size, status.st_mtime_ns, status.st_ino)
        return cached.admitted if stamp == cached[:3] else None

    def _cache_put(self, admitted: PreparedWorkload) -> None:
        with suppress(OSError):
            status = admitted.path.stat()
            while len(self._cache) >= CACHE_SIZE:
                del self._cache[next(iter(self._cache))]
                self.has_stale_artifacts = True
            cached = self._cache.get(admitted.path)
            self.has_stale_artifacts |= (
                cached is not None and cached.admitted.digest != admitted.digest
            )
            self._cache[admitted.path] = _CacheEntry(
                status.st_size, status.st_mtime_ns, status.st_ino, admitted
            )

    def sweep(self, used: Iterable[Path]) -> None:
        """Deletes compiled code that is neither used nor cached. The queue must be idle."""
        kept = {cached.admitted.artifact for cached in self._cache.values()} | set(used)
        for file in self._directory.glob("*.cwasm"):
            if file not in kept:
                file.unlink(missing_ok=True)
        self.has_stale_artifacts = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._pool.shutdown(wait=False, cancel_futures=True)
        self._vm_pool.cancel()
        self._done.close()
