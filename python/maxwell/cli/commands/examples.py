"""`maxwell examples`: lists or copies the example fleets."""

from __future__ import annotations

import os
import re
import shlex
import shutil
from importlib.resources import files
from pathlib import Path

import click

from maxwell.cli.options.output_flags import Settings, common_options
from maxwell.cli.ui.console import print_note
from maxwell.errors import ConfigError


@click.command()
@click.argument("directory", type=click.Path(path_type=Path), required=False)
@click.option(
    "--inputs",
    is_flag=True,
    help="Download and build the inputs of fleet.toml. The first run downloads 250 MB from the "
    "package index and takes a few minutes.",
)
@common_options
@click.pass_obj
def command(settings: Settings, *, directory: Path | None, inputs: bool) -> int:
    """List the examples, or copy them to a new or empty DIRECTORY.

    Only fleet.toml needs additional inputs: an FPGA place-and-route tool, CPython for WASI and a
    chip design. Use --inputs to install them in the cache directory.
    """
    source = Path(str(files("maxwell"))).joinpath("examples").resolve()
    if directory is not None:
        write(source, directory)
        if not settings.quiet:
            script = shlex.quote(str(directory / "agents/escalate.sh"))
            print_note(f"copied the examples to {directory}; try `sh {script}`")
    elif not inputs:
        agents = ("agents/compete.py", "agents/crowd.toml", "agents/*.sh")
        for pattern in (*agents, "*.toml", "harbor/run.py", "race/*.sh", "*.py"):
            for example in sorted(source.glob(pattern)):
                click.echo(f"{example.relative_to(source)!s:18} {headline(example)}")
    if inputs:
        from maxwell.config.prepare.build_example_inputs import prepare
        from maxwell.util.cache_dir import cache_dir

        prepare(cache_dir(os.environ).absolute())
    return 0


def headline(fleet: Path) -> str:
    """Returns an example's leading comment or docstring up to the first `.` or `:`."""
    comment: list[str] = []
    for line in fleet.read_text(encoding="utf-8").splitlines():
        if line.startswith("#!"):
            continue
        if not line.startswith(("# ", '"""')):
            break
        comment.append(line.removeprefix("# ").removeprefix('"""'))
    return re.split(r"[.:]( |$)", " ".join(comment), maxsplit=1)[0]


def write(source: Path, directory: Path) -> None:
    """Copies the examples into a new or empty directory.

    Raises:
        ConfigError: MX1019 if the directory is not empty or not writable.
    """
    try:
        if directory.exists() and (not directory.is_dir() or any(directory.iterdir())):
            raise ConfigError(
                f"{directory} exists and is not an empty directory",
                code="MX1019",
                hint="choose a new or empty directory; no files were written",
            )
        ignored = shutil.ignore_patterns("__pycache__", "runs")
        shutil.copytree(source, directory, dirs_exist_ok=True, ignore=ignored)
    except (OSError, shutil.Error) as error:
        raise ConfigError(f"failed to write {directory}: {error}", code="MX1019") from error
