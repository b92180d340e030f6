"""Classifies the *target* of `run` or `submit` as a fleet file, a module or a command.

Click drops `--`, so `TargetCommand` first counts the words after it. The target follows `--` if
that count is one more than its arguments: `-- python x.py` has two words and one argument. Most
of the remaining code gives hints for mistakes, above all a forgotten `--`.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from maxwell.cli.options.help_layout import Command, HintedUsage
from maxwell.errors import ModuleError

if TYPE_CHECKING:
    from collections.abc import Sequence

_DASHES: Final = "maxwell.words_after_dashes"  # The key in `ctx.meta` for the number of such words.
_MODULES: Final = ("pypi:", "samples:", "cache:")
_SOFT_AMOUNT: Final = re.compile(r"--soft-limit=\$?(\d*\.?\d+) ?(?:USD)?", re.IGNORECASE)
_WASM_MAGIC: Final = b"\0asm"
_TARGET_HINT: Final = "pass a fleet file (.toml), a module (.wasm), or a command after `--`"
_HINT_WIDTH: Final = 50
"""Maximum length of a command quoted in a hint."""


class TargetCommand(Command):
    """A click command that records how many arguments follow `--`."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        after = len(args) - args.index("--") - 1 if "--" in args else 0
        ctx.meta[_DASHES] = after
        if not ctx.resilient_parsing:
            _reject_soft_amount(args[: len(args) - after])
            if after:
                _reject_spaced_list(args[: len(args) - after])
        try:
            return super().parse_args(ctx, list(args))
        except click.NoSuchOption as error:
            # After a program's name, the option is probably that program's, and `--` is missing.
            before = args[: args.index(error.option_name)] if error.option_name in args else []
            program_at = next((at for at, word in enumerate(before) if _is_program(word)), None)
            of_submit = _submit_option(ctx, error.option_name)
            if after and (of_submit is not None or error.option_name == "--replay"):
                program_at = None  # `test` is only a value in `--name test --wait -- agent`.
            if program_at is None or "--" in before:  # The option may be another subcommand's.
                if error.option_name == "--count":
                    raise HintedUsage(
                        f"{error.option_name} requires a node or a fleet file",
                        "use `maxwell submit`, or set count and parallel in a fleet file",
                    ) from error
                if error.option_name == "--replay":
                    raise HintedUsage(
                        "--replay requires --tasks, and a run with its own directory",
                        "add `--tasks FILE` to `maxwell run`; a node cannot replay",
                    ) from error
                if error.option_name in ("-i", "-t", "--interactive", "--tty"):
                    raise HintedUsage(
                        f"{error.option_name} is not an option of `maxwell {ctx.info_name}`",
                        "use `maxwell run --vm -it`, or `maxwell exec -it JOB -- COMMAND` for a "
                        "job on a node",
                    ) from error
                if of_submit is not None:
                    raise HintedUsage(
                        f"{error.option_name} is an option of `maxwell submit`, not of "
                        f"`maxwell {ctx.info_name}`",
                        "start a node with `maxwell up`, then use `maxwell submit`",
                    ) from error
                raise
            raise _missing_dashes_error(ctx, args[program_at:]) from error


class TargetArgument(click.Argument):
    """The required target. With `--image` or `--vm -t`, it defaults to the image's entry point."""

    def process_value(self, ctx: click.Context, value: object) -> object:
        # Click processes the given options before the arguments.
        given = {name for name, option in ctx.params.items() if option is True}
        has_terminal = "tty" in given and not given.isdisjoint(("vm", "emulate"))
        has_image = isinstance(ctx.params.get("image"), str)
        if self.value_is_missing(value) and (has_image or has_terminal):
            from maxwell.config.schema import ENTRY_POINT

            (value,) = ENTRY_POINT
            ctx.meta[_DASHES] = 1  # As if the user had written it after `--`.
        return super().process_value(ctx, value)


def _reject_soft_amount(options: Sequence[str]) -> None:
    """Rejects an amount after `--soft-limit`, which would be taken for the target."""
    for option in (*options, *map("=".join, pairwise(options))):
        if amount := _SOFT_AMOUNT.fullmatch(option):
            raise HintedUsage(
                "--soft-limit takes no amount; it makes the dollar limits soft",
                f"use `--spend-max {amount[1]}USD --soft-limit`, or --total-spend-max for a "
                "whole batch",
            )


def _reject_spaced_list(options: Sequence[str]) -> None:
    """Rejects a list's second value after a space, which would be taken for the target."""
    for flag, value, word in zip(options, options[1:], options[2:], strict=False):
        if flag not in ("--vary", "--discount") or word.startswith(("-", *_MODULES)):
            continue
        if not (os.path.exists(word) or word.endswith((".toml", ".wasm", ".py"))):
            values = shlex.quote(f"{value.removesuffix(',')},{word}")
            raise HintedUsage(
                f"unexpected argument {word!r} after {flag}",
                f"separate the values with commas and no spaces: `{flag} {values}`",
            )


def _submit_option(context: click.Context, flag: str) -> click.Parameter | None:
    program = context.find_root().command
    submit = program.get_command(context, "submit") if isinstance(program, click.Group) else None
    if submit is None:
        return None
    return next((parameter for parameter in submit.params if flag in parameter.opts), None)


def is_command_target(context: click.Context, target: str, args: Sequence[str]) -> bool:
    """Returns whether the target follows `--` and is not a module or fleet file.

    Raises:
        HintedUsage: An executable was given without a preceding `--`.
    """
    if context.meta.get(_DASHES) != 1 + len(args):  # The target does not follow `--`.
        if _is_program(target):
            raise _missing_dashes_error(context, (target, *args))
        return False
    if target.endswith((".toml", ".wasm")) or target.startswith(_MODULES):
        return False
    try:
        with Path(target).open("rb") as file:
            return file.read(len(_WASM_MAGIC)) != _WASM_MAGIC
    except OSError:
        return True


def _missing_dashes_error(context: click.Context, words: Sequence[str]) -> HintedUsage:
    command_line = shlex.join(words)
    shown = command_line if len(command_line) <= _HINT_WIDTH else f"{shlex.quote(words[0])} …"
    return HintedUsage(
        f"missing `--` before the command {words[0]}",
        f"use `maxwell {context.info_name} [OPTIONS] -- {shown}`",
    )


def _is_program(target: str) -> bool:
    """Returns whether the target is an executable, not a module, fleet or .py file."""
    if target.endswith((".toml", ".wasm", ".py")) or target.startswith(_MODULES):
        return False
    if not Path(target).is_file():
        return "/" not in target and shutil.which(target) is not None
    try:
        with Path(target).open("rb") as file:
            first = file.readline(256)
    except OSError:
        return False
    # A fleet file may have a `maxwell` shebang.
    return first.startswith(b"\x7fELF") or (
        first.startswith(b"#!") and b"maxwell" not in first and os.access(target, os.X_OK)
    )


def is_fleet(target: str) -> bool:
    """Distinguishes a fleet file from a module by name, then by magic bytes.

    Raises:
        ModuleError: MX1101 if the name is ambiguous and the file is unreadable.
    """
    if target.endswith(".toml"):
        return True
    if target.endswith(".wasm") or target.startswith(_MODULES):
        return False
    try:
        if Path(target).exists() and not Path(target).is_file():
            raise ModuleError(
                f"not a regular file: {target}",
                code="MX1101",
                hint=_TARGET_HINT,
            )
        with Path(target).open("rb") as file:
            return file.read(len(_WASM_MAGIC)) != _WASM_MAGIC
    except OSError as error:
        raise ModuleError(
            f"failed to read {target}: {error.strerror}",
            code="MX1101",
            hint=_TARGET_HINT,
        ) from error
