"""`maxwell verify`: checks a proof without running the model."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import click

from maxwell.cli.commands.prove import parse_hex
from maxwell.cli.options.output_flags import Settings, common_options
from maxwell.cli.ui.console import print_maxwell_error, print_note
from maxwell.cli.ui.stage_progress import Stages
from maxwell.errors import ProofError

EXIT_REFUSED: Final = 1


@click.command()
@click.argument("proof", metavar="PROOF", type=click.Path(path_type=Path))
@click.option(
    "--model", metavar="DIGEST|NAME", required=True,
    help="Expected model: a digest, or the name of a model in the local store.",
)  # fmt: skip
@click.option(
    "--context", metavar="HEX", default="", help="Context bytes that the proof must be bound to."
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
    x: Path | None,
    opening: Path | None,
    json: bool,
) -> int:
    """Verify a proof and print the proven output.

    Verification does not need the weights and does not run the model. Exits with code 1 if the
    proof is invalid or does not match --input. If the proof hides its input, prints the input
    commitment.

    \b
    Examples:
      maxwell verify result.proof --model $DIGEST
      maxwell verify result.proof --model $DIGEST --input x.npy
    """  # noqa: D301 - click's no-rewrap marker needs a non-raw string
    if opening is not None and x is None:
        raise click.UsageError("--opening requires --input")
    import numpy as np

    from maxwell.proofs.input_commitment_secret import InputOpening
    from maxwell.proofs.model_store import ModelStore
    from maxwell.proofs.npy_reader import load_array
    from maxwell.proofs.proof import Proof

    stages = Stages(settings)
    bound_to = parse_hex(context, "--context")
    store = ModelStore()
    is_digest = len(model) == 64 and all(c in "0123456789abcdef" for c in model.lower())
    expected = model if is_digest else store.find(model)
    try:
        loaded = Proof.load(proof, store)
        with stages.stage("verify", "verifying"):
            loaded.verify(expected, context=bound_to)
            if x is not None:
                secret = None if opening is None else InputOpening.load(opening)
                loaded.check_input(load_array(x), secret)
    except ProofError as error:
        if error.code != "MX1706":
            raise
        print_maxwell_error(error)
        return EXIT_REFUSED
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
        return 0
    click.echo(np.array2string(output, precision=6, threshold=1_000, max_line_width=100))
    if not settings.quiet:
        name = loaded.digest if loaded.network is None else loaded.network.name
        if loaded.hides_input:
            print_note(f"input hidden; commitment {loaded.input_commitment.hex()}")
        if x is not None:
            print_note(f"input matches {x}")
        took_ms = stages.took_ns["verify"] / 1e6
        print_note(
            f"verified output of {name}: {loaded.security} bits of security, {took_ms:,.1f} ms"
        )
    return 0
