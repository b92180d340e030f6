"""Disturbs a job while a command, a download and an upload are half finished."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from tarfile import TarInfo
from threading import Event

import pytest

from maxwell.client.file_transfer import Upload
from maxwell.client.job_files import archive_url
from maxwell.errors import MaxwellError
from support.program import await_true

DOWNLOAD_BYTES = 16 << 20
"""More than the buffers between a job and its client hold."""
HALF = bytes(1 << 20)


@contextmanager
def _open_transfers(node, job):
    """Yields the command, and functions that finish the download and the upload."""
    job.exec(f"truncate -s {DOWNLOAD_BYTES} /tmp/download; printf old >upload", check=True)
    may_finish = Event()

    def parts():
        member = TarInfo("upload")
        member.size = 2 * len(HALF)
        yield TarInfo("begun").tobuf() + member.tobuf() + HALF
        may_finish.wait()
        yield HALF + bytes(1024)

    def finish_upload():
        may_finish.set()
        upload.result()

    with (
        ThreadPoolExecutor(1) as pool,
        job.exec_stream("echo; cat", stdin=True) as command,
        closing(node.chunks(archive_url(job.name, "/tmp/download"))) as download,
    ):
        upload = pool.submit(Upload(archive_url(job.name, "."), "copy", parts()).run, node)
        try:
            next(iter(command))
            received = len(next(download))
            await_true("the upload has begun", lambda: job.exec("rm begun").exit_code == 0)
            yield command, lambda: received + sum(map(len, download)), finish_upload
        finally:
            may_finish.set()


def check_survival(node, job, disturb) -> None:
    with _open_transfers(node, job) as (command, finish_download, finish_upload):
        disturb()
        command.write("a")
        command.close_stdin()
        assert (list(command), command.exit_code) == ([(1, b"a")], 0)
        assert finish_download() > DOWNLOAD_BYTES
        finish_upload()
    assert job.read_file("upload") == 2 * HALF


def check_failure(node, job, disturb) -> list[MaxwellError]:
    errors = []
    with _open_transfers(node, job) as (command, finish_download, finish_upload):
        disturb()
        for finish in (lambda: list(command), finish_download, finish_upload):
            with pytest.raises(MaxwellError) as raised:
                finish()
            errors.append(raised.value)
    return errors
