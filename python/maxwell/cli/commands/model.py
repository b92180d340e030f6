"""`maxwell model`: registers, inspects and removes models for inference proofs.

Registering *commits* to the weights, which yields the digest that verifiers trust. A *hiding*
commitment (`--zk`) keeps the weights secret for a limited number of *openings*, which proofs use up
until `refresh` renews it. Transformers are handled in `model_transformer`, and ONNX models here.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import click

from maxwell.cli.commands import model_catalog
from maxwell.cli.options.help_layout import Command
from maxwell.cli.options.output_flags import Settings, common_options
from maxwell.cli.options.prompt_flags import reject_options
from maxwell.cli.ui.console import (
    print_data,
    print_hint,
    print_json,
    print_maxwell_error,
    print_note,
    print_warning,
    printable,
)
from maxwell.cli.ui.step_progress import Stages
from maxwell.errors import ProofError
from maxwell.proofs.openings import (
    TOTAL_DEFAULT,
    TOTAL_TRANSFORMER_DEFAULT,
    format_proofs_left,
    proofs_left,
)
from maxwell.proofs.profiles import SECURITY_DEFAULT, SECURITY_LEVELS
from maxwell.units import format_bytes

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.proofs.importer import Network


@click.group()
@common_options
def command() -> None:
    """Register and inspect models for inference proofs."""


def import_options(function: Callable[..., object]) -> Callable[..., object]:
    for option in (
        click.option(
            "--calibration", type=click.Path(path_type=Path), metavar="X.npy",
            help="Sample inputs, used to derive quantisation scales that the model lacks.",
        ),
        click.option(
            "--percentile", type=click.FloatRange(50, 100), metavar="P",
            help="Derive quantisation scales from this percentile of magnitudes instead of the "
            "maximum.",
        ),
        click.option(
            "--per-tensor", is_flag=True,
            help="Use one quantisation scale per weight tensor instead of one per channel.",
        ),
        click.option(
            "--rescale-dead-channels", is_flag=True,
            help="Rescale near-zero channels even if the model imports without it. Can change the "
            "digest.",
        ),
    ):  # fmt: skip
        function = option(function)
    return function


class ImportFlags(NamedTuple):
    """The values of `import_options`."""

    calibration: Path | None
    percentile: float | None
    per_tensor: bool
    rescale_dead_channels: bool

    @property
    def options(self) -> dict[str, object]:
        """The values by flag, for `reject_options`."""
        return {f"--{name.replace('_', '-')}": value for name, value in self._asdict().items()}


def security_option(
    *, default: int | None
) -> Callable[[Callable[..., object]], Callable[..., object]]:
    return click.option(
        "--security", type=click.Choice(SECURITY_LEVELS), default=default,
        help="Security level in bits. A false claim is accepted with a probability of at most "
        "2^-bits.",
    )  # fmt: skip


def print_proofs_left(count: int | None) -> None:
    """Prints how many proofs a commitment to hidden weights allows; nothing for public weights."""
    if count is not None:
        print_note(f"weights hidden; {format_proofs_left(count)} before a refresh")


def is_onnx_file(reference: str) -> bool:
    """Returns whether a MODEL argument names a file instead of a stored model."""
    return reference.endswith(".onnx") or Path(reference).is_file()


def is_transformer(reference: str) -> bool:
    """Returns whether MODEL is a transformer; raises MX1707 for an unknown name or digest."""
    from maxwell.proofs.model_store import ModelStore
    from maxwell.proofs.transformers.registration import is_source

    if is_source(reference):
        return True
    store = ModelStore()
    return not is_onnx_file(reference) and store.is_transformer(store.find_all(reference)[0])


def import_model(
    stages: Stages, file: Path, flags: ImportFlags, *, hiding: bool = False
) -> Network:
    from maxwell.proofs.importer import STANDARD, load_onnx
    from maxwell.proofs.npy_reader import load_array
    from maxwell.proofs.quantisation_calibration import Options

    options = Options(
        method="minmax" if flags.percentile is None else "percentile",
        percentile=99.99 if flags.percentile is None else flags.percentile,
        per_channel=not flags.per_tensor,
        rescale_dead_channels=flags.rescale_dead_channels,
        hiding=hiding,
    )
    samples = None if flags.calibration is None else load_array(flags.calibration)
    with stages.stage("import", f"importing {file}"):
        network = load_onnx(
            file,
            calibration=None if samples is None else samples.astype("float64"),
            options=options,
        )
    if network.calibration.startswith(STANDARD):
        print_warning(
            f"{file}: quantisation scales are based on {network.calibration}, which may reduce "
            "accuracy"
        )
        print_hint("pass real sample inputs with --calibration X.npy")
    for operation in network.imprecise_operations:
        print_warning(f"{file}: {operation} has near-zero channels with inaccurate outputs")
    if network.imprecise_operations:
        print_hint("pass --rescale-dead-channels to correct them; this changes the digest")
    return network


@command.command(cls=Command)
@click.argument("file", metavar="hf:OWNER/NAME|DIRECTORY|MODEL.onnx", type=click.Path())
@import_options
@click.option(
    "--zk", is_flag=True, help="Register for zero-knowledge proofs, which hide the weights."
)
@click.option(
    "--openings", type=click.IntRange(3, 256), metavar="N",
    help="With --zk, the number of times that proofs can open the weight commitment. Higher "
    "values allow more proofs, but make each proof larger.  "
    f"[default: {TOTAL_TRANSFORMER_DEFAULT} for transformers, {TOTAL_DEFAULT} for ONNX models]",
)  # fmt: skip
@security_option(default=SECURITY_DEFAULT)
@click.option("--json", is_flag=True, help="Print as JSON.")
@common_options
@click.pass_obj
def register(
    settings: Settings,
    *,
    file: str,
    zk: bool,
    openings: int | None,
    security: int,
    json: bool,
    **imports: Any,  # noqa: ANN401 - `ImportFlags` has the types
) -> int:
    """Import a model and add it to the local store.

    Imports a BERT, GPT-2 or Llama checkpoint from the Hugging Face Hub or a directory, or a dense
    or convolutional network from an ONNX file.

    Commits to the weights and prints the model's digest, which verifiers use to check proofs. With
    --zk, the commitment supports a limited number of proofs and depends on a secret, which is
    stored in a file that only you can read.
    """
    from maxwell.proofs.prover import Model
    from maxwell.proofs.transformers.hub_files import HUB_PREFIX

    path, flags = Path(file), ImportFlags(**imports)
    if file.startswith(HUB_PREFIX) or path.is_dir():
        from maxwell.cli.commands.model_transformer import register_transformer

        reject_options(flags.options, "a transformer")
        model = register_transformer(settings, file, zk=zk, openings=openings, security=security)
        directory, agreement = model.files.directory, {"agreement": model.agreement}
    else:
        _check_model_file(file)
        stages = Stages(settings)
        network = import_model(stages, path, flags, hiding=zk)
        weights = sum(0 if w is None else w.size for w in network.proof_model.weights)
        with stages.stage("commit", f"committing to {weights:,} weights"):
            model = Model(network, hiding=zk, openings=openings or TOTAL_DEFAULT, security=security)
        directory, agreement = model.save(), {}
    if json:
        import msgspec

        about = {
            "digest": model.digest,
            "folder": str(directory),
            "hiding": zk,
            "security": security,
            "proofs_left": model.proofs_left,
        }
        click.echo(msgspec.json.encode({"schema": "maxwell.model/1", **about, **agreement}))
    else:
        click.echo(model.digest)
    return 0


def _check_model_file(file: str) -> None:
    """Explains two common mistakes, which the ONNX importer would report as unreadable files."""
    if file.endswith(".safetensors"):
        hint = "pass the directory that contains it, with config.json and tokenizer.json"
        raise ProofError(f"{file} is only part of a checkpoint", code="MX1701", hint=hint)
    if re.fullmatch(r"\w[\w.-]*/[\w.-]+(?<!\.onnx)", file) and not Path(file).exists():
        hint = f"for a model on the Hugging Face Hub, write hf:{file}"
        raise ProofError(f"failed to read {file}: no such file", code="MX1701", hint=hint)


@command.command()
@click.argument("model", metavar="DIGEST|NAME")
@click.option("--json", is_flag=True, help="Print as JSON.")
@common_options
@click.pass_obj
def refresh(settings: Settings, *, model: str, json: bool) -> int:
    """Renew the commitment of a model with hidden weights.

    Use this when a model registered with --zk has no proofs left. The new commitment uses fresh
    randomness, and the digest does not change. Later proofs also prove that the weights are
    unchanged, so each refresh makes them larger.
    """
    from maxwell.proofs.model_store import ModelStore
    from maxwell.proofs.prover import Model
    from maxwell.proofs.transformers.model import TransformerModel

    store = ModelStore()
    stages = Stages(settings)
    digest = store.find(model, hiding=True)
    with stages.stage("commit", "committing to the weights again"):
        kind = TransformerModel if store.is_transformer(digest) else Model
        registered = kind.stored(digest, store)
        registered.refresh()
    if json:
        import msgspec

        about = {
            "digest": digest,
            "hiding": True,
            "security": registered.security,
            "proofs_left": registered.proofs_left,
        }
        click.echo(msgspec.json.encode({"schema": "maxwell.model/1", **about}))
    else:
        click.echo(digest)
        if not settings.quiet:
            print_proofs_left(registered.proofs_left)
    return 0


@command.command()
@click.argument("file", metavar="MODEL")
@import_options
@click.option("--json", is_flag=True, help="Print as JSON.")
@common_options
@click.pass_obj
def inspect(
    settings: Settings,
    *,
    file: str,
    json: bool,
    **imports: Any,  # noqa: ANN401 - `ImportFlags` has the types
) -> int:
    """Show a model's structure and digest.

    MODEL is a digest, a name, an ONNX file, hf:OWNER/NAME or a checkpoint directory. For an ONNX
    model, lists its operations, tensor shapes, static value bounds and number of multiplications.
    For a transformer that is not registered, checks that it is supported without downloading its
    weights.
    """
    from maxwell.cli.ui.model_inspect_output import inspection, inspection_view
    from maxwell.proofs import native_backend
    from maxwell.proofs.model_store import ModelStore

    store, flags = ModelStore(), ImportFlags(**imports)
    if is_transformer(file):
        from maxwell.cli.commands.model_transformer import inspect_transformer

        reject_options(flags.options, "a transformer")
        inspect_transformer(store, file, json=json)
        return 0
    if is_onnx_file(file):
        stages = Stages(settings)
        network = import_model(stages, Path(file), flags)
        with stages.stage("commit", "committing to the weights"):
            registered = native_backend.register(network.proof_model)
        digest, header, openings = registered.digest.hex(), registered.header, None
    else:
        digest = store.find(file)
        network = store.load(digest)
        header = store.header(digest)
        openings = store.openings(digest)
    data = inspection(network, digest, header, openings)
    if json:
        print_json(data)
    else:
        print_data(inspection_view(data))
    return 0


@command.command("ls")
@click.option("--json", is_flag=True, help="Print as JSON.")
@common_options
@click.pass_obj
def list_models(settings: Settings, *, json: bool) -> int:
    """List the models in the local store."""
    from rich.cells import cell_len, set_cell_size

    from maxwell.proofs.model_store import ModelMetadata, ModelStore

    store = ModelStore()
    found = {digest: store.metadata(digest) for digest in store.digests()}
    if json:
        import msgspec

        click.echo(msgspec.json.encode({"schema": "maxwell.models/1", "models": found}))
        return 0
    if not found:
        if not settings.quiet:
            print_hint("register a model with `maxwell model register`")
        return 0
    rows = [("DIGEST", "NAME", "MODEL", "SIZE", "SECURITY", "")]
    for digest, about in found.items():
        kind = ""
        if about.hiding:
            openings = store.openings(digest)
            left = "unknown left" if openings is None else format_proofs_left(proofs_left(openings))
            kind = f"weights hidden, {left}"
        bits = f"{store.security(digest)} bits"
        if isinstance(about, ModelMetadata):
            size = f"{about.macs:,} multiplications"
        else:
            size = f"{about.family}, {about.parameters:,} weights"
        disk = format_bytes(store.disk_bytes(digest))
        rows.append((digest[:16], printable(about.name), printable(size), disk, bits, kind))
    # A Rich table would truncate cells to fit the terminal.
    widths = [max(map(cell_len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        click.echo("  ".join(map(set_cell_size, row, widths, strict=True)).rstrip())
    return 0


@command.command()
@click.argument("models", nargs=-1, required=True, metavar="DIGEST|NAME...")
@click.option("-f", "--force", is_flag=True, help="Remove a model even if it hides its weights.")
@click.option("--json", is_flag=True, help="Print as JSON.")
@common_options
@click.pass_obj
def rm(settings: Settings, *, models: tuple[str, ...], force: bool, json: bool) -> int:
    """Remove models from the local store.

    Existing proofs remain valid, but jobs that use a removed model fail. The model's source and the
    Hugging Face cache are not changed. A model registered with --zk requires --force, because its
    secret cannot be recreated and no further proofs can be made for its digest.
    """
    from maxwell.proofs.model_store import ModelStore, ambiguity_error

    store = ModelStore()
    removed: list[dict[str, object]] = []
    code = 0
    for model in dict.fromkeys(models):
        try:
            digest, *others = store.find_all(model)
            if others:
                raise ambiguity_error(model, [digest, *others])
            size = store.remove(digest, force=force)
        except ProofError as error:
            print_maxwell_error(error)
            code = error.exit_code
            continue
        removed.append({"digest": digest, "freed_bytes": size})
        if not (json or settings.quiet):
            print_note(f"removed {digest[:16]}: freed {format_bytes(size)}")
    if json:
        import msgspec

        click.echo(msgspec.json.encode({"schema": "maxwell.model-removal/1", "removed": removed}))
    return code


command.add_command(model_catalog.command)
