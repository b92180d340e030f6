"""`maxwell cp`: copies files to or from a running job."""

from __future__ import annotations

import os
import re
import sys
from importlib import import_module
from typing import TYPE_CHECKING, Final

import click

from maxwell.cli.daemon_connection import connect, node_option
from maxwell.cli.options.output_flags import common_options
from maxwell.cli.ui.console import print_maxwell_error, print_warning
from maxwell.errors import ConfigError, MaxwellError

if TYPE_CHECKING:
    from collections.abc import Iterator

    from maxwell.client.sync import SyncNode

_READ_BYTES: Final = 256 << 10
_SIGNATURES: Final = {"gzip": rb"\x1f\x8b", "bz2": rb"BZh\d1AY", "lzma": rb"\xfd7zXZ"}
"""The compression formats that `docker cp -` accepts, by Python module."""


@click.command()
@click.argument("source", metavar="SRC", type=click.Path(readable=False))
@click.argument("destination", metavar="DEST", type=click.Path(readable=False))
@click.option("-L", "--follow-link", is_flag=True, help="Copy the target if SRC is a symlink.")
@click.option(
    "-u", "--user", metavar="USER[:GROUP]", help="Read or write as this user.  [default: the job's]"
)
@node_option
@common_options
def command(
    *, source: str, destination: str, follow_link: bool, user: str | None, node: str | None
) -> int:
    """Copy files to or from a running job.

    Either SRC or DEST is JOB:PATH, a path in a VM or confined command that starts at its working
    directory. If DEST is a directory, the copy is placed inside it. `SRC/.` copies only the
    contents of a directory. `-` is a tar archive on standard input or output. Write a local name
    that has a colon as `./a:b`.
    """
    (source_job, source), (target_job, destination) = split_job(source), split_job(destination)
    if bool(source_job) == bool(target_job):
        raise ConfigError(
            "cannot copy between jobs" if source_job else "neither path names a job",
            code="MX1006",
            hint="write one path as JOB:PATH, and a local name that has a colon as ./a:b",
        )
    with connect(node) as client:
        client.on_warning = print_warning
        try:
            if source_job:
                _copy_out(client, source_job, source, destination, user, follow_link=follow_link)
            else:
                _copy_in(client, target_job, source, destination, user, follow_link=follow_link)
        except MaxwellError as error:
            if error.code != "MX1101":
                raise
            print_maxwell_error(error)
            return 1  # The usual status, 127, would mean that a program is missing.
    return 0


def split_job(argument: str) -> tuple[str, str]:
    """Returns the job, which is empty for a local path, and the path.

    >>> [split_job(text) for text in ("web:a:b", "web:", "./a:b", "logs/12:00")]
    [('web', 'a:b'), ('web', '.'), ('', './a:b'), ('', 'logs/12:00')]
    """
    job, colon, path = argument.partition(":")
    if colon and job[:1].isalnum() and job.isascii() and "/" not in job:
        return job, path or "."
    return "", argument


def _copy_in(
    client: SyncNode, job: str, source: str, path: str, user: str | None, *, follow_link: bool
) -> None:
    from maxwell.client import file_transfer, job_files

    if source != "-":
        job_files.copy_in(job, source, path, follow_link=follow_link, user=user).run(client)
        return
    _refuse_terminal(0, f"tar c FILE | maxwell cp - {job}:{path}")
    parts = _read_archive()
    url = job_files.archive_url(job, path, user)
    file_transfer.Upload(url, "read the archive", parts).run(client)


def _read_archive() -> Iterator[bytes]:
    """Yields standard input, decompressed if necessary. Raises only `OSError`."""
    with open(0, "rb", closefd=False) as stdin:
        start = stdin.peek()
        module = next((name for name, magic in _SIGNATURES.items() if re.match(magic, start)), None)
        try:
            with import_module(module).open(stdin) if module else stdin as source:
                while block := source.read1(_READ_BYTES):
                    yield block
        except Exception as error:  # Each format has its own exceptions, and may be unavailable.
            raise OSError(str(error)) from error


def _copy_out(
    client: SyncNode, job: str, path: str, target: str, user: str | None, *, follow_link: bool
) -> None:
    from maxwell.client import file_transfer, job_files

    if target != "-":
        job_files.copy_out(job, path, target, follow_link=follow_link, user=user).run(client)
        return
    _refuse_terminal(1, f"maxwell cp {job}:{path} - | tar t")
    url = job_files.archive_url(job, path, user, follow=follow_link)
    with file_transfer.download_errors(f"copy {job}:{path}"):
        sys.stdout.buffer.writelines(client.chunks(url))
        sys.stdout.buffer.flush()


def _refuse_terminal(fd: int, example: str) -> None:
    if os.isatty(fd):
        raise ConfigError(
            "`-` is a tar archive, which cannot use a terminal",
            code="MX1006",
            hint=f"use a pipe, as in `{example}`",
        )
