"""`maxwell exec`: runs a command inside a running job."""

from __future__ import annotations

import os
import sys
from importlib import import_module
from typing import TYPE_CHECKING, Final

import click

from maxwell.cli.daemon_connection import complete_node_process, connect, node_option
from maxwell.cli.options.output_flags import Settings, common_options
from maxwell.util.startup_imports import startup_imports

if TYPE_CHECKING:
    from maxwell.client.exec_protocol import ExecOptions
    from maxwell.client.sync import SyncNode

_EXIT_NOT_FOUND: Final = 127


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
        _, rest, _ = only_options.make_parser(ctx).parse_args(list(args))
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
@click.option(
    "-u", "--user", metavar="USER[:GROUP]", help="Run as this user.  [default: the job's]"
)
@click.option("-d", "--detach", is_flag=True, help="Leave the command running, and print its PID.")
@click.option("--list", "lists", is_flag=True, help="List the job's detached commands.")
@click.option(
    "--attach", "pid", metavar="PID", type=click.IntRange(1), help="Follow a detached command."
)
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
    user: str | None,
    detach: bool,
    lists: bool,
    pid: int | None,
    node: str | None,
) -> int:
    """Run a command inside a running VM or confined job.

    The command has the job's sandbox, user and environment, and the job pays for it. Use -it for a
    shell. Otherwise Ctrl-C interrupts the command, and a second Ctrl-C ends it. Only a VM
    that runs as root can switch users.

    Exits with the command's status: 126 if it cannot be run, 127 if it is not found, and 125 if
    the job or the node is unavailable or stops first.
    """
    if lists or pid:
        if words or env or workdir or user or detach or (lists and pid):
            raise click.UsageError("--list and --attach take no command or its options")
    elif not words:
        raise click.UsageError("expected a job and a command, as in `maxwell exec JOB -- ls`")
    if interactive and tty and not detach and not os.isatty(0):
        raise click.UsageError("standard input is not a terminal; use -i without -t")
    with startup_imports():
        if click.get_current_context().ensure_object(Settings).is_program:
            _import_http_client(node)
        from maxwell.cli.exec_stdio import attach
        from maxwell.client.exec_sync import stream
        from maxwell.util.raw_terminal import window_size

        client = connect(node)
    options: ExecOptions = {"env": _variables(env), "cwd": workdir, "user": user}
    size = window_size() if tty else None
    with client:
        if lists:
            return _list(client, job)
        if detach:
            return _detach(client, job, words, options, stdin=interactive, tty=tty)
        starting = stream(
            client, job, pid or words, stdin=interactive, tty=tty, size=size, **options
        )
        with starting as running:
            if pid and size:
                running.resize(*size)
            status = attach(running, interactive=interactive, tty=tty)
    if status == _EXIT_NOT_FOUND and words and " " in words[0]:
        from shlex import quote

        click.echo(f"hint: for a shell command, use `sh -c {quote(words[0])}`", err=True)
    return status


def _detach(
    client: SyncNode,
    job: str,
    words: tuple[str, ...],
    options: ExecOptions,
    *,
    stdin: bool,
    tty: bool,
) -> int:
    from subprocess import CalledProcessError

    from maxwell.client.exec_sync import detach

    try:
        click.echo(detach(client, job, words, stdin=stdin, tty=tty, **options))
    except CalledProcessError as error:
        click.echo(error.stderr, err=True, nl=False)
        return error.returncode
    return 0


def _list(client: SyncNode, job: str) -> int:
    from shlex import join

    from maxwell.cli.ui.console import printable

    for found in client.process(job).exec_list():
        click.echo(f"{found.pid}\t{printable(join(found.command))}")
    return 0


def _import_http_client(node: str | None) -> None:
    """Omits HTTPS for a local node, because loading OpenSSL takes 9 % of a short command's time."""
    from maxwell.records.api.node_address import find_node

    if "ssl" not in sys.modules and not find_node(node).is_remote:
        # This makes `import ssl` fail, and `http.client` then loads without HTTPS.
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
