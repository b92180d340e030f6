"""The format of an export's jobs: a short line for each, and compressed blocks of their details."""

from __future__ import annotations

import gzip
import zlib
from typing import TYPE_CHECKING, Annotated, Final

import msgspec
from msgspec.structs import asdict

from maxwell.batch.runs.results import RECORD_BYTES_MAX, JobDetails, SavedJob
from maxwell.records.api.models import Process
from maxwell.records.export_files import DETAILS_FILE

if TYPE_CHECKING:
    from collections.abc import Iterable

    from maxwell.batch.runs.staged_files import HashedWriter
    from maxwell.records.model_bill import ModelBill
    from maxwell.records.run_files import RunFiles
    from maxwell.records.states import Outcome

_BLOCK_BYTES: Final = 128 << 10
_READ_BYTES: Final = 16 << 10
_GZIP_WINDOW_BITS: Final = zlib.MAX_WBITS + 16
_Offset = Annotated[int, msgspec.Meta(ge=0, lt=1 << 62)]


class _ShortProcess(Process, frozen=True, kw_only=True, omit_defaults=True):
    """Leaves out what has its default, except for the outcome and the bill."""

    outcome: Outcome | None  # pyright: ignore[reportGeneralTypeIssues]
    exit_code: int | None  # pyright: ignore[reportGeneralTypeIssues]
    used_uj: int  # pyright: ignore[reportGeneralTypeIssues]
    models: tuple[ModelBill, ...]  # pyright: ignore[reportGeneralTypeIssues]


class JobLine(JobDetails, frozen=True, kw_only=True, omit_defaults=True):
    """A line of `jobs.jsonl`. Up to release 0.6.0, it has the details themselves."""

    process: Process
    details: tuple[_Offset, _Offset] | None = None
    """The offset of a gzip member in the file of details, and the number of its line."""


def write_jobs(jobs: Iterable[SavedJob], lines: HashedWriter, details: HashedWriter) -> None:
    encode = msgspec.json.Encoder().encode
    block, count = bytearray(), 0
    for job in jobs:
        process = _ShortProcess(**asdict(job.process))
        lines.write(encode(JobLine(process=process, details=(details.size_bytes, count))) + b"\n")
        fields = {name: getattr(job, name) for name in JobDetails.__struct_fields__}
        block += encode(JobDetails(**fields)) + b"\n"
        count += 1
        if len(block) >= _BLOCK_BYTES:
            details.write(gzip.compress(block, compresslevel=3, mtime=0))
            block, count = bytearray(), 0
    details.write(gzip.compress(block, mtime=0))


class JobReader:
    """Completes the lines of an untrusted export with their details."""

    def __init__(self, files: RunFiles) -> None:
        self._files = files
        self._decode = msgspec.json.Decoder(JobDetails).decode
        self._offset = -1
        self._block: list[bytes] = []

    def job(self, line: JobLine) -> SavedJob:
        """Raises `ConfigError` (MX1002) if the details are missing or damaged."""
        details: JobDetails = line
        if line.details is not None:
            offset, number = line.details
            try:
                if offset != self._offset:
                    self._block, self._offset = self._read_block(offset), offset
                details = self._decode(self._block[number])
            except (OSError, IndexError, ValueError, RecursionError, zlib.error) as error:
                raise self._files.error(DETAILS_FILE, error) from error
        fields = {name: getattr(details, name) for name in JobDetails.__struct_fields__}
        return SavedJob(process=line.process, **fields)

    def _read_block(self, offset: int) -> list[bytes]:
        stream, block = zlib.decompressobj(_GZIP_WINDOW_BITS), bytearray()
        with self._files.require(DETAILS_FILE) as file:
            file.seek(offset)
            while not stream.eof:
                data = file.read(_READ_BYTES)
                block += stream.decompress(data)
                if not data or max(len(block), file.tell() - offset) > RECORD_BYTES_MAX:
                    raise ValueError("a block is incomplete or too long")
        return bytes(block).split(b"\n")
