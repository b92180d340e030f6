"""`maxwell calls --transcript`: prints a job's requests and replies."""

from __future__ import annotations

from itertools import chain
from typing import TYPE_CHECKING

from maxwell.cli.commands.why import chosen_run, process_of_node
from maxwell.cli.ui.console import print_lines, print_note, print_warning
from maxwell.errors import ConfigError
from maxwell.records.call_list import CallGap
from maxwell.records.run_directory import RunDirectory
from maxwell.records.segments import find_records
from maxwell.records.transcript import INCOMPLETE
from maxwell.util.inert_json import inert_json
from maxwell.views.saved_transcript import saved_transcript
from maxwell.views.transcript_turns import turns
from maxwell.views.turn_format import turn_lines

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from pathlib import Path

    from maxwell.batch.runs.readers import ProcessReader
    from maxwell.cli.options.output_flags import Settings
    from maxwell.records.transcript import Exchange


def print_transcript(
    name: str, run: Path | None, node: str | None, settings: Settings, *, as_json: bool
) -> None:
    """Prints the turns, or a line of JSON for each request and its reply.

    Raises:
        ConfigError: the job ran without `--transcripts`.
    """
    if (job := process_of_node(name, run, node, settings)) is not None:
        has_option, items = job.info().has_transcripts, _items_of(job)
    else:
        saved = saved_transcript(_standalone_run(name, run, settings), name)
        has_option, items = saved is not None, saved or iter(())
    if (first := next(items, None)) is None:
        if not has_option:
            raise ConfigError(
                f"{name} has no transcript",
                hint="run it with --transcripts to keep its requests and replies",
            )
        if not settings.quiet:
            print_note(f"no model calls are recorded for {name}")
        return
    items = chain([first], items)
    print_lines(_json_lines(items) if as_json else turn_lines(turns(items)))


def _items_of(job: ProcessReader) -> Iterator[Exchange | CallGap]:
    """Yields each gap in its place, and last those that a full disk kept out of the file."""
    gaps: list[str] = []
    is_marked = False
    for exchange in chain(job.transcript(on_gap=gaps.append), [None]):
        is_marked |= any(INCOMPLETE in gap for gap in gaps)
        yield from map(CallGap, gaps)
        gaps.clear()
        if exchange is not None:
            yield exchange
    if not is_marked:
        yield from (CallGap(text) for text in job.info().warnings if INCOMPLETE in text)


def _standalone_run(name: str, run: Path | None, settings: Settings) -> RunDirectory:
    if run is not None and not RunDirectory(run).race.is_file() and find_records(run) is not None:
        raise ConfigError(
            f"--transcript cannot read {run}, the records of a node",
            hint=f"start the node, and run `maxwell calls {name} --transcript`",
        )
    directory = chosen_run(run, settings)
    if directory.race.is_file():
        raise ConfigError(f"{directory.path} holds a race, which keeps no transcripts")
    return directory


def _json_lines(items: Iterable[Exchange | CallGap]) -> Iterator[str]:
    for item in items:
        if isinstance(item, CallGap):
            print_warning(item.reason)
        else:
            yield inert_json(item).decode()
