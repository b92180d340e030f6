"""Module admission: validates and compiles each module once, in a subprocess.

At most one subprocess runs per core, and rejections are raised as `GuestError`. The admission fee
is the same for cache hits and misses; see `admission_credits`.
"""

from __future__ import annotations

import hashlib
import logging
import os
import subprocess
import sys
from itertools import count
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.engine.core.prepared_workload import Compiling, ModuleInfo, PreparedWorkload
from maxwell.engine.drivers.wasm.code_cache import CodeCache
from maxwell.errors import ConfigError, GuestError, ModuleError
from maxwell.util.address_space import with_limit_hint
from maxwell.util.cache_dir import CACHE_VARIABLE, make_cache
from maxwell.util.clock import SYSTEM_CLOCK
from maxwell.util.printable_text import escaped
from maxwell.util.user_file_io import size_text

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping
    from concurrent.futures import Future
    from pathlib import Path

    from maxwell.config.schema import Metering

ADMISSION_TIMEOUT_S: Final = 1_500
"""Wall-clock timeout for one admission. The subprocess limits its CPU time to 1,200 s."""
MODULE_BYTES_MAX: Final = 256 << 20
"""Mirrors the kernel's module size limit, so oversized files are rejected unread."""
REPLY_BYTES_MAX: Final = 1 << 20
COMPILED_DIR: Final = "compiled"
PROGRESS_DELAY_S: Final = 1.0
"""Delay before compilation progress is reported. Cache hits finish well within it."""

_log = logging.getLogger(__name__)

KIND_CODES: Final = {
    "invalid_module": "MX1204",
    "unknown_import": "MX1205",
    "over_limit": "MX1206",
    "engine": "MX1207",
    "io": "MX1207",
    "bug": "MX1900",
}
"""Maps the kernel's rejection kinds to error codes."""

HINTS: Final = {
    "invalid_module": "compile for wasm32-wasi (WASI preview 1), for example with `python -m "
    "ziglang cc --target=wasm32-wasi`",
    "unknown_import": "rebuild the module to import only WASI preview 1 and `maxwell` functions",
    "over_limit": "run `maxwell docs limits` to see the limits on modules",
    "io": "free up space in the temporary directory, or set TMPDIR to another directory",
}


class AdmissionReply(msgspec.Struct, frozen=True):
    """The compiler subprocess's result: module metadata or an error."""

    info: ModuleInfo | None = None
    error: tuple[str, str] | None = None


_reply_decoder: Final = msgspec.json.Decoder(AdmissionReply)
"""Created before any thread starts: msgspec inspects a struct on first decode, and crashes if two
threads do so concurrently.
"""


class ModuleCompiler:
    """Validates and compiles modules, caching them by content digest.

    Args:
        directory: the run's private directory for compiled code.
        cache: the cache directory; None disables caching.
        environ: the environment of the admission subprocesses.
        on_compile: progress callback, invoked on the thread that calls `admit_all`.
    """

    def __init__(
        self,
        directory: Path,
        cache: Path | None,
        environ: Mapping[str, str],
        *,
        on_compile: Callable[[Compiling], None] | None = None,
        warn: Callable[[str], None] | None = None,
        metering: Metering = "counted",
    ) -> None:
        self._directory = directory
        self._on_compile = on_compile
        self._warn = warn
        self._cache = None if cache is None else cache / COMPILED_DIR
        self._environ = dict(environ)
        self._timed = metering == "timed"
        self._code_cache = (
            None if self._cache is None else CodeCache(self._cache, timed=self._timed)
        )
        self._temp_counter = count()

    def admit_all(self, modules: Iterable[tuple[str, Path]]) -> dict[Path, PreparedWorkload]:
        """Validates and compiles (process name, module path) pairs; cache misses run in parallel.

        Raises:
            ConfigError: MX1017 if an explicitly configured cache is not writable.
            GuestError: MX1204 to MX1207 for the first rejected module.
            ModuleError: MX1101 if a file cannot be read.
        """
        self.open_cache()
        names = {path: name for name, path in reversed(list(modules))}
        digests = {path: _digest(path, name) for path, name in names.items()}
        # Identical files are admitted only once. Reversing makes the first name and path win.
        first = {digest: path for path, digest in reversed(digests.items())}
        by_digest = {digest: self._load_cached(digest, path) for digest, path in first.items()}
        missing = {
            first[digest]: (names[first[digest]], digest)
            for digest, admitted in by_digest.items()
            if admitted is None
        }
        for admitted in self._admit_missing(missing) if missing else ():
            by_digest[admitted.artifact.stem] = admitted
        return {
            path: admitted for path in names if (admitted := by_digest[digests[path]]) is not None
        }

    def open_cache(self) -> None:
        """Creates the cache directory.

        If the default location is not writable, as is common in containers, this only warns.
        """
        if self._cache is None:
            return
        try:
            make_cache(self._cache)
        except ConfigError as error:
            if self._environ.get(CACHE_VARIABLE):
                raise
            self._cache = None
            if self._warn is not None:
                effect = "modules will be recompiled on every run"
                self._warn(f"{error.message}: {effect}; {error.hint}")

    def _load_cached(self, digest: str, path: Path) -> PreparedWorkload | None:
        artifact = self._artifact(digest)
        info = None if self._code_cache is None else self._code_cache.load(digest, artifact)
        if info is None:
            return None
        _log.info("%s: loaded compiled code from cache %s", path.name, self._cache)
        return PreparedWorkload(path, f"sha256:{digest}", artifact, info)

    def _artifact(self, digest: str) -> Path:
        return self._directory / f"{digest}.cwasm"

    def _admit_missing(self, modules: Mapping[Path, tuple[str, str]]) -> list[PreparedWorkload]:
        """Compiles uncached modules in parallel. `modules` maps paths to (process name, digest)."""
        from concurrent.futures import ThreadPoolExecutor

        with ThreadPoolExecutor(max_workers=max(1, os.cpu_count() or 1)) as pool:
            results = {
                path: pool.submit(self._admit, name, path, digest)
                for path, (name, digest) in sorted(modules.items(), key=lambda item: item[1])
            }
            self._wait_with_progress(results)
            return [future.result() for future in results.values()]

    def _wait_with_progress(self, results: Mapping[Path, Future[PreparedWorkload]]) -> None:
        """Waits for all compilations. If they are slow, reports the first unfinished module."""
        from concurrent.futures import FIRST_COMPLETED, wait

        reported: Path | None = None
        pending = set(results.values())
        while pending:
            done, pending = wait(pending, timeout=PROGRESS_DELAY_S, return_when=FIRST_COMPLETED)
            if done or self._on_compile is None:
                continue
            path = next(path for path, future in results.items() if not future.done())
            if path != reported:
                reported = path
                self._on_compile(
                    Compiling(
                        file=path.name,
                        number=len(results) - len(pending) + 1,
                        total=len(results),
                        cache=self._cache,
                    )
                )

    def _admit(self, name: str, path: Path, digest: str) -> PreparedWorkload:
        artifact = self._artifact(digest)
        # A cell may be running the existing file, so replace it by renaming.
        temp_path = self._directory / f"{digest}.{next(self._temp_counter)}"
        info = self._run(name, path, temp_path)
        temp_path.replace(artifact)
        if self._code_cache is not None:
            self._code_cache.store(digest, artifact, info)
        return PreparedWorkload(path, f"sha256:{digest}", artifact, info)

    def _run(self, name: str, path: Path, artifact: Path) -> ModuleInfo:
        command = [sys.executable, "-m", "maxwell.engine.drivers.wasm.compile_main"]
        command += [str(os.getpid()), str(path), str(artifact)]
        command += ["timed"] if self._timed else ["counted"]
        if self._cache is not None:
            command.append(str(self._cache))
        started = SYSTEM_CLOCK.monotonic_s()
        try:
            done = subprocess.run(  # noqa: S603 - our own interpreter and module
                command,
                stdin=subprocess.DEVNULL,
                capture_output=True,
                env=self._environ,
                timeout=ADMISSION_TIMEOUT_S,
                check=False,
                start_new_session=True,
            )
        except subprocess.TimeoutExpired as error:
            raise GuestError(
                f"process {name!r}: {path}: compilation timed out after {ADMISSION_TIMEOUT_S} s",
                code="MX1206",
                hint=HINTS["over_limit"],
            ) from error
        info = _read_reply(name, path, done.returncode, done.stdout, done.stderr)
        _log.info(
            "%s: %s in %.2f s",
            path.name,
            f"loaded from cache {self._cache}" if info.cached else "compiled",
            SYSTEM_CLOCK.monotonic_s() - started,
        )
        _log.debug("%s: %s, digest %s", name, path, artifact.stem)
        return info


def _read_reply(name: str, path: Path, status: int, stdout: bytes, stderr: bytes) -> ModuleInfo:
    try:
        reply = _reply_decoder.decode(stdout[:REPLY_BYTES_MAX])
    except msgspec.DecodeError:
        reply = AdmissionReply()
    if reply.info is not None:
        return reply.info
    if reply.error is None:
        last_line = stderr.decode("utf-8", "replace").strip().rpartition("\n")[2]
        exit_reason = (
            f"was killed by signal {-status}" if status < 0 else f"exited with code {status}"
        )
        raise GuestError(
            f"process {name!r}: {path}: the compiler "
            f"{exit_reason}{': ' + last_line if last_line else ''}",
            code="MX1206",
            hint=with_limit_hint(
                "reduce the module's size; compilation may have exceeded its memory or CPU "
                "time limit"
            ),
        )
    kind, message = reply.error
    hint = HINTS.get(kind)
    raise GuestError(
        f"process {name!r}: {path}: {escaped(message)}",  # It can contain the module's names.
        code=KIND_CODES.get(kind, "MX1207"),
        hint=with_limit_hint(hint) if kind in {"engine", "bug"} else hint,
    )


def _digest(path: Path, name: str) -> str:
    try:
        size = path.stat().st_size
        if size > MODULE_BYTES_MAX:
            raise GuestError(
                f"process {name!r}: {path}: module is larger than {size_text(MODULE_BYTES_MAX)}",
                code="MX1206",
                hint=HINTS["over_limit"],
            )
        with path.open("rb") as file:
            return hashlib.file_digest(file, "sha256").hexdigest()
    except OSError as error:
        raise ModuleError(
            f"failed to read module {path}: {error.strerror}", code="MX1101"
        ) from error
