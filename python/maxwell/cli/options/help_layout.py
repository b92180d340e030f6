"""The layout of help: a short page for `-h`, and all options under headings for `--help`.

A command whose full help fits in 40 lines at 80 columns is a plain `click.Command`, which prints
it for both flags. A longer one is a `Command`, and has a page in `short_pages`.
"""

from __future__ import annotations

import re
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import click

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence


OTHER_HEADING: Final = "Options"


class HintedUsage(click.UsageError):
    """A usage error with a custom hint."""

    def __init__(self, message: str, hint: str) -> None:
        super().__init__(message)
        self.hint = hint


class Option(click.Option):
    """An option that `--help` lists under a heading."""

    def __init__(
        self,
        param_decls: Sequence[str],
        *,
        heading: str = OTHER_HEADING,
        **attributes: Any,  # noqa: ANN401 - the arguments of `click.Option`
    ) -> None:
        super().__init__(param_decls, **attributes)
        self.heading: Final = heading


def options_under[Function: Callable[..., Any]](
    heading: str,
) -> Callable[..., Callable[[Function], Function]]:
    """Returns a variant of `click.option` whose options `--help` lists under `heading`."""
    return partial(click.option, cls=Option, heading=heading)


class ShortPage(NamedTuple):
    """The content of `-h`, apart from the command's summary."""

    text: str
    """The paragraph after the summary."""
    sections: Mapping[str, Iterable[str | tuple[str, str]]]
    """The rows under each heading: a flag, whose help is shortened, or a term with its own text."""
    examples: Sequence[str] = ()
    """Lines that are printed without wrapping."""
    usage: str = ""
    """Replaces the arguments in the usage line with their most common form."""


class TwoLevelHelp(click.Command):
    """A command or group that prints a short page for `-h`, and everything for `--help`."""

    def get_help_option_names(self, ctx: click.Context) -> list[str]:
        return [name for name in super().get_help_option_names(ctx) if name != "-h"]

    def get_params(self, ctx: click.Context) -> list[click.Parameter]:
        parameters = super().get_params(ctx)
        return [*parameters, _SHORT_HELP] if "-h" in ctx.help_option_names else parameters

    def short_page(self, ctx: click.Context) -> ShortPage:
        from maxwell.cli.options.short_pages import SHORT_PAGES

        return SHORT_PAGES[ctx.command_path]

    def short_row(self, ctx: click.Context, flag: str) -> tuple[str, str]:
        """Returns an option's row of `--help`, with only the first sentence and the default."""
        record = next(p.get_help_record(ctx) for p in self.params if flag in p.opts)
        assert record is not None, "BUG: the option is hidden"
        term, text = record
        sentence = re.split(r"(?<=\.) ", text)[0]
        note = re.search(r"\[(default: [^];]+|required)", text)
        return term, f"{sentence}  [{note[1]}]" if note else sentence

    def render_short_page(self, ctx: click.Context) -> str:
        page = self.short_page(ctx)
        formatter = ctx.make_formatter()
        usage = page.usage or " ".join(self.collect_usage_pieces(ctx))
        formatter.write_usage(ctx.command_path, usage)
        formatter.write_paragraph()
        summary = (self.help or "").partition("\n\n")[0]
        with formatter.indentation():
            formatter.write_text(f"{summary}\n\n{page.text}")
        sections = {
            heading: [self.short_row(ctx, row) if isinstance(row, str) else row for row in rows]
            for heading, rows in page.sections.items()
        }
        write_aligned_sections(formatter, sections)
        if page.examples:
            with formatter.section("Examples"):
                # Click does not wrap a paragraph whose first line is a backspace.
                formatter.write_text("\n".join(("\b", *page.examples)))
        formatter.write_paragraph()
        omitted = "subcommands" if isinstance(self, click.Group) else "options"
        formatter.write_text(f"Run `{ctx.command_path} --help` for all {omitted} and more details.")
        return formatter.getvalue().rstrip("\n")


def write_aligned_sections(
    formatter: click.HelpFormatter, sections: Mapping[str, Sequence[tuple[str, str]]]
) -> None:
    """Writes lists of terms under headings, with all their descriptions in one column."""
    width = max(len(term) for rows in sections.values() for term, _ in rows)
    for heading, rows in sections.items():
        with formatter.section(heading):
            formatter.write_dl([(term.ljust(width), text) for term, text in rows])


def print_short_page(ctx: click.Context) -> None:
    assert isinstance(ctx.command, TwoLevelHelp), "BUG: the command has no short page"
    click.echo(ctx.command.render_short_page(ctx))


def _on_short_help(ctx: click.Context, _option: click.Parameter, is_set: bool) -> None:
    if is_set and not ctx.resilient_parsing:
        print_short_page(ctx)
        ctx.exit()


_SHORT_HELP: Final = click.Option(
    ["-h"],
    is_flag=True,
    is_eager=True,
    expose_value=False,
    callback=_on_short_help,
    help="Show a one-page summary and exit.",
)


class Command(TwoLevelHelp):
    """A command that groups its options under `headings`."""

    def __init__(
        self,
        *args: Any,  # noqa: ANN401 - the arguments of `click.Command`
        headings: Sequence[str] = (),
        **attributes: Any,  # noqa: ANN401
    ) -> None:
        super().__init__(*args, **attributes)
        self._headings = (*headings, OTHER_HEADING)

    def listed_options(self, ctx: click.Context) -> Iterator[tuple[str, click.Option]]:
        for parameter in self.get_params(ctx):
            if isinstance(parameter, Option):
                yield parameter.heading, parameter
            elif isinstance(parameter, click.Option):
                yield OTHER_HEADING, parameter

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        sections: dict[str, list[tuple[str, str]]] = {heading: [] for heading in self._headings}
        for heading, option in self.listed_options(ctx):
            if record := option.get_help_record(ctx):
                sections[heading].append(record)
        for heading, records in sections.items():
            if records:
                with formatter.section(heading):
                    formatter.write_dl(records)
