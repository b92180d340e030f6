"""Obtains the images of a node's pending VMs in the background, and keeps them from eviction.

A job is not funded until it has its image, because its receipts name the image's digest.
"""

from __future__ import annotations

from collections import Counter
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec.structs import replace

from maxwell.engine.core.background_pool import BackgroundPool, result_or_error
from maxwell.engine.core.result_queue import ResultQueue
from maxwell.engine.drivers.process.state_machine import start_failure
from maxwell.engine.drivers.vm.launch_setup import UNKNOWN_DIGEST
from maxwell.errors import MaxwellError, VmError
from maxwell.records.judging import NOT_SCORED

if TYPE_CHECKING:
    from collections.abc import Callable
    from contextlib import ExitStack

    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.subsystem_interface import EngineContext


class _Hold(NamedTuple):
    digest: str
    stack: ExitStack


class _Request(NamedTuple):
    entry: ProcessEntry
    on_acquired: Callable[[ProcessEntry], None]


class ImageHolds:
    """Holds each image until the last process of its jobs, such as a judge, is forgotten.

    Attributes:
        results: becomes readable when `poll` has work.
    """

    def __init__(self, engine: EngineContext) -> None:
        self._engine = engine
        self.results: Final = ResultQueue[tuple[_Request, _Hold | OSError | MaxwellError]]()
        # A pull that waits for room must not take a thread from the jobs that would make room.
        self._pool = BackgroundPool()
        self._stacks: dict[str, ExitStack] = {}  # By digest. Closing a stack releases its image.
        self._users = Counter[str]()
        self._digest_of: dict[int, str] = {}  # By pid, for the processes that `_users` counts.

    def register(self, entry: ProcessEntry) -> None:
        """Makes a process a user of its image, if that is held."""
        if (digest := entry.admitted.digest) in self._stacks:
            self._digest_of[entry.pid] = digest
            self._users[digest] += 1

    def acquire(self, entry: ProcessEntry, on_acquired: Callable[[ProcessEntry], None]) -> bool:
        """Implements `Driver.acquire`."""
        from maxwell.runtimes.vm.images.job_images import may_pull

        needs_hold = entry.admitted.digest == UNKNOWN_DIGEST or may_pull(entry.config)
        if not needs_hold or entry.pid in self._digest_of:
            return True
        if not entry.waits.for_image:
            entry.waits.for_image = f"waiting for the image {entry.config.image}"
            request = _Request(entry, on_acquired)
            try:
                self._pool.submit(partial(self._run_in_background, request))
            except OSError as error:
                self.results.put((request, error))
        return False

    def _run_in_background(self, request: _Request) -> None:
        result = result_or_error(partial(_obtain, request.entry), "obtaining an image")
        self.results.put((request, result))

    def poll(self) -> None:
        """Continues or ends the processes whose wait is over."""
        for (entry, on_acquired), result in self.results.take():
            entry.waits.for_image = ""
            if not isinstance(result, _Hold):
                self._fail(entry, result)
                continue
            if result.digest in self._stacks:
                result.stack.close()
            else:
                self._stacks[result.digest] = result.stack
            if entry.exit_status is None:
                entry.admitted = replace(entry.admitted, digest=result.digest)
                self.register(entry)
                on_acquired(entry)

    def _fail(self, entry: ProcessEntry, error: OSError | MaxwellError) -> None:
        if isinstance(error, MaxwellError) and error.hint and not entry.config.is_tenant:
            warning = error.hint
            if entry.config.batch_name:  # A batch shows its jobs' warnings without their errors.
                problem = " ".join(error.message.split())
                warning = f"{entry.name} could not get its image: {problem}; {error.hint}"
            entry.warnings.append(warning)
        status = start_failure(error)
        if entry.job.is_judge:  # Its batch must not take the judge for broken.
            status = replace(status, exit_code=NOT_SCORED)
        self._engine.end(entry, status, self._engine.clock.elapsed_ns)

    def forget(self, entry: ProcessEntry) -> None:
        """Leaves the release to `release_unused`, because the job's judge is registered next."""
        if (digest := self._digest_of.pop(entry.pid, None)) is not None:
            self._users[digest] -= 1

    def release_unused(self) -> None:
        for digest in [digest for digest in self._stacks if not self._users[digest]]:
            del self._users[digest]
            self._stacks.pop(digest).close()

    def close(self) -> None:
        self._pool.cancel()
        self._users.clear()
        self.release_unused()
        self.results.close()


def _obtain(entry: ProcessEntry) -> _Hold:
    """Prefers the image with which a job was admitted to the one that has its name now."""
    from maxwell.runtimes.vm.images.job_images import obtain_job_image
    from maxwell.runtimes.vm.images.staging import Notice
    from maxwell.runtimes.vm.images.store import find_image

    def progress(step: str) -> None:
        if entry.exit_status is not None:
            raise VmError("the job has ended")
        entry.waits.for_image = f"waiting for the image {entry.config.image}: {step}"
        if isinstance(step, Notice) and step.warning not in entry.warnings:
            entry.warnings.append(step.warning)

    progress("looking it up")
    job = entry.config
    if entry.admitted.digest != UNKNOWN_DIGEST and find_image(entry.admitted.digest):
        job = replace(job, image=entry.admitted.digest)
    image, stack = obtain_job_image(job, progress)
    return _Hold(image.digest, stack)
