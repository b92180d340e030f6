"""Subcommand dispatch, error reporting and exit codes."""

from __future__ import annotations

import errno
import os
import sys
from importlib import import_module
from typing import TYPE_CHECKING, Final, NamedTuple

import click

from maxwell.cli.options.output_flags import Settings, common_options
from maxwell.cli.ui.console import configure_encoding
from maxwell.cli.ui.stdio import drop_output
from maxwell.errors import MaxwellError, near_miss
from maxwell.version import __version__

if TYPE_CHECKING:
    from collections.abc import Sequence

    from click.shell_completion import CompletionItem

EXIT_USAGE: Final = 2
EXIT_INTERNAL: Final = 125
EXIT_INTERRUPTED: Final = 130
EXIT_PIPE: Final = 141
"""128 + SIGPIPE: the reader closed stdout."""

EXHAUSTED: Final = frozenset({errno.EAGAIN, errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOSPC})
"""The errno values that indicate resource exhaustion."""


class Subcommand(NamedTuple):
    """A subcommand's module path and help summary, available without importing it."""

    module: str
    help: str


SUBCOMMANDS: Final = {
    "run": Subcommand(
        "maxwell.cli.commands.run", "Run a Linux command, a WebAssembly module or a fleet file."
    ),
    "up": Subcommand("maxwell.cli.commands.up", "Start a node that stays up and takes work."),
    "submit": Subcommand(
        "maxwell.cli.commands.submit", "Hand work to the node that `maxwell up` runs."
    ),
    "ps": Subcommand("maxwell.cli.commands.ps", "List the processes of a node."),
    "top": Subcommand(
        "maxwell.cli.commands.top", "Watch the processes of a node, and act on them."
    ),
    "logs": Subcommand(
        "maxwell.cli.commands.logs", "Print what a process wrote, of a node or a run."
    ),
    "why": Subcommand("maxwell.cli.commands.why", "Explain how a process ended, or how it lives."),
    "wait": Subcommand("maxwell.cli.commands.wait", "Wait until processes of a node have ended."),
    "kill": Subcommand("maxwell.cli.commands.kill", "End processes of a node."),
    "fund": Subcommand("maxwell.cli.commands.fund", "Give a process of a node more energy."),
    "bid": Subcommand("maxwell.cli.commands.bid", "Change what a process of a node bids."),
    "node": Subcommand("maxwell.cli.commands.node", "List and empty the nodes of a cluster."),
    "account": Subcommand(
        "maxwell.cli.commands.account", "Open, list, fund and close the accounts of a node."
    ),
    "grant": Subcommand(
        "maxwell.cli.commands.grant", "Hand energy over, narrow it, and take it back."
    ),
    "mint": Subcommand(
        "maxwell.cli.commands.mint", "Show what a node gave out against its power cap."
    ),
    "backup": Subcommand("maxwell.cli.commands.backup", "Copy the books of a node, while it runs."),
    "restore": Subcommand(
        "maxwell.cli.commands.restore", "Put a copy in the place of a node's books."
    ),
    "report": Subcommand(
        "maxwell.cli.commands.report", "Show what accounts of a node used, day by day."
    ),
    "events": Subcommand("maxwell.cli.commands.events", "Tell what happens on a node."),
    "guest": Subcommand(
        "maxwell.cli.commands.guest", "Hand results in from a command that a node runs."
    ),
    "audit": Subcommand(
        "maxwell.cli.commands.audit", "Check that a run's folder is what its node signed."
    ),
    "receipt": Subcommand("maxwell.cli.commands.receipt", "Verify, show and export receipts."),
    "key": Subcommand(
        "maxwell.cli.commands.key", "Print the public key that this node signs with."
    ),
    "demo": Subcommand(
        "maxwell.cli.commands.demo", "Run the samples against each other for six seconds."
    ),
    "lab": Subcommand(
        "maxwell.cli.commands.lab", "Run an experiment: what the market is worth, measured."
    ),
    "model": Subcommand(
        "maxwell.cli.commands.model", "Import, inspect and register models for proofs."
    ),
    "prove": Subcommand(
        "maxwell.cli.commands.prove", "Run a model on an input and write the proof."
    ),
    "verify": Subcommand("maxwell.cli.commands.verify", "Check a proof without running the model."),
    "doctor": Subcommand(
        "maxwell.cli.commands.doctor", "Show what this machine offers: cores, sensors, limits."
    ),
    "heat": Subcommand("maxwell.cli.commands.heat", "Show what a heat node sees, or be one."),
    "calibrate": Subcommand("maxwell.cli.commands.calibrate", "Measure constants of this machine."),
    "docs": Subcommand("maxwell.cli.commands.docs", "Show the manual, or a page of it."),
    "examples": Subcommand(
        "maxwell.cli.commands.examples", "Write the example fleets into a folder."
    ),
    "sdk": Subcommand("maxwell.cli.commands.sdk", "Print the folder of the C headers for guests."),
    "explain": Subcommand("maxwell.cli.commands.explain", "Explain an error code."),
    "completion": Subcommand(
        "maxwell.cli.commands.completion", "Print a shell's completion script."
    ),
}
"""Each module defines `command`."""

SUBCOMMAND_HINTS: Final = {
    "ls": "`maxwell ps` lists the processes of a node; runs are folders: `ls runs`",
    "stop": "`maxwell kill NAME` ends a process of a node; Ctrl-C or SIGTERM ends a run",
    "rm": "`maxwell kill NAME` ends a process of a node; runs are folders: `rm -r runs/DIR`",
    "start": "`maxwell up` starts a node, `maxwell submit` a process on it",
    "exec": "`maxwell submit --wait -- COMMAND` runs a command on a node",
    "attach": "`maxwell logs -f NAME` follows what a process prints",
    "inspect": "`maxwell why NAME` explains a process; `maxwell ps --json` has all figures",
}
"""Hints for subcommands that users know from other tools."""


class LazyGroup(click.Group):
    """A click group that imports subcommands lazily and suggests fixes for typos."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Returns the subcommand names, most important first."""
        del ctx
        return list(SUBCOMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        del ctx
        subcommand = SUBCOMMANDS.get(cmd_name)
        if subcommand is None:
            return None
        command = import_module(subcommand.module).command
        assert isinstance(command, click.Command)
        return command

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Resolves a subcommand, or raises a usage error with a suggestion."""
        word = args[0] if args else ""
        if word == "help":
            if len(args) > 1:
                return self.resolve_command(ctx, [args[1], "--help"])
            click.echo(ctx.get_help())
            ctx.exit()
        if word in SUBCOMMANDS or word.startswith("-"):
            return super().resolve_command(ctx, args)
        if word.endswith((".toml", ".wasm")):
            hint = f"maxwell run {word}"
        elif word in SUBCOMMAND_HINTS:
            hint = SUBCOMMAND_HINTS[word]
        else:
            close = near_miss(word, SUBCOMMANDS)
            hint = (
                f"did you mean `maxwell {close}`?" if close else f"verbs: {', '.join(SUBCOMMANDS)}"
            )
        raise UnknownSubcommand(word, hint)

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        """Completes subcommand names without importing their modules."""
        from click.shell_completion import CompletionItem

        subcommands = [
            CompletionItem(name, help=subcommand.help)
            for name, subcommand in SUBCOMMANDS.items()
            if name.startswith(incomplete)
        ]
        return subcommands + click.Command.shell_complete(self, ctx, incomplete)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Lists subcommands in the help without importing their modules."""
        del ctx
        with formatter.section("Verbs"):
            formatter.write_dl(
                [(name, subcommand.help) for name, subcommand in SUBCOMMANDS.items()]
            )


class UnknownSubcommand(click.UsageError):
    """Usage error for an unknown subcommand."""

    def __init__(self, word: str, hint: str) -> None:
        super().__init__(f"no such verb: {word!r}")
        self.hint = hint


@click.group(
    cls=LazyGroup,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
    invoke_without_command=True,
    subcommand_metavar="VERB ...",
)
@click.version_option(__version__, "-V", "--version", message="maxwell %(version)s")
@common_options
@click.pass_context
def program(context: click.Context) -> None:
    """Maxwell, a thermodynamic hypervisor.

    WebAssembly guests pay for the joules they burn, slices of time are auctioned, and whoever
    cannot pay dies with a receipt that says why.
    """
    if context.invoked_subcommand is None:
        click.echo(context.get_help())


def run_command_line(arguments: Sequence[str]) -> int:
    """Runs a command line and turns every failure into a message and an exit code."""
    settings = Settings.from_environment()
    configure_encoding(arguments)
    try:
        code: object = program.main(
            args=list(arguments), prog_name="maxwell", standalone_mode=False, obj=settings
        )
        sys.stdout.flush()
    except (BrokenPipeError, SystemExit) as error:
        # Click turns a broken pipe in a subcommand into `sys.exit(1)`.
        if isinstance(error, SystemExit) and error.code != 1:
            raise
        drop_output()
        return EXIT_PIPE
    except (click.Abort, KeyboardInterrupt):
        return EXIT_INTERRUPTED
    except click.exceptions.Exit as stop:
        return stop.exit_code
    except click.ClickException as error:
        return _report_usage_error(error, arguments)
    except MaxwellError as error:
        return _report_error(error, settings)
    except Exception as error:
        return _report_resource_error(error, settings) or _report_bug(error, settings)
    return code if isinstance(code, int) else 0


def _report_usage_error(error: click.ClickException, arguments: Sequence[str]) -> int:
    """Prints a command-line usage error and returns its exit code."""
    from maxwell.cli.ui.console import print_error

    message = error.format_message()
    if message.startswith("Usage: "):  # A group was invoked without a subcommand.
        click.echo(message, err=True)
        return EXIT_USAGE
    message = message.rstrip(".")
    hint = getattr(error, "hint", None)
    if hint is None:
        subcommand = next((word for word in arguments if word in SUBCOMMANDS), "")
        hint = f"`{' '.join(filter(None, ('maxwell', subcommand, '--help')))}` lists the options"
    print_error(message[:1].lower() + message[1:], str(hint), code="MX1019")
    return EXIT_USAGE


def _report_error(error: MaxwellError, settings: Settings) -> int:
    """Reports an expected error and returns its exit code."""
    from maxwell.cli.ui.console import print_maxwell_error

    if error.code == "MX1903":
        drop_output()
    if settings.debug:
        _print_traceback()
    print_maxwell_error(error)
    return error.exit_code


def _report_resource_error(error: Exception, settings: Settings) -> int | None:
    """Reports a missing system resource; returns None for any other error."""
    from maxwell.cli.ui.console import print_error

    message = str(error)
    if isinstance(error, FileNotFoundError) and not _cwd_exists():
        code, exit_code = "MX1000", EXIT_USAGE
        text, hint = "the current folder does not exist any more", "go to one that does, with `cd`"
    elif isinstance(error, FileNotFoundError) and "temporary directory" in message:
        code, exit_code = "MX1901", EXIT_INTERNAL
        text = "no folder for temporary files can be written to"
        hint = "free some space, or name another one in TMPDIR"
    elif (
        isinstance(error, MemoryError)
        or (isinstance(error, OSError) and error.errno in EXHAUSTED)
        or (isinstance(error, RuntimeError) and "new thread" in message)
    ):
        code, exit_code = "MX1901", EXIT_INTERNAL
        text = f"the system gives no more: {message or 'out of memory'}"
        hint = "end other programs, or raise the limit that `ulimit -a` shows"
    else:
        return None
    if settings.debug:
        _print_traceback()
    print_error(text, hint, code=code)
    return exit_code


def _cwd_exists() -> bool:
    """Returns whether the working directory still exists."""
    try:
        os.getcwd()
    except FileNotFoundError:
        return False
    return True


def _report_bug(error: Exception, settings: Settings) -> int:
    """Reports an unexpected exception as a bug."""
    from maxwell.cli.ui.console import print_error

    if settings.debug:
        _print_traceback()
    print_error(
        f"BUG: {type(error).__name__}: {error}",
        "please report this; `--debug` shows where it happened",
        code="MX1900",
    )
    return EXIT_INTERNAL


def _print_traceback() -> None:
    import traceback

    sys.stderr.write(traceback.format_exc())
