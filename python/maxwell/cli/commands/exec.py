"""`maxwell exec`: runs a command inside a running job."""

from __future__ import annotations

import os
import sys
from importlib import import_module
from typing import Final

import click

from maxwell.cli.daemon_connection import complete_node_process, connect, node_option
from maxwell.cli.options.output_flags import Settings, common_options
from maxwell.errors import ConfigError
from maxwell.util.startup_imports import startup_imports

_EXIT_NOT_FOUND: Final = 127
_DOCKER_HINTS: Final = {
    **dict.fromkeys(("-d", "--detach"), "use `maxwell exec JOB -- sh -c 'COMMAND &'`"),
    **dict.fromkeys(("-u", "--user"), "the command runs as the job's user; see `submit --user`"),
}


class _ExecCommand(click.Command):
    """Accepts options before and after the job, but leaves those of its command alone."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if not ctx.resilient_parsing:
            before, operands = self._split_options(ctx, args)
            after, words = self._split_options(ctx, operands[1:])
            args = [*before, *after, "--", *operands[:1], *words]
        return super().parse_args(ctx, args)

    def _split_options(self, ctx: click.Context, args: list[str]) -> tuple[list[str], list[str]]:
        """Returns the leading options, without a final `--`, and the remaining words."""
        only_options = click.Command(None)
        only_options.params += [p for p in self.params if isinstance(p, click.Option)]
        try:
            _, rest, _ = only_options.make_parser(ctx).parse_args(list(args))
        except click.NoSuchOption as error:
            if hint := _DOCKER_HINTS.get(error.option_name):
                message = f"no such option: {error.option_name}"
                raise ConfigError(message, code="MX1019", hint=hint) from None
            raise
        options = args[: len(args) - len(rest)]
        return options[:-1] if options[-1:] == ["--"] else options, rest


@click.command(cls=_ExecCommand, context_settings={"allow_interspersed_args": False})
@click.argument("job", shell_complete=complete_node_process)
@click.argument("words", metavar="-- COMMAND...", nargs=-1)
@click.option("-i", "--interactive", is_flag=True, help="Pass standard input to the command.")
@click.option("-t", "--tty", is_flag=True, help="Give the command a terminal.")
@click.option(
    "-e",
    "--env",
    metavar="NAME[=VALUE]",
    multiple=True,
    help="Set a variable, by default to its value in your environment. Repeatable.",
)
@click.option("-w", "--workdir", metavar="DIR", help="Working directory.  [default: the job's]")
@node_option
@common_options
def command(
    *,
    job: str,
    words: tuple[str, ...],
    interactive: bool,
    tty: bool,
    env: tuple[str, ...],
    workdir: str | None,
    node: str | None,
) -> int:
    """Run a command inside a running VM or confined job.

    The command has the job's sandbox, user and environment, and the job pays for it. Use -it for a
    shell. Otherwise Ctrl-C interrupts the command, and a second Ctrl-C ends it.

    Exits with the command's status: 126 if it cannot be run, 127 if it is not found, and 125 if
    the job or the node is unavailable or stops first.
    """
    if not words:
        raise click.UsageError("expected a job and a command, as in `maxwell exec JOB -- ls`")
    if interactive and tty and not os.isatty(0):
        raise click.UsageError("standard input is not a terminal; use -i without -t")
    with startup_imports():
        if click.get_current_context().ensure_object(Settings).is_program:
            _import_http_client(node)
        from maxwell.cli.exec_stdio import attach
        from maxwell.client.exec_sync import stream
        from maxwell.util.raw_terminal import window_size

        client = connect(node)
    size = window_size() if tty else None
    starting = stream(
        client, job, words, stdin=interactive, tty=tty, size=size, env=_variables(env), cwd=workdir
    )
    with client, starting as running:
        status = attach(running, interactive=interactive, tty=tty)
    if status == _EXIT_NOT_FOUND and " " in words[0]:
        from shlex import quote

        click.echo(f"hint: for a shell command, use `sh -c {quote(words[0])}`", err=True)
    return status


def _import_http_client(node: str | None) -> None:
    """Omits HTTPS for a local node, because loading OpenSSL takes 9 % of a short command's time."""
    from maxwell.api.node_address import find_node

    if "ssl" not in sys.modules and not find_node(node).is_remote:
        sys.modules["ssl"] = None  # pyright: ignore[reportArgumentType]
        try:
            import_module("http.client")
        finally:
            del sys.modules["ssl"]


def _variables(entries: tuple[str, ...]) -> dict[str, str]:
    """Parses `--env`. As in docker, a name without a value is skipped if it is not set here."""
    parts = (entry.partition("=") for entry in entries)
    return {
        name: value if equals else os.environ[name]
        for name, equals, value in parts
        if equals or name in os.environ
    }
