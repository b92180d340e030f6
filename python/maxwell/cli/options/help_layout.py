"""Click options with a help heading and hidden aliases, and the command class that lists them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import click

from maxwell.errors import near_miss

if TYPE_CHECKING:
    from collections.abc import Sequence

    from click.shell_completion import CompletionItem

OTHER_HEADING: Final = "Options"
_OLD_TIME_LIMITS: Final = ("--duration", "--deadline")
"""Each subcommand with `--timeout` has only one of these aliases."""


class Option(click.Option):
    """An option whose names after the first are aliases, which work but are never shown."""

    def __init__(
        self,
        param_decls: Sequence[str],
        *,
        heading: str = OTHER_HEADING,
        **attributes: Any,  # noqa: ANN401 - the arguments of `click.Option`
    ) -> None:
        super().__init__(param_decls, **attributes)
        self.heading: Final = heading

    def get_help_record(self, ctx: click.Context) -> tuple[str, str] | None:
        record = super().get_help_record(ctx)
        if record is None:
            return None
        usage = self.opts[0] if self.is_flag else f"{self.opts[0]} {record[0].split()[-1]}"
        return usage, record[1]

    def get_error_hint(self, ctx: click.Context | None) -> str:
        del ctx
        return f"'{self.opts[0]}'"


class Command(click.Command):
    """A command that groups its options under `headings`, and completes no aliases."""

    def __init__(
        self,
        *args: Any,  # noqa: ANN401 - the arguments of `click.Command`
        headings: Sequence[str] = (),
        **attributes: Any,  # noqa: ANN401
    ) -> None:
        super().__init__(*args, **attributes)
        self._headings = (*headings, OTHER_HEADING)

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parses the arguments. A mistyped flag is corrected to a name, never to an alias."""
        try:
            return super().parse_args(ctx, args)
        except click.NoSuchOption as error:
            aliases = self._aliases()
            name = error.option_name
            if name in _OLD_TIME_LIMITS and "--timeout" in aliases.values():
                raise _mistyped(name, "--timeout") from error
            close = near_miss(name, [word for p in self.params for word in p.opts])
            if close in aliases:
                raise _mistyped(name, aliases[close]) from error
            if error.possibilities:
                error.possibilities[:] = [p for p in error.possibilities if p not in aliases]
            raise

    def _aliases(self) -> dict[str, str]:
        options = (parameter for parameter in self.params if isinstance(parameter, Option))
        return {alias: option.opts[0] for option in options for alias in option.opts[1:]}

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        sections: dict[str, list[tuple[str, str]]] = {heading: [] for heading in self._headings}
        for parameter in self.get_params(ctx):
            if isinstance(parameter, click.Option) and (record := parameter.get_help_record(ctx)):
                heading = parameter.heading if isinstance(parameter, Option) else OTHER_HEADING
                sections[heading].append(record)
        for heading, records in sections.items():
            if records:
                with formatter.section(heading):
                    formatter.write_dl(records)

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        aliases = self._aliases()
        items = super().shell_complete(ctx, incomplete)
        return [item for item in items if item.value not in aliases]


def _mistyped(name: str, meant: str) -> click.UsageError:
    return click.UsageError(f"no such option {name!r}; did you mean {meant}?")
