"""`maxwell recover`: copies back the files on the kept disk of a VM."""

from __future__ import annotations

import json as json_module
import os
from datetime import UTC, datetime
from typing import TYPE_CHECKING

import click

from maxwell.cli.options.output_flags import Settings, common_options
from maxwell.cli.ui.console import print_hint, print_note, print_warning, printable
from maxwell.cli.ui.step_progress import step_progress
from maxwell.errors import VmError

if TYPE_CHECKING:
    from maxwell.runtimes.vm.kept_disks import KeptDisk


@click.command()
@click.argument("name", metavar="[DISK]", required=False)
@click.option("--to", metavar="DIR", help="Write to DIR instead of the job's working directory.")
@click.option("--discard", is_flag=True, help="Delete the disk without recovering its files.")
@click.option("--json", is_flag=True, help="Print the list of disks as JSON.")
@common_options
@click.pass_obj
def command(
    settings: Settings, *, name: str | None, to: str | None, discard: bool, json: bool
) -> int:
    """Recover the files that a VM could not copy back.

    A fresh VM copies them from the job's kept disk, which is then deleted. DISK is the name of a
    disk or of its job. Without it, the kept disks are listed. Run this on the machine that ran the
    job, as the same user.

    After a crash, files on the disk may be incomplete. Your files are then neither replaced nor
    deleted, and the VM's versions are saved beside them as FILE.vm.
    """
    from maxwell.runtimes.vm.kept_disks import kept_disks

    if name is None:
        if to is not None or discard:
            raise click.UsageError("--to and --discard require DISK")
        _list(kept_disks(), json=json)
        return 0
    if json:
        raise click.UsageError("--json and DISK are mutually exclusive")
    if to is not None and discard:
        raise click.UsageError("--to and --discard are mutually exclusive")
    disk = _find(kept_disks(), name)
    if not discard:
        _recover(disk, os.path.realpath(to) if to else None, settings)
    disk.remove()
    return 0


def _list(disks: list[KeptDisk], *, json: bool) -> None:
    rows = [
        {
            "disk": disk.path.name,
            "job": disk.owner.job,
            "expires": datetime.fromtimestamp(disk.expires_s, UTC).isoformat(timespec="seconds"),
            "directory": disk.owner.directory,
        }
        for disk in disks
    ]
    if json:
        click.echo(json_module.dumps(rows, indent=2))
    elif not rows:
        print_note("no disks are kept")
    else:
        widths = {key: max(len(key), *(len(row[key]) for row in rows)) for key in rows[0]}
        for row in ({key: key.upper() for key in widths}, *rows):
            click.echo(printable("  ".join(row[key].ljust(widths[key]) for key in row).rstrip()))


def _find(disks: list[KeptDisk], name: str) -> KeptDisk:
    from maxwell.runtimes.vm.kept_disks import RETENTION_DAYS, disks_directory

    found = [disk for disk in disks if name in {disk.path.name, disk.owner.job}]
    if not found:
        raise VmError(
            f"no kept disk named {name!r} in {disks_directory()}",
            code="MX2107",
            hint="run this on the machine that ran the job, with the same user and "
            f"MAXWELL_VM_DIR; a disk is deleted after its recovery or {RETENTION_DAYS} days",
        )
    if len(found) > 1:
        raise VmError(
            f"{name!r} has {len(found)} kept disks",
            code="MX2107",
            hint=f"name one that `maxwell recover` lists; the newest is {found[0].path.name}",
        )
    return found[0]


def _recover(disk: KeptDisk, target: str | None, settings: Settings) -> None:
    from maxwell.runtimes.vm.disk.recovery import recover

    if not (directory := target or disk.owner.directory):
        raise click.UsageError("the disk of a sandbox requires --to DIR")
    hint = "the disk is still kept; fix the cause, or choose another directory with --to"
    try:
        if target:
            os.makedirs(target, exist_ok=True)
        os.scandir(directory).close()
    except OSError as error:
        message = f"cannot recover to {directory}: {error.strerror}"
        raise VmError(message, code="MX2107", hint=hint) from error
    with step_progress(settings) as progress:
        result = recover(
            disk.path, target=target, is_sandbox=not disk.owner.directory, progress=progress
        )
    for text in result.warnings:
        print_warning(text)
    if result.failure:
        raise VmError(result.failure, code="MX2107", hint=hint)
    if not result.is_consistent:
        print_warning(
            f"the disk of {disk.owner.job} was not shut down cleanly, so its latest results may be "
            f"missing or incomplete; nothing in {directory} was replaced or deleted"
        )
        print_hint("check new files before you use them, and compare each FILE.vm with FILE")
    elif not settings.quiet:
        print_note(f"recovered the files of {disk.owner.job} to {directory}")
