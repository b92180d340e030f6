"""`maxwell examples`: lists or copies the example fleets."""

from __future__ import annotations

import os
import re
import shutil
from importlib.resources import files
from pathlib import Path

import click

from maxwell.cli.options.output_flags import Settings, common_options
from maxwell.cli.ui.console import print_note
from maxwell.errors import ConfigError


@click.command()
@click.argument("folder", type=click.Path(path_type=Path), required=False)
@click.option(
    "--inputs",
    is_flag=True,
    help="Also get what fleet.toml runs: 250 MB from the package index, some minutes, once.",
)
@common_options
@click.pass_obj
def command(settings: Settings, *, folder: Path | None, inputs: bool) -> int:
    """Write the example fleets into a new FOLDER; without one, list them.

    All but fleet.toml run as they are. What that one needs besides (a chip placer, CPython for
    WASI and a chip design) goes into the cache folder with `--inputs`.
    """
    source = Path(str(files("maxwell"))).joinpath("examples").resolve()
    fleets = sorted(source.glob("*.toml"))
    if folder is not None:
        write(source, folder)
        if not settings.quiet:
            print_note(f"written: {folder}; run one with `maxwell run {folder / 'scientist.toml'}`")
    elif not inputs:
        for fleet in fleets:
            click.echo(f"{fleet.name:18} {headline(fleet)}")
    if inputs:
        from maxwell.prepare.example_fleet import prepare
        from maxwell.util.cache_dir import cache_dir

        prepare(cache_dir(os.environ).absolute())
    return 0


def headline(fleet: Path) -> str:
    """Returns a fleet file's leading comment up to the first `.` or `:`."""
    comment: list[str] = []
    for line in fleet.read_text(encoding="utf-8").splitlines():
        if not line.startswith("# "):
            break
        comment.append(line[2:])
    return re.split(r"[.:]( |$)", " ".join(comment), maxsplit=1)[0]


def write(source: Path, folder: Path) -> None:
    """Copies the examples into a new or empty directory.

    Raises:
        ConfigError: MX1019 if the directory is not empty or not writable.
    """
    try:
        if folder.exists() and (not folder.is_dir() or any(folder.iterdir())):
            raise ConfigError(
                f"not an empty folder: {folder}",
                code="MX1019",
                hint="name a new one; nothing was written",
            )
        ignored = shutil.ignore_patterns("__pycache__", "runs")
        shutil.copytree(source, folder, dirs_exist_ok=True, ignore=ignored)
    except (OSError, shutil.Error) as error:
        raise ConfigError(f"cannot write {folder}: {error}", code="MX1019") from error
