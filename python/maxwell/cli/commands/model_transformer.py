"""`maxwell model register` and `maxwell model inspect` for transformers."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from maxwell.cli.commands.model import print_proofs_left
from maxwell.cli.ui import transformer_inspect_output as output
from maxwell.cli.ui.console import print_data, print_json, print_note, print_warning
from maxwell.cli.ui.step_progress import Stages
from maxwell.proofs.model_store import ModelStore
from maxwell.proofs.openings import TOTAL_TRANSFORMER_DEFAULT
from maxwell.proofs.transformers.hub_files import HUB_PREFIX
from maxwell.proofs.transformers.model import TransformerModel
from maxwell.proofs.transformers.registration import find_source, is_source, source_name
from maxwell.units import format_bytes

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.cli.options.output_flags import Settings


def import_progress(settings: Settings, show_step: Callable[[str], None]) -> Callable[[str], None]:
    """Shows the importer's steps as progress, and its notes as lines that stay on the screen."""

    def report(message: str) -> None:
        from maxwell.proofs.transformers.importer import Remark

        text = message[:1].lower() + message[1:]
        if not isinstance(message, Remark):
            show_step(text)
        elif message.kind == "Warning":
            print_warning(message.text)
        elif not settings.quiet:
            print_note(text)

    return report


def register_transformer(
    settings: Settings, source: str, *, zk: bool, openings: int | None, security: int
) -> TransformerModel:
    """Registers a checkpoint, and reports its progress and disk use on stderr."""
    if openings is not None and not zk:
        raise click.UsageError("--openings requires --zk")
    with Stages(settings).stage("register", f"importing {source}") as progress:
        model = TransformerModel.register(
            source,
            hiding=zk,
            openings=openings or TOTAL_TRANSFORMER_DEFAULT,
            security=security,
            progress=import_progress(settings, progress),
        )
    if not settings.quiet:
        size = format_bytes(model.files.disk_bytes())
        print_note(f"registered {model.name}: {size} in {model.files.directory}")
        if source.startswith(HUB_PREFIX):
            print_note(f"checkpoint: {model.files.about.checkpoints[-1]}")
        if (first := find_source(ModelStore(), source)) not in (None, model.digest):
            print_note(
                f"{source_name(source)} still selects {first!s:.16}, which was registered first; "
                "select this variant by its digest"
            )
        print_proofs_left(model.proofs_left)
    return model


def inspect_transformer(store: ModelStore, reference: str, *, json: bool) -> None:
    """Describes a registered model, or else a checkpoint."""
    digest = reference
    if is_source(reference):
        digest = find_source(store, reference)
    if digest is None:
        data = output.inspect_checkpoint(reference)
    else:
        data = output.inspect_stored(TransformerModel.stored(digest, store))
    if json:
        print_json(data)
    else:
        print_data(output.inspection_view(data))
