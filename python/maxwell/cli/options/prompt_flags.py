"""The prompt options that `maxwell prove` and `maxwell verify` share."""

from __future__ import annotations

import codecs
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

import click

from maxwell.errors import ProofError
from maxwell.proofs.transformers.limits import CONTEXT_LENGTH_MAX

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from maxwell.proofs.transformers.text_codec import TextCodec


def prompt_options(
    prompt_help: str, max_tokens_help: str
) -> Callable[[Callable[..., object]], Callable[..., object]]:
    """Adds `--prompt`, `--prompt-file`, `--system`, `--raw` and `--max-tokens`."""
    options = (
        click.option("--prompt", metavar="TEXT", help=prompt_help),
        click.option(
            "--prompt-file", type=click.Path(path_type=Path, allow_dash=True), metavar="FILE",
            help="Read the prompt from a text file, or from standard input if FILE is -.",
        ),
        click.option("--system", metavar="TEXT", help="System message that precedes the prompt."),
        click.option(
            "--raw", is_flag=True,
            help="Skip the chat template, and allow special tokens in the prompt.",
        ),
        click.option(
            "--max-tokens", type=click.IntRange(1, CONTEXT_LENGTH_MAX), metavar="N",
            help=max_tokens_help,
        ),
    )  # fmt: skip

    def decorate(function: Callable[..., object]) -> Callable[..., object]:
        for option in reversed(options):
            function = option(function)
        return function

    return decorate


@dataclass(frozen=True)
class PromptFlags:
    """The values of the options that `prompt_options` adds."""

    prompt: str | None
    prompt_file: Path | None
    system: str | None
    raw: bool
    max_tokens: int | None

    @property
    def has_prompt(self) -> bool:
        return self.prompt is not None or self.prompt_file is not None

    @property
    def decoder_options(self) -> dict[str, object]:
        """The options that apply only to language models, for `reject_options`."""
        return {"--system": self.system, "--raw": self.raw, "--max-tokens": self.max_tokens}

    @property
    def options(self) -> dict[str, object]:
        """All the options, for `reject_options`."""
        return {"--prompt": self.prompt, "--prompt-file": self.prompt_file} | self.decoder_options

    def read(self) -> str | None:
        """Validates the options and returns the prompt, if there is one.

        Raises:
            ProofError: MX1746 if the prompt is unreadable, empty, too large or not UTF-8.
        """
        from maxwell.proofs.transformers.text_codec import check_text

        if self.prompt is not None and self.prompt_file is not None:
            raise click.UsageError("--prompt and --prompt-file cannot be used together")
        if self.raw and self.system is not None:
            raise click.UsageError("--system and --raw cannot be used together")
        text = self.prompt if self.prompt_file is None else _read_prompt(self.prompt_file)
        if text is not None:
            check_text(text)
        elif self.raw or self.system is not None:
            raise click.UsageError(f"{'--raw' if self.raw else '--system'} requires --prompt")
        if self.system:
            check_text(self.system, "the system message")
        return text

    def encode(self, text: str, codec: TextCodec, *, is_encoder: bool) -> list[int]:
        """Returns the tokens that the model receives for a prompt."""
        if is_encoder or self.raw:
            return codec.encode(text)
        system = [] if self.system is None else [{"role": "system", "content": self.system}]
        return codec.encode_chat([*system, {"role": "user", "content": text}])


def reject_options(options: Mapping[str, object], kind: str, hint: str | None = None) -> None:
    """Raises MX1745 if any of the options, which do not apply to a `kind` of model, was given."""
    given = [name for name, value in options.items() if value is not None and value is not False]
    if given:
        raise ProofError(
            f"{', '.join(given)} cannot be used with {kind}",
            code="MX1745",
            hint=hint or f"remove {' and '.join(given)}",
        )


def _read_prompt(path: Path) -> str:
    from maxwell.proofs.transformers.text_codec import TEXT_BYTES_MAX

    try:
        if str(path) != "-":
            with path.open("rb") as file:
                data = file.read(TEXT_BYTES_MAX + 1)
        else:
            data = sys.stdin.buffer.read(TEXT_BYTES_MAX + 1) if sys.stdin else b""
    except OSError as error:
        raise ProofError(
            f"failed to read the prompt from {path}: {error.strerror or error}", code="MX1746"
        ) from error
    if len(data) > TEXT_BYTES_MAX:
        return data.decode(errors="replace")  # `check_text` reports the size.
    if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        try:
            return data.decode("utf-16")
        except UnicodeDecodeError:
            raise ProofError(
                f"{path} is not valid UTF-16", code="MX1746", hint="convert the text to UTF-8"
            ) from None
    # `check_text` reports the first invalid byte.
    return data.decode("utf-8-sig", errors="surrogateescape")
