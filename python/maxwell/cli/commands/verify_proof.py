"""`maxwell verify`: checks a proof without running the model."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from maxwell.cli.commands.prove import parse_hex
from maxwell.cli.options.help_layout import Command
from maxwell.cli.options.output_flags import Settings, common_options
from maxwell.cli.options.prompt_flags import PromptFlags, prompt_options, reject_options
from maxwell.cli.ui.console import print_maxwell_error, print_note
from maxwell.cli.ui.step_progress import Stages
from maxwell.errors import ProofError
from maxwell.proofs.transformers.catalog import check_hub_digest, hub_digests, load_catalog
from maxwell.proofs.transformers.hub_files import HUB_PREFIX

if TYPE_CHECKING:
    from maxwell.proofs.proof import Proof
    from maxwell.proofs.transformers.proof import TransformerProof

EXIT_REFUSED: Final = 1


@click.command(cls=Command)
@click.argument("proof", metavar="PROOF", type=click.Path(path_type=Path))
@click.option(
    "--model", metavar="DIGEST|NAME", required=True,
    help="Expected model: a digest, hf:OWNER/NAME from `maxwell model catalog`, or a name in the "
    "local store. A name also accepts every model registered under it.",
)  # fmt: skip
@click.option(
    "--context",
    metavar="HEX",
    default="",
    show_default=False,
    help="Context bytes that the proof must be bound to.",
)
@prompt_options(
    "Also verify that the proof was created for this prompt.",
    "Also verify that the reply had this token limit.",
)
@click.option(
    "--input", "x", type=click.Path(path_type=Path), metavar="X.npy",
    help="Also verify that the proof was created for this input.",
)  # fmt: skip
@click.option(
    "--opening", type=click.Path(path_type=Path), metavar="FILE",
    help="Secret for a hidden input, as written by `maxwell prove --hide-input`.",
)  # fmt: skip
@click.option("--json", is_flag=True, help="Print as JSON.")
@common_options
@click.pass_obj
def command(
    settings: Settings,
    *,
    proof: Path,
    model: str,
    context: str,
    prompt: str | None,
    prompt_file: Path | None,
    system: str | None,
    raw: bool,
    max_tokens: int | None,
    x: Path | None,
    opening: Path | None,
    json: bool,
) -> int:
    """Verify a proof and print the proven output.

    Verification does not need the weights and does not run the model. Exits with code 1 if the
    proof is invalid or does not match --prompt, --max-tokens or --input. For a language model,
    prints the prompt, the reply, the stop reason and the token limit. If the proof hides its input,
    prints the input commitment.

    \b
    Examples:
      maxwell verify result.proof --model $DIGEST
      maxwell verify result.proof --model $DIGEST --input x.npy
      maxwell verify reply.proof --model hf:openai-community/gpt2 --prompt "One, two,"
    """  # noqa: D301 - click's no-rewrap marker needs a non-raw string
    if opening is not None and x is None:
        raise click.UsageError("--opening requires --input")
    from maxwell.proofs import proof_file

    flags = PromptFlags(prompt, prompt_file, system, raw, max_tokens)
    bound_to = parse_hex(context, "--context")
    model = model.strip()
    trusted = _find_digests(model)
    try:
        file_format, fields = proof_file.decode(proof_file.read_bytes(proof), proof)
        if file_format in proof_file.TRANSFORMER_FORMATS:
            from maxwell.cli.commands.verify_transformer import report_transformer
            from maxwell.proofs.transformers.proof import TransformerProof

            reject_options({"--input": x}, "a transformer's proof", "use --prompt")
            parsed = TransformerProof.from_fields(file_format, fields, proof)
            if model.startswith(HUB_PREFIX):
                check_hub_digest(model, parsed.digest)
            stages = _verify(settings, parsed, trusted, bound_to)
            report_transformer(settings, stages, parsed, flags, json=json)
        else:
            from maxwell.proofs.proof import Proof

            reject_options(flags.options, "an ONNX model's proof", "use --input")
            loaded = Proof.from_fields(fields, proof)
            stages = _verify(settings, loaded, trusted, bound_to)
            _report_network(settings, stages, loaded, x=x, opening=opening, json=json)
    except ProofError as error:
        if error.code != "MX1706":  # That code means that the proof was checked, and is invalid.
            raise
        print_maxwell_error(error)
        return EXIT_REFUSED
    return 0


def _find_digests(model: str) -> list[str]:
    if len(model) == 64 and all(c in "0123456789abcdef" for c in model.lower()):
        return [model]
    if model.startswith(HUB_PREFIX):
        return hub_digests(model)
    from maxwell.proofs.model_store import ModelStore

    try:
        return ModelStore().find_all(model)
    except ProofError as error:
        if error.code == "MX1707":
            error.hint = load_catalog().suggest(model) or error.hint
        raise


def _verify(
    settings: Settings, proof: Proof | TransformerProof, trusted: list[str], context: bytes
) -> Stages:
    """Verifies a proof against any of the trusted digests, and returns the timed stages."""
    stages = Stages(settings)
    with stages.stage("verify", "verifying"):
        is_variant = len(trusted) > 1 and proof.digest in trusted
        proof.verify(proof.digest if is_variant else trusted[0], context=context)
    return stages


def _report_network(
    settings: Settings,
    stages: Stages,
    loaded: Proof,
    *,
    x: Path | None,
    opening: Path | None,
    json: bool,
) -> None:
    """Checks the input of a verified ONNX proof and prints its output."""
    import numpy as np

    from maxwell.proofs.input_commitment_secret import InputOpening
    from maxwell.proofs.npy_reader import load_array

    if x is not None:
        secret = None if opening is None else InputOpening.load(opening)
        loaded.check_input(load_array(x), secret)
    output = loaded.output_ints if loaded.network is None else loaded.result
    if json:
        import msgspec

        shown = {
            "schema": "maxwell.verification/1",
            "ok": True,
            "model": loaded.digest,
            "hiding": loaded.hiding,
            "security": loaded.security,
            "batch": loaded.batch,
            "input_commitment": loaded.input_commitment.hex() or None,
            "input_checked": x is not None,
            "output": loaded.output_ints.tolist(),
            "result": None if loaded.network is None else loaded.result.tolist(),
            "took_ns": str(stages.took_ns["verify"]),
        }
        click.echo(msgspec.json.encode(shown))
        return
    click.echo(np.array2string(output, precision=6, threshold=1_000, max_line_width=100))
    if not settings.quiet:
        name = loaded.digest if loaded.network is None else loaded.network.name
        if loaded.hides_input:
            print_note(f"input hidden; commitment {loaded.input_commitment.hex()}")
        if x is not None:
            print_note(f"input matches {x}")
        else:
            print_note("the input was not compared with an expected input; check it with --input")
        took_ms = stages.took_ns["verify"] / 1e6
        print_note(
            f"verified output of {name}: {loaded.security} bits of security, {took_ms:,.1f} ms"
        )
