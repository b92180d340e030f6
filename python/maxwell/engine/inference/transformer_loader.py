"""Finds or registers a fleet's transformers in the local model store, without loading weights."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from maxwell.errors import ConfigError, ProofError
from maxwell.proofs.model_store import ModelStore
from maxwell.proofs.transformers.hub_files import HUB_PREFIX
from maxwell.proofs.transformers.model import TransformerModel
from maxwell.proofs.transformers.registration import find_source

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from pathlib import Path

    from maxwell.config.schema import ModelConfig


class RunTransformer(msgspec.Struct, frozen=True, kw_only=True):
    """A transformer in a `[[model]]` table."""

    name: str
    stored: TransformerModel

    @property
    def digest(self) -> str:
        return self.stored.digest

    @property
    def hiding(self) -> bool:
        return self.stored.hiding


def load_transformers(
    configs: Iterable[ModelConfig],
    base_dir: Path,
    progress: Callable[[str], None] | None = None,
) -> dict[str, RunTransformer]:
    """Returns the transformers among a fleet's models, by name.

    Raises:
        ProofError: A checkpoint cannot be imported, or a digest is not in the store (MX1707).
        ConfigError: MX1731 if a model does not match its configured digest.
    """
    found: dict[str, RunTransformer] = {}
    for config in configs:
        try:
            stored = None if config.onnx else _open(config, base_dir, progress)
        except ProofError as error:
            raise ProofError(
                f"model {config.name!r}: {error.message}", code=error.code, hint=error.hint
            ) from error
        if stored is None:
            continue
        if config.digest not in ("", stored.digest):
            raise ConfigError(
                f"model {config.name!r}: {config.source} has digest {stored.digest}, expected "
                f"{config.digest}",
                code="MX1731",
                hint="check that the checkpoint has not changed; `maxwell model register` prints "
                "its digest",
            )
        found[config.name] = RunTransformer(name=config.name, stored=stored)
    return found


def _open(
    config: ModelConfig, base_dir: Path, progress: Callable[[str], None] | None
) -> TransformerModel | None:
    """Opens a model that has a source or a digest; returns None if it is an ONNX model."""
    store = ModelStore()
    if not config.source and not store.is_transformer(store.find(config.digest)):
        return None
    if not config.source or config.digest in store.digests():
        store.check_settings(config.digest, hiding=config.hiding, security=None)
        return TransformerModel.stored(config.digest, store)
    source = config.source
    if not source.startswith(HUB_PREFIX):
        source = str(base_dir / source)
    # The tier of a reward depends on `hiding`, so it must match exactly.
    digest = find_source(store, source, hiding=config.hiding, security=config.security)
    if digest is not None:
        return TransformerModel.stored(digest, store)
    return TransformerModel.register(
        source, hiding=config.hiding, security=config.security, progress=progress, store=store
    )
