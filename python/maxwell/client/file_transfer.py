"""Moves an archive to or from a running job, with the synchronous or the asyncio client.

Omitted files are reported even without a handler for warnings, because the caller asked for them.
"""

from __future__ import annotations

import errno
import tarfile
from contextlib import aclosing, closing, contextmanager, suppress
from tempfile import TemporaryFile
from typing import IO, TYPE_CHECKING, Final

from maxwell.client.handle import always_warn
from maxwell.errors import MaxwellError, ModuleError, NodeError, error_of
from maxwell.util.file_trees.archive.skipped_paths import OUTSIDE_LINK
from maxwell.util.file_trees.write_back.report import Report

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Generator, Iterator

    from maxwell.client.aio import AsyncNode
    from maxwell.client.sync import SyncNode

_BLOCK_BYTES: Final = 256 << 10
_TRANSFER_ERRORS: Final = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EIO)


class MissingFileError(ModuleError, FileNotFoundError):
    """MX1101 for a path that does not exist, locally or in the job."""


class Upload:
    """Sends an archive while it is being produced.

    If a local file cannot be read, `_read` ends the archive early and keeps the error. The job then
    rejects the truncated archive, and `_outcome` raises the kept error in place of that rejection.

    Args:
        what: completes "failed to" in errors.
        parts: the archive.
        warnings: returns the warnings once the archive is complete.
    """

    def __init__(
        self, url: str, what: str, parts: Iterator[bytes], warnings: Callable[[], list[str]] = list
    ) -> None:
        self._url, self._what, self._parts, self._warnings = url, what, parts, warnings
        self._read_error: OSError | None = None

    def run(self, node: SyncNode) -> None:
        with (
            missing_files(),
            self._outcome(node),
            node.opened("PUT", self._url, iter(self._read, b"")),
        ):
            pass

    async def run_async(self, node: AsyncNode) -> None:
        from asyncio import to_thread

        async def blocks() -> AsyncIterator[bytes]:
            while block := await to_thread(self._read):
                yield block

        with missing_files(), self._outcome(node):
            async with node.opened("PUT", self._url, blocks()):
                pass

    def _read(self) -> bytes:
        block = bytearray()
        try:
            while len(block) < _BLOCK_BYTES and (part := next(self._parts, None)) is not None:
                block += part
        except OSError as error:  # The HTTP libraries would report it as a lost connection.
            self._read_error = error
            return b""
        return bytes(block)

    @contextmanager
    def _outcome(self, node: SyncNode | AsyncNode) -> Generator[None]:
        try:
            yield
        except MaxwellError:
            if self._read_error is None:
                raise
        if self._read_error is not None:
            with local_errors(self._what):
                raise self._read_error
        always_warn(node.on_warning, self._warnings())


class Download[T]:
    """Receives a whole archive before using it, so that a broken transfer changes nothing.

    Args:
        what: completes "failed to" in errors.
        use: turns the archive into the result.
        directory: holds the archive in an unnamed file, since `/tmp` is often in memory.
        check_size: raises `OSError` if too many bytes have arrived.
    """

    def __init__(
        self,
        url: str,
        what: str,
        use: Callable[[IO[bytes], Report], T],
        *,
        directory: str | None = None,
        check_size: Callable[[int], None] = lambda _: None,
    ) -> None:
        self._url, self._what, self._use = url, what, use
        self._directory, self._check_size = directory, check_size
        self._report = Report()

    def run(self, node: SyncNode) -> T:
        with self._archive(node) as file, closing(node.chunks(self._url)) as chunks:
            for chunk in chunks:
                self._append(file, chunk)
            return self._use(file, self._report)

    async def run_async(self, node: AsyncNode) -> T:
        from asyncio import to_thread

        with self._archive(node) as file:
            async with aclosing(node.chunks(self._url)) as chunks:
                async for chunk in chunks:
                    self._append(file, chunk)
            return await to_thread(self._use, file, self._report)

    def _append(self, file: IO[bytes], chunk: bytes) -> None:
        file.write(chunk)
        self._check_size(file.tell())

    @contextmanager
    def _archive(self, node: SyncNode | AsyncNode) -> Generator[IO[bytes]]:
        try:
            with missing_files(), download_errors(self._what), self._temporary_file() as file:
                yield file
        finally:
            always_warn(node.on_warning, self._report.take())

    def _temporary_file(self) -> IO[bytes]:
        with suppress(OSError):  # The copy may still succeed, if it writes only to subdirectories.
            return TemporaryFile(dir=self._directory)
        return TemporaryFile()


@contextmanager
def missing_files() -> Generator[None]:
    """Lets callers catch `FileNotFoundError`. It must enclose every handler of `OSError`."""
    try:
        yield
    except ModuleError as error:
        if not error.message.endswith("No such file or directory"):
            raise
        raise MissingFileError(error.message, code=error.code, hint=error.hint) from None


@contextmanager
def download_errors(what: str) -> Generator[None]:
    """Like `local_errors`, and explains a response that the node has aborted."""
    try:
        with local_errors(what):
            yield
    except NodeError as error:
        if error.code != NodeError.default_code or error.__cause__ is None:
            raise
        raise NodeError(
            f"failed to {what}: the transfer was interrupted",
            code="MX2022",
            hint="check that the job and its node are running and that no file is shrinking",
        ) from error


@contextmanager
def local_errors(what: str) -> Generator[None]:
    """Converts the errors of local files and of a job's archive to `MaxwellError`."""
    try:
        yield
    except tarfile.TarError as error:
        raise NodeError(
            f"failed to {what}: the job's archive was rejected: {error}", code="MX2022"
        ) from error
    except BrokenPipeError:
        raise  # The reader of standard output has exited.
    except OSError as error:
        place = f"{error.filename!r}: " if error.filename else ""
        raise error_of(
            "MX2022" if error.errno in _TRANSFER_ERRORS else "MX1101",
            f"failed to {what}: {place}{error.strerror or error}",
            hint="copy its target with --follow-link" if error.strerror == OUTSIDE_LINK else None,
        ) from error
