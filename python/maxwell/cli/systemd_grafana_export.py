"""`maxwell up` options that print a systemd unit or a Grafana dashboard."""

from __future__ import annotations

import os
import sys
from functools import wraps
from typing import TYPE_CHECKING, Final, cast

import click
from click.core import ParameterSource

from maxwell.cli.options.help_layout import Option
from maxwell.cli.options.output_flags import Settings
from maxwell.cli.ui.console import print_warning

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

_FLAGS_KEY: Final = "maxwell.service"


def service_options[**P](command: Callable[P, int]) -> Callable[P, int]:
    """Adds `--print-unit`, `--system` and `--print-dashboard` to `maxwell up`."""

    @wraps(command)
    def run(*args: P.args, **kwargs: P.kwargs) -> int:
        context = click.get_current_context()
        flags: set[str] = context.meta.get(_FLAGS_KEY, set())
        if "print_dashboard" in flags:
            from maxwell.views.grafana_dashboard import dashboard_json

            sys.stdout.write(dashboard_json())
        elif "print_unit" in flags:
            _print_unit(context, system="system" in flags)
        elif "system" in flags:
            raise click.UsageError("--system requires --print-unit")
        else:
            return command(*args, **kwargs)
        return 0

    for name, text in (
        ("--print-dashboard", "Print a Grafana dashboard for the node's metrics and exit."),
        ("--system", "With --print-unit, print a system unit instead of a user unit."),
        ("--print-unit", "Print a systemd unit that starts a node with these options and exit."),
    ):
        option = click.option(
            name,
            cls=Option,
            is_flag=True,
            expose_value=False,
            callback=_record_flag,
            help=text,
        )
        run = option(run)
    return run


def _record_flag(context: click.Context, parameter: click.Parameter, is_set: bool) -> None:
    if is_set:
        flags: set[str] = context.meta.setdefault(_FLAGS_KEY, set())
        flags.add(str(parameter.name))


def _print_unit(context: click.Context, *, system: bool) -> None:
    from maxwell.gateway.engine.bypass.bypass_detection import provider_variables
    from maxwell.gateway.shared.providers import SERVERS_VARIABLE, server_variables
    from maxwell.node.systemd_unit import secrets_file, unit_text

    options = [*_settings(context.find_object(Settings)), *_explicit_arguments(context)]
    servers = {SERVERS_VARIABLE, *server_variables(os.environ)}
    omitted = sorted(provider_variables(filter(os.environ.get, os.environ), servers))
    omitted += sorted(name for name in os.environ if name.startswith("OTEL_EXPORTER_OTLP_"))
    join = cast("str | None", context.params["join"]) or ""
    has_credentials = "@" in join and not os.path.isdir(join)
    if has_credentials:
        omitted.insert(0, "MAXWELL_JOIN (the --join URL)")
    elif join:
        options += ["--join", os.path.abspath(join) if os.path.isdir(join) else join]
    text = unit_text(
        options,
        system=system,
        has_state="--state" in options,
        environ=os.environ,
        requires_secrets=has_credentials,
    )
    sys.stdout.write(text)
    if context.params["scheduler"] == "kernel" and os.getuid() != 0:
        print_warning(
            "the unit runs as your user, who cannot load the kernel scheduler; generate it with "
            "`sudo maxwell up --print-unit --system`"
        )
    if omitted:
        print_warning(
            f"the unit omits settings that may contain secrets: {', '.join(omitted)}; add them to "
            f"{secrets_file(system=system)} (mode 0600) as NAME=VALUE lines"
        )


def _settings(settings: Settings | None) -> Iterator[str]:
    """Yields the verbosity flag for the service's command line."""
    if settings is not None and settings.verbose:
        yield f"-{'v' * min(settings.verbose, 2)}"


def _explicit_arguments(context: click.Context) -> Iterator[str]:
    """Yields the arguments that the user passed on the command line, with paths made absolute.

    Omits `--join`, because its URL may contain credentials.
    """
    for option in context.command.params:
        name = option.name
        if isinstance(option, click.Argument) and context.params[str(name)] is not None:
            yield os.path.abspath(str(context.params[str(name)]))
        if (
            not isinstance(option, click.Option)
            or name not in context.params
            or name == "join"  # The URL may contain credentials.
            or context.get_parameter_source(str(name)) != ParameterSource.COMMANDLINE
        ):
            continue
        value: object = context.params[name]
        word = option.opts[0]
        if option.is_flag:
            yield word if value else option.secondary_opts[0]
            continue
        values = cast("tuple[object, ...]", value) if option.multiple else (value,)
        for item in values:
            is_path = isinstance(option.type, click.Path)
            yield word
            yield os.path.abspath(str(item)) if is_path else str(item)


def is_journal() -> bool:
    """Returns whether stderr goes to the systemd journal, which other users may read."""
    return "INVOCATION_ID" in os.environ and not sys.stderr.isatty()
