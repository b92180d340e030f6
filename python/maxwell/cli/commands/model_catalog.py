"""`maxwell model catalog`: lists and recomputes the digests of published checkpoints."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from maxwell.cli.options.output_flags import Settings, common_options
from maxwell.cli.ui.step_progress import Stages
from maxwell.errors import ProofError, choices_hint

if TYPE_CHECKING:
    from maxwell.proofs.transformers.catalog import CatalogEntry


@click.command("catalog")
@click.argument("name", metavar="[hf:OWNER/NAME]", required=False)
@click.option(
    "--recompute", is_flag=True,
    help="Download and import each listed commit, and exit with code 1 if a digest differs. "
    "Does not use or add registered models.",
)  # fmt: skip
@click.option("--json", is_flag=True, help="Print as JSON.")
@common_options
@click.pass_obj
def command(settings: Settings, *, name: str | None, recompute: bool, json: bool) -> int:
    """List the published models that `verify` knows by name.

    Each digest is that of a Hugging Face commit, registered without --zk or --security.
    """
    import msgspec

    from maxwell.proofs.transformers.catalog import load_catalog

    catalog = load_catalog()
    entries = catalog.models if name is None else catalog.find(name)
    if name is not None and not entries:
        hint = choices_hint(name, [entry.source.partition("@")[0] for entry in catalog.models])
        raise ProofError(f"model {name!r} not found in the catalogue", code="MX1707", hint=hint)
    rows: list[dict[str, object]] = []
    for entry in entries:
        row, line = msgspec.structs.asdict(entry), f"{entry.digest}  {entry.source}"
        if recompute:
            digest = _recompute(settings, entry)
            row |= {"recomputed_digest": digest, "matches": digest == entry.digest}
            line += ": matches" if row["matches"] else f": does not match; computed {digest}"
        rows.append(row)
        if not json:
            click.echo(line)
    if json:
        click.echo(msgspec.json.encode({"schema": catalog.schema, "models": rows}))
    return 0 if all(row.get("matches", True) for row in rows) else 1


def _recompute(settings: Settings, entry: CatalogEntry) -> str:
    """Registers an entry in an empty store, so that no stored commitment is reused."""
    from maxwell.cli.commands.model_transformer import import_progress
    from maxwell.proofs.model_store import ModelStore, write_error
    from maxwell.proofs.transformers.model import TransformerModel

    store = ModelStore()
    try:
        with (
            store.staging(private=False) as empty,
            Stages(settings).stage("register", f"importing {entry.source}") as show_step,
        ):
            return TransformerModel.register(
                entry.source, progress=import_progress(settings, show_step), store=ModelStore(empty)
            ).digest
    except OSError as error:
        raise write_error(store.folder, error) from error
