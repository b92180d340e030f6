"""`maxwell prove`: runs a model on an input and writes the proof."""

from __future__ import annotations

import hashlib
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from maxwell.cli.commands.model import (
    ImportFlags,
    import_model,
    import_options,
    is_onnx_file,
    is_transformer,
    print_proofs_left,
    security_option,
)
from maxwell.cli.options.help_layout import Command
from maxwell.cli.options.output_flags import Settings, common_options
from maxwell.cli.options.prompt_flags import PromptFlags, prompt_options, reject_options
from maxwell.cli.ui.console import print_note
from maxwell.cli.ui.step_progress import Stages
from maxwell.errors import ProofError

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import NDArray

    from maxwell.proofs.proof import Proof
    from maxwell.proofs.prover import Model


@click.command(cls=Command)
@click.argument("model", metavar="MODEL")
@click.argument("x", metavar="[X.npy]", type=click.Path(path_type=Path), required=False)
@prompt_options(
    "Prompt for a language model, or the text for an encoder to embed.",
    "Maximum length of the reply.  [default: 64]",
)
@click.option(
    "-o", "--out", type=click.Path(path_type=Path), metavar="FILE",
    help="Output file for the proof; required with X.npy.  [default: a new reply.proof or "
    "embedding.proof]",
)  # fmt: skip
@click.option(
    "--zk", is_flag=True, help="Create a zero-knowledge proof, which hides weights and activations."
)
@security_option(default=None)
@click.option(
    "--hide-input", is_flag=True,
    help="Replace the input in the proof with a commitment. Requires --zk and an ONNX model.",
)  # fmt: skip
@click.option(
    "--opening", type=click.Path(path_type=Path), metavar="FILE",
    help="Output file for the secret that links the proof to its hidden input.  [default: --out "
    "with .opening appended]",
)  # fmt: skip
@click.option(
    "--context",
    metavar="HEX",
    default="",
    show_default=False,
    help="Bind the proof to these bytes, such as a nonce.",
)
@click.option("--temperature", type=float, hidden=True, help="Not supported, unless it is 0.")
@click.option("--top-p", type=float, hidden=True, help="Not supported.")
@click.option("--top-k", type=int, hidden=True, help="Not supported.")
@click.option("--sample-layers", is_flag=False, flag_value="", hidden=True, help="Not supported.")
@import_options
@click.option("--json", is_flag=True, help="Print as JSON.")
@common_options
@click.pass_obj
def command(
    settings: Settings,
    *,
    model: str,
    x: Path | None,
    prompt: str | None,
    prompt_file: Path | None,
    system: str | None,
    raw: bool,
    max_tokens: int | None,
    temperature: float | None,
    top_p: float | None,
    top_k: int | None,
    sample_layers: str | None,
    out: Path | None,
    zk: bool,
    security: int | None,
    hide_input: bool,
    opening: Path | None,
    context: str,
    json: bool,
    **imports: Any,  # noqa: ANN401 - `ImportFlags` has the types
) -> int:
    """Run a model on an input and write a proof of the result.

    MODEL is the digest or name of a registered model, an ONNX file, hf:OWNER/NAME or a checkpoint
    directory. A registered model uses the settings it was registered with: --security is a
    minimum for an ONNX model, and must match a transformer's level exactly. Any other model is
    registered first, at the level set by --security (100 bits by default).

    A language model generates a reply to --prompt by greedy decoding, using its chat template if it
    has one. An encoder computes the prompt's embedding. An ONNX model reads one input or a batch
    from X.npy. Floating-point values are quantised, and integers are treated as already quantised.

    With --zk, the proof reveals nothing about the weights and activations beyond what the input and
    output imply. A model registered with --zk always produces zero-knowledge proofs.

    With --hide-input, the proof contains a commitment instead of the input. Keep the --opening
    file: `maxwell verify --input` needs it to confirm which input was used.

    \b
    Examples:
      maxwell prove hf:openai-community/gpt2 --prompt "The capital of France is"
      maxwell prove model.onnx x.npy -o result.proof
      maxwell prove model.onnx x.npy -o result.proof --zk --hide-input
    """  # noqa: D301 - click's no-rewrap marker needs a non-raw string
    flags = PromptFlags(prompt, prompt_file, system, raw, max_tokens)
    import_flags = ImportFlags(**imports)
    bound_to = parse_hex(context, "--context")
    sampling = {"--temperature": temperature or None, "--top-p": top_p, "--top-k": top_k}
    _reject_unsupported(sampling, sample_layers=sample_layers is not None)
    if is_transformer(model):
        from maxwell.cli.commands.prove_transformer import prove_transformer

        if hide_input:
            raise ProofError(
                "hidden prompts (--hide-input) are not supported for transformers",
                code="MX1745",
                hint="the prompt and the reply are always public; --zk hides only the weights and "
                "activations",
            )
        reject_options(import_flags.options | {"--opening": opening}, "a transformer")
        hint = "pass text with --prompt or --prompt-file"
        reject_options({f"the argument {str(x)!r:.60}": x}, "a transformer", hint)
        if not flags.has_prompt:
            raise click.UsageError("a transformer requires --prompt or --prompt-file")
        return prove_transformer(
            settings, model, flags, out=out, zk=zk, security=security, context=bound_to, json=json
        )
    reject_options(
        flags.options,
        "an ONNX model",
        "pass an X.npy file; transformers are imported from hf:OWNER/NAME or a directory, not from "
        "ONNX",
    )
    if x is None or out is None:
        raise click.UsageError(f"an ONNX model requires {'X.npy' if x is None else '--out'}")
    from maxwell.proofs.npy_reader import load_array

    if opening is not None and not hide_input:
        raise click.UsageError("--opening requires --hide-input")
    if opening == out:
        raise click.UsageError("--opening and --out must be different files")
    secret = opening or out.with_name(out.name + ".opening")
    if hide_input and opening is None:
        _check_default_opening_path(secret)
    stages = Stages(settings)
    data = load_array(x)
    registered = _resolve_model(
        stages, model, data, import_flags, zk=zk, security=security, hide_input=hide_input
    )
    network = registered.network
    with stages.stage("prove", f"proving {network.proof_model.macs():,} multiplications"):
        proof = registered.prove(data, context=bound_to, hide_input=hide_input)
    _save(proof, out, secret)
    if json:
        import msgspec

        shown = {
            "schema": "maxwell.proof/1",
            "model": proof.digest,
            "batch": proof.batch,
            "output": proof.output_ints.tolist(),
            "result": proof.result.tolist(),
            "proof_bytes": len(proof.proof),
            "hiding": proof.hiding,
            "security": proof.security,
            "input_commitment": proof.input_commitment.hex() or None,
            "proofs_left": registered.proofs_left,
            "took_ns": {name: str(ns) for name, ns in stages.took_ns.items()},
        }
        click.echo(msgspec.json.encode(shown))
        return 0
    import numpy as np

    click.echo(np.array2string(proof.result, precision=6, threshold=1_000, max_line_width=100))
    if not settings.quiet:
        took = stages.took_ns["prove"] / 1e6
        print_note(
            f"wrote {out}: {len(proof.proof):,}-byte proof, {proof.security} bits of security, "
            f"{took:,.0f} ms"
        )
        print_note(f"model {proof.digest}")
        print_proofs_left(registered.proofs_left)
        if proof.hides_input:
            print_note(f"input hidden; commitment {proof.input_commitment.hex()}")
            print_note(f"keep {secret} private: it is required to confirm which input was used")
    return 0


def _reject_unsupported(sampling: dict[str, float | None], *, sample_layers: bool) -> None:
    """Raises MX1745 for the kinds of proof that users may expect but Maxwell does not offer."""
    if given := [name for name, value in sampling.items() if value is not None]:
        raise ProofError(
            f"proofs of non-greedy decoding ({', '.join(given)}) are not supported",
            code="MX1745",
            hint=f"remove {' and '.join(given)} to prove the most likely token at each step",
        )
    if sample_layers:
        raise ProofError(
            "per-layer sampling (--sample-layers) is not supported",
            code="MX1745",
            hint="one forged layer can choose the reply, so a proof always covers every layer; "
            "to reduce the cost, prove a random fraction of replies",
        )


def _check_default_opening_path(secret: Path) -> None:
    """Raises `ProofError` (MX1700) if the default path of `--opening` holds an unrelated file."""
    from maxwell.proofs.input_commitment_secret import InputOpening

    try:
        if secret.is_file() and secret.stat().st_size:
            InputOpening.load(secret)
    except ProofError as error:
        raise ProofError(
            f"refusing to overwrite {secret}: not an input opening file",
            hint="choose another path with --opening",
        ) from error


def _save(proof: Proof, out: Path, secret: Path) -> None:
    """Saves a proof and, if present, the secret that links it to its hidden input.

    Raises:
        ProofError: MX1700 if either file cannot be written.
    """
    from maxwell.util.user_file_io import write_file

    if proof.opening is None:
        proof.save(out)
        return
    before = secret.read_bytes() if secret.is_file() else None
    # Save the opening first: without it, the proof cannot be linked to its input.
    proof.opening.save(secret)
    try:
        proof.save(out)
    except ProofError:
        if before is not None:
            write_file(secret, before, secret=True)
        raise


def _resolve_model(
    stages: Stages,
    reference: str,
    data: NDArray[np.generic],
    import_flags: ImportFlags,
    *,
    zk: bool,
    security: int | None,
    hide_input: bool,
) -> Model:
    """Looks up a registered model, or imports and registers an ONNX file.

    Args:
        data: Input to validate against the model.
        security: Minimum security of a registered model, or the level at which to register a
            file, in bits; None for any.
    """
    from maxwell.proofs.model_store import ModelStore
    from maxwell.proofs.onnx_file import read_bytes
    from maxwell.proofs.profiles import SECURITY_DEFAULT
    from maxwell.proofs.prover import Model

    store = ModelStore()
    path = Path(reference)
    digest = None
    if not is_onnx_file(reference):
        digest = store.find(reference, hiding=zk, security=security)
        store.check_settings(digest, hiding=zk, security=security)
    elif not any(import_flags):  # Reuse an earlier registration of the same file, if there is one.
        source = hashlib.sha256(read_bytes(path)).hexdigest()
        digest = store.find_source(source, hiding=zk, security=security or 0)
    hides = zk if digest is None else store.about(digest).hiding
    if hide_input and not hides:
        raise ProofError(
            "--hide-input requires a model with hidden weights",
            code="MX1717",
            hint="add --zk to register the ONNX file with hidden weights",
        )
    # Validate the input before the slow commitment step to fail early.
    if digest is not None:
        store.load(digest).to_ints(data)
        with stages.stage("commit", "committing to the weights"):
            return Model.stored(digest, store)
    network = import_model(stages, path, import_flags, hiding=zk)
    network.to_ints(data)
    with stages.stage("commit", "committing to the weights"):
        model = Model(network, hiding=zk, security=security or SECURITY_DEFAULT)
        model.save(store)
    return model


def parse_hex(text: str, option: str) -> bytes:
    try:
        return bytes.fromhex(text)
    except ValueError:
        raise click.UsageError(f"invalid value for '{option}': {text!r} is not hex") from None
