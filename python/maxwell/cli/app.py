"""Subcommand dispatch, error reporting and exit codes."""

from __future__ import annotations

import errno
import os
import sys
from importlib import import_module
from typing import TYPE_CHECKING, Final

import click

from maxwell.cli import EXIT_INTERNAL, EXIT_INTERRUPTED, EXIT_PIPE
from maxwell.cli.options.help_layout import (
    HintedUsage,
    ShortPage,
    TwoLevelHelp,
    print_short_page,
    write_aligned_sections,
)
from maxwell.cli.options.output_flags import Settings, common_options
from maxwell.cli.ui.advised_commands import select_node
from maxwell.cli.ui.console import configure_encoding
from maxwell.cli.ui.stdio_errors import drop_output
from maxwell.errors import MaxwellError, near_miss
from maxwell.util.address_space import with_limit_hint
from maxwell.version import __version__

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from click.shell_completion import CompletionItem

EXIT_USAGE: Final = 2

EXHAUSTED: Final = frozenset({errno.EAGAIN, errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOSPC})
ADDRESS_SPACE_CODES: Final = frozenset({"MX1401", "MX1901"})
"""Errors that an address-space limit can cause: a failed calibration and a missing resource."""


SUBCOMMAND_GROUPS: Final[dict[str, dict[str, str]]] = {
    "Running workloads": {
        "run": "Run an agent, a batch of tasks or any program on a budget.",
        "submit": "Submit a job, a batch of tasks or a fleet file to a node.",
        "resume": "Continue a batch, replace its judge, or resume paused jobs.",
        "retry": "Run the failed and cancelled tasks of a batch again.",
        "race": "Run many trials on one budget and find the best.",
        "demo": "Run a six-second demo with the bundled samples.",
    },
    "Managing jobs": {
        "ps": "List the jobs and batches on a node.",
        "top": "Monitor and control a node's jobs interactively.",
        "logs": "Print the output of a job.",
        "calls": "List the model calls of a job or batch, with their cost.",
        "cp": "Copy files to or from a running job.",
        "why": "Explain a job's state and cost, or a batch's score and failures.",
        "exec": "Run a command inside a running job.",
        "wait": "Wait for jobs or batches to end.",
        "pause": "Pause jobs or batches.",
        "kill": "Kill jobs or batches, and refund their remaining balances.",
        "recover": "Recover the files that a VM could not copy back.",
        "fund": "Add energy to a job, or raise a job's or batch's dollar limit.",
        "bid": "Change a job's bid for CPU time and model calls.",
    },
    "Operating nodes": {
        "up": "Start a node, the daemon that runs submitted jobs.",
        "status": "Show a node's status.",
        "cluster": "Set up the machines of a cluster.",
        "node": "List, drain and remove cluster nodes.",
        "events": "Show a node's events.",
        "backup": "Back up a node's state database.",
        "restore": "Restore a node's state database from a backup.",
    },
    "Budgets and usage": {
        "account": "Manage the accounts that pay for a node's jobs.",
        "grant": "Manage tokens that delegate a budget of dollars or joules.",
        "prices": "Show or update the published prices of models.",
        "report": "Show or compare a batch's results, or show daily usage.",
    },
    "Auditing": {
        "audit": "Verify the signed records of a run or a node.",
        "receipt": "Verify, show and export receipts.",
        "key": "Print the node's public signing key.",
    },
    "Inference proofs": {
        "model": "Register and inspect models for inference proofs.",
        "prove": "Run a model on an input and write a proof of the result.",
        "verify": "Verify a proof without running the model.",
        "replies": "Print the model replies that sponsors paid for.",
    },
    "Writing workloads": {
        "image": "Manage VM images, or build a bootable node.",
        "examples": "List or copy the example agents, task lists and fleets.",
        "sdk": "Print the directory of the C headers for Wasm guests.",
        "guest": "Read the budget, bid and report results from inside a job.",
    },
    "Diagnostics": {
        "doctor": "Check that this machine can run and meter jobs.",
        "calibrate": "Measure this machine's energy or thermal constants.",
        "heat": "Run a simulated heat node, or show its status.",
        "lab": "Run scheduling, market and thermal experiments.",
    },
    "Help": {
        "docs": "Read the manual.",
        "explain": "Explain an error code.",
        "completion": "Print a shell completion script.",
    },
}
"""The summary of each subcommand, by its heading in `maxwell --help`.

A subcommand is the `command` of the module of its name in `maxwell.cli.commands`, which is imported
only when it runs. `_MODULES` has the modules with another name.
"""
_MODULES: Final = {
    "report": "usage_report",
    "key": "signing_key",
    "verify": "verify_proof",
    "explain": "explain_error",
}

SUBCOMMANDS: Final = {
    name: summary for group in SUBCOMMAND_GROUPS.values() for name, summary in group.items()
}

_MOST_USED: Final = {
    "Running workloads": ("run", "resume", "retry", "race", "image", "model"),
    "Reading results": ("why", "report", "logs", "audit"),
    "Using a node": ("up", "submit", "ps", "wait", "kill", "grant", "node"),
    "Getting started": ("demo", "examples", "doctor", "docs"),
}
"""The subcommands of `maxwell -h`, which are those that the guides use most."""

SUBCOMMAND_HINTS: Final = {
    "ls": "use `maxwell ps` to list a node's processes, or `ls runs` to list run directories",
    "stop": "use `maxwell kill NAME` to stop a process, or Ctrl-C or SIGTERM to stop a run",
    "rm": "use `maxwell kill NAME` to stop a process, or `rm -r runs/DIR` to delete a run",
    "start": "use `maxwell up` to start a node, or `maxwell submit` to start a process",
    "unpause": "use `maxwell resume NAME` to resume a paused job",
    "port": "use `maxwell ps` to list the published ports",
    "attach": "use `maxwell logs -f NAME` to follow a process's output",
    "inspect": "use `maxwell why NAME` for a summary, or `maxwell ps --json` for all metrics",
}
"""Hints for subcommands that users know from other tools."""


class LazyGroup(TwoLevelHelp, click.Group):
    """A click group that imports subcommands lazily and suggests fixes for typos."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        del ctx
        return list(SUBCOMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        del ctx
        if cmd_name not in SUBCOMMANDS:
            return None
        command = import_module(f"maxwell.cli.commands.{_MODULES.get(cmd_name, cmd_name)}").command
        assert isinstance(command, click.Command)
        return command

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        word = args[0] if args else ""
        if word == "help":
            if args[1:] not in ([], ["--all"], ["-a"]):
                return self.resolve_command(ctx, [*args[1:], "--help"])
            click.echo(ctx.get_help())
            ctx.exit()
        if word in SUBCOMMANDS or word.startswith("-"):
            return super().resolve_command(ctx, args)
        if word.endswith((".toml", ".wasm")):
            hint = f"did you mean `maxwell run {word}`?"
        elif word in SUBCOMMAND_HINTS:
            hint = SUBCOMMAND_HINTS[word]
        else:
            close = near_miss(word, SUBCOMMANDS)
            hint = (
                f"did you mean `maxwell {close}`?"
                if close
                else f"available subcommands: {', '.join(SUBCOMMANDS)}"
            )
        raise HintedUsage(f"unknown subcommand {word!r}", hint)

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        """Completes subcommand names without importing their modules."""
        from click.shell_completion import CompletionItem

        subcommands = [
            CompletionItem(name, help=summary)
            for name, summary in SUBCOMMANDS.items()
            if name.startswith(incomplete)
        ]
        return subcommands + click.Command.shell_complete(self, ctx, incomplete)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Lists subcommands by task in the help, without importing their modules."""
        del ctx
        write_aligned_sections(formatter, _summaries(SUBCOMMAND_GROUPS))

    def short_page(self, ctx: click.Context) -> ShortPage:
        del ctx
        return ShortPage(
            text="Start with `maxwell run -h`, or read `maxwell docs getting-started`.",
            sections=_summaries(_MOST_USED),
        )


def _summaries(groups: Mapping[str, Iterable[str]]) -> dict[str, list[tuple[str, str]]]:
    return {
        heading: [(name, SUBCOMMANDS[name]) for name in names] for heading, names in groups.items()
    }


@click.group(
    cls=LazyGroup,
    context_settings={
        "help_option_names": ["-h", "--help"],
        "max_content_width": 100,
        "show_default": True,
    },
    invoke_without_command=True,
    subcommand_metavar="SUBCOMMAND ...",
    epilog="Run `maxwell SUBCOMMAND -h` for its most used options, and "
    "`maxwell SUBCOMMAND --help` for all of them.",
)
@click.version_option(__version__, "-V", "--version", message="maxwell %(version)s")
@common_options
@click.pass_context
def program(context: click.Context) -> None:
    """Run AI agents and other untrusted programs on one budget of dollars and joules.

    Programs need no changes. They pay for their model calls, CPU time and memory, and Maxwell
    schedules them by information gained per joule. It enforces their limits, and records their
    usage in signed receipts.
    """
    if context.invoked_subcommand is None:
        print_short_page(context)


def run_command_line(arguments: Sequence[str], *, is_program: bool = False) -> int:
    """Runs a command line and turns every failure into a message and an exit code."""
    settings = Settings.from_environment()
    settings.is_program = is_program
    configure_encoding(arguments)
    select_node(None)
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
    except click.Abort, KeyboardInterrupt:
        return EXIT_INTERRUPTED
    except click.exceptions.Exit as stop:
        return stop.exit_code
    except click.ClickException as error:
        return _report_usage_error(error, arguments)
    except MaxwellError as error:
        subcommand = _subcommand_of(arguments)
        if subcommand == "exec" or not any(word.split("=")[0] == "--run" for word in arguments):
            _mention_standalone_runs(error, subcommand)
        status = _report_error(error, settings)
        # `exec` passes on its command's status, so a script could mistake ours for that. Hence
        # every failure of `exec` gives 125, except a usage error (MX1019).
        return EXIT_INTERNAL if subcommand == "exec" and error.code != "MX1019" else status
    except Exception as error:
        return _report_resource_error(error, settings) or _report_bug(error, settings)
    return code if isinstance(code, int) else 0


def _subcommand_of(arguments: Sequence[str]) -> str:
    return next((word for word in arguments if word in SUBCOMMANDS), "")


def _mention_standalone_runs(error: MaxwellError, subcommand: str) -> None:
    """Extends the hint for a missing job or node (MX2001), in case `maxwell run` has the job."""
    is_unknown_job = error.code == "MX2002" and error.message.endswith("' not found")
    if subcommand in ("exec", "cp", "pause", "resume") and (
        is_unknown_job or error.code == "MX2001"
    ):
        note = f"`maxwell {subcommand}` needs a job from `maxwell submit`, not from `maxwell run`"
        if subcommand in ("pause", "resume"):
            note += " (for a batch of `maxwell run --tasks`, pass --run DIR)"
        error.hint = f"{note}; {error.hint}" if error.hint else note


def _report_usage_error(error: click.ClickException, arguments: Sequence[str]) -> int:
    from maxwell.cli.ui.console import print_error

    message = error.format_message()
    if message.startswith("Usage: "):  # A group was invoked without a subcommand.
        click.echo(message, err=True)
        return EXIT_USAGE
    message = message.rstrip(".")
    hint = getattr(error, "hint", None)
    if isinstance(error, click.NoSuchOption):
        from maxwell.cli.options.option_hints import option_hint

        if hint := option_hint(_subcommand_of(arguments), error.option_name):
            message = f"no such option {error.option_name!r}"
    if hint is None:
        subcommand = _subcommand_of(arguments)
        hint = f"run `{' '.join(filter(None, ('maxwell', subcommand, '--help')))}` for usage"
    print_error(message[:1].lower() + message[1:], str(hint), code="MX1019")
    return EXIT_USAGE


def _report_error(error: MaxwellError, settings: Settings) -> int:
    from maxwell.cli.ui.console import print_maxwell_error

    if error.code == "MX1903":  # Standard output cannot be written.
        drop_output()
    if error.code in ADDRESS_SPACE_CODES:
        error.hint = with_limit_hint(error.hint)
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
        text = "the current directory no longer exists"
        hint = "change to an existing directory with `cd`"
    elif isinstance(error, FileNotFoundError) and "temporary directory" in message:
        code, exit_code = "MX1901", EXIT_INTERNAL
        text = "failed to find a writable temporary directory"
        hint = "free some disk space, or set TMPDIR to a writable directory"
    elif (
        isinstance(error, MemoryError)
        or (isinstance(error, OSError) and error.errno in EXHAUSTED)
        or (isinstance(error, RuntimeError) and "new thread" in message)
    ):
        code, exit_code = "MX1901", EXIT_INTERNAL
        text = f"system resources exhausted: {message or 'out of memory'}"
        hint = with_limit_hint("stop other programs, or raise the limits shown by `ulimit -a`")
    else:
        return None
    if settings.debug:
        _print_traceback()
    print_error(text, hint, code=code)
    return exit_code


def _cwd_exists() -> bool:
    try:
        os.getcwd()
    except FileNotFoundError:
        return False
    return True


def _report_bug(error: Exception, settings: Settings) -> int:
    from maxwell.cli.ui.console import print_error

    if settings.debug:
        _print_traceback()
    print_error(
        f"BUG: {type(error).__name__}: {error}",
        with_limit_hint("please report this bug; rerun with `--debug` to get a traceback"),
        code="MX1900",
    )
    return EXIT_INTERNAL


def _print_traceback() -> None:
    import traceback

    sys.stderr.write(traceback.format_exc())
