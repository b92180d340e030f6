"""JSON and table output of `maxwell model inspect` for transformers."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.cli.ui.console import labelled_grid, printable
from maxwell.proofs.openings import format_proofs_left
from maxwell.proofs.profiles import Profile
from maxwell.proofs.transformers.agreement import Agreement  # noqa: TC001 (msgspec reads it)
from maxwell.proofs.transformers.manifest import ModelSummary
from maxwell.proofs.transformers.proof_memory import provable_lengths
from maxwell.units import format_bytes

if TYPE_CHECKING:
    from rich.console import RenderableType

    from maxwell.proofs.transformers.model import TransformerModel

_OUTPUTS: Final = {
    "tokens": "generated text",
    "sum": "embedding, mean of all tokens",
    "first": "embedding of the first token",
}


class TransformerInspection(ModelSummary, frozen=True, kw_only=True):
    """A summary in the `maxwell.transformer-inspection/1` JSON format.

    The fields from `digest` on are None for a checkpoint that was inspected without registering it.
    """

    schema: str = "maxwell.transformer-inspection/1"
    name: str
    digest: str | None = None
    checkpoints: tuple[str, ...] | None = None
    profile: str | None = None
    security: int | None = None
    openings: int | None = None
    proofs_left: int | None = None
    disk_bytes: int | None = None
    folder: str | None = None
    agreement: Agreement | None = None


def inspect_checkpoint(source: str) -> TransformerInspection:
    """Describes a checkpoint without downloading its weights."""
    from maxwell.proofs.transformers.importer import describe_checkpoint

    fields = msgspec.structs.asdict(describe_checkpoint(source))
    return msgspec.convert(fields | {"name": source}, TransformerInspection)


def inspect_stored(model: TransformerModel) -> TransformerInspection:
    """Describes a registered model without loading its weights."""
    architecture = model.architecture
    total, reply = provable_lengths(architecture)
    return TransformerInspection(
        name=model.name,
        family=model.manifest.family,
        output=architecture.output,
        layers=len(architecture.layers),
        width=architecture.width,
        heads=architecture.heads,
        key_heads=architecture.key_heads,
        hidden=architecture.hidden,
        vocabulary=architecture.vocabulary,
        context_length=model.manifest.max_input_tokens,
        provable_length=total,
        provable_reply_length=reply,
        agreement=model.agreement,
        parameters=model.files.about.parameters,
        weight_bytes=model.weight_bytes,
        has_chat_template=model.manifest.chat_template_sha256 is not None,
        digest=model.digest,
        checkpoints=model.files.about.checkpoints,
        profile=str(Profile(model.hiding, model.security)),
        security=model.security,
        openings=model.openings or None,
        proofs_left=model.proofs_left,
        disk_bytes=model.files.disk_bytes(),
        folder=str(model.files.directory),
    )


def inspection_view(data: TransformerInspection) -> RenderableType:
    """Renders a summary as a table."""
    profile = data.profile
    if data.proofs_left is not None:
        left = format_proofs_left(data.proofs_left)
        profile = f"{profile}; {left}, {data.openings} openings in total"
    disk = None if data.disk_bytes is None else f"{format_bytes(data.disk_bytes)} in {data.folder}"
    provable = f"{data.provable_length:,} tokens"
    if data.provable_reply_length is not None:
        provable += " of prompt and reply"
        if (total := data.provable_reply_length + 1) != data.provable_length:
            provable += f"; down to {total:,} with a long reply"
    rows = [
        ("model", data.name),
        ("digest", data.digest or "unknown until the model is registered"),
        *(("checkpoint", source) for source in data.checkpoints or ()),
        ("profile", profile),
        ("family", data.family),
        ("output", _OUTPUTS[data.output]),
        ("layers", f"{data.layers}, width {data.width:,}, MLP width {data.hidden:,}"),
        ("heads", f"{data.heads} query, {data.key_heads} key and value"),
        ("vocabulary", f"{data.vocabulary:,} tokens"),
        ("context", f"{data.context_length:,} tokens"),
        ("provable", provable),
        ("chat template", "yes" if data.has_chat_template else "no"),
        ("weights", f"{data.parameters:,} ({format_bytes(data.weight_bytes)})"),
        ("disk use", disk),
        ("agreement", data.agreement.describe() if data.agreement else None),
        ("warning", data.agreement.warning() if data.agreement else None),
        *(("note", note) for note in data.notes),
    ]
    table = labelled_grid()
    table.add_column(overflow="fold")
    for key, value in rows:
        if value is not None:
            table.add_row(key, printable(value))
    return table
