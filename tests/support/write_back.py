"""Runs each kind of job that writes files back, through its own entry point and without a node.

`start` gives the job its copy of `home`, which is `work`. `collect` does what happens on the job's
side when it exits, and `deliver` writes the results to `home` and returns everything reported.
"""

from __future__ import annotations

import os
import tarfile
import tempfile
from pathlib import Path
from types import SimpleNamespace

from maxwell.client.work_directory import pack_directory, write_results
from maxwell.cluster.core.state_schema import VmJob
from maxwell.cluster.jobs.workdir_transfer import JobDirectories
from maxwell.config.exclusions import directory_patterns
from maxwell.engine.drivers.wasm.dir_copies import DirectoryCopies
from maxwell.errors import ConfigError
from maxwell.node.storage.uploads import UploadStore
from maxwell.node.storage.work_directories import WorkDirectories
from maxwell.records.api.models import Submission
from maxwell.runtimes.vm.files.shares import plan_shares
from maxwell.runtimes.vm.files.stream import ChangeParser, Kind
from support.vm_files import Guest

JOB = "job"


class Row:
    suffix = JOB
    prefix = ""
    applies_deletions = True

    def __init__(self, root: Path) -> None:
        self.root, self.home = root, root / "home"
        self.home.mkdir()

    def collect(self) -> None:
        pass

    def finish(self) -> str:
        self.collect()
        return self.deliver()

    def close(self) -> None:
        pass


class Module(Row):
    name, prefix = "module", f"{JOB}: home: "

    def start(self) -> None:
        self._warnings = []
        self._copies = DirectoryCopies(self.root / "run", self.root, self._warnings.append)
        self.work = self._copies.copy_of(JOB, self.home)

    def deliver(self) -> str:
        self._copies.write_back(JOB)
        return "\n".join(self._warnings)


class LocalVm(Row):
    name, suffix = "vm", "vm"

    def start(self) -> None:
        self._memory = tempfile.TemporaryDirectory(dir="/dev/shm")
        self.guest = Guest(plan_shares(self.home, (), {}), Path(self._memory.name))
        self.work = self.guest.cwd

    def collect(self) -> None:
        kinds, self._stream = [None], bytearray()
        parser = ChangeParser(
            SimpleNamespace(
                handle=lambda record, _: kinds.append(record.kind),
                write_content=len,
                finish_file=dict,
            )
        )
        for data in self.guest.request_changes(until=lambda: kinds[-1] == Kind.END):
            parser.feed(data)
            self._stream += data

    def truncations(self):
        yield from range(0, len(self._stream), 499)

    def truncate(self, length: int) -> None:
        del self._stream[length:]

    def deliver(self) -> str:
        transfer = self.guest.transfer
        before = transfer.completed
        transfer.feed(bytes(self._stream))
        transfer.close()
        failure = transfer.take_failure() if transfer.completed > before else "unfinished"
        return "\n".join(filter(None, [*transfer.take_warnings(), failure]))

    def close(self) -> None:
        self.guest.close()
        self._memory.cleanup()


class ArchiveRow(Row):
    applies_deletions = False

    def truncations(self):
        """Yields offsets at and inside each entry of the archive."""
        with tarfile.open(self.archive) as archive:
            for member in archive:
                yield from (member.offset, member.offset + 100, member.offset_data + 1)

    def truncate(self, length: int) -> None:
        os.truncate(self.archive, length)


class Carry(ArchiveRow):
    name = "carry"
    _vm = None

    def start(self) -> None:
        (self.root / "state").mkdir()
        self._uploads = UploadStore(self.root / "state/uploads")
        self._directories = JobDirectories(self.root / "state/jobs", self._uploads)
        self._patterns = directory_patterns(self.home)
        self._sent = self._pack().digest
        self.work = self._directories.unpack(self._sent, "job.1")

    def _pack(self):
        return self._directories.pack(self.home, self._patterns)

    def collect(self) -> None:
        self._saved = self._directories.save("job.1", self._sent, self._patterns)
        self.archive = self._uploads.link_as(self._saved.digest, "results.tar")

    def deliver(self) -> str:
        digest, warnings, _ = self._saved
        warnings += self._directories.write_back(
            digest,
            self._sent,
            self.home,
            JOB,
            self._vm,
            patterns=self._patterns,
        ).warnings
        return "\n".join(warnings)


class ClusterVm(Carry):
    name, applies_deletions = "cluster-vm", True

    def _pack(self):
        packed, excluded = self._directories.pack_for_vm(self.home, (), self._patterns)
        self._vm = VmJob(excluded=excluded)
        return packed


class Upload(ArchiveRow):
    name = "upload"

    def start(self) -> None:
        self.store, self.archive = WorkDirectories(self.root / "workdirs"), self.root / "files.tar"
        with self.archive.open("wb") as out:
            pack_directory(Submission(process={"vm": True}, folder=str(self.home)), out)
        self.id = self.store.create("owner", self.archive)
        self.work = self.store.path(self.id)

    def collect(self) -> None:
        with self.store.archive_changes(self.id) as file:
            self.archive.write_bytes(file.read())

    def deliver(self) -> str:
        try:
            warnings, is_complete = write_results(
                self.archive, self.store.manifest(self.id), self.home, JOB
            )
        except ConfigError as error:
            return error.message
        assert is_complete or warnings
        return "\n".join(warnings)


ROWS = (Module, LocalVm, ClusterVm, Carry, Upload)
