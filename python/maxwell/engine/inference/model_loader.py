"""Loads a fleet's models, commits to their weights and stores them for the prover process."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec
import numpy as np

from maxwell.engine.inference.cpu_estimates import ModelDimensions
from maxwell.engine.inference.memory_estimates import (
    BASE_BYTES,
    MEMORY_BYTES_MAX,
    job_bytes,
    registered_bytes,
)
from maxwell.errors import ConfigError, ProofError
from maxwell.proofs.importer import Network, load_onnx
from maxwell.proofs.model_store import ModelStore
from maxwell.proofs.npy_reader import load_array
from maxwell.proofs.openings import TOTAL_DEFAULT
from maxwell.proofs.profiles import SECURITY_DEFAULT
from maxwell.proofs.prover import Model
from maxwell.proofs.quantisation_calibration import Options

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping
    from pathlib import Path

    from maxwell.config.schema import ModelConfig


class RunModel(msgspec.Struct, frozen=True, kw_only=True):
    """A model available to guests for inference."""

    name: str
    digest: str
    hiding: bool
    batch_max: int
    shapes: ModelDimensions
    network: Network
    openings: int = 0
    """How many proofs and refreshes one weight commitment allows; 0 for public weights."""
    security: int = SECURITY_DEFAULT
    """Security level of the model's proofs, in bits."""
    job_bytes_max: int = MEMORY_BYTES_MAX
    """Prover memory available to one job on this model."""


def load_models(
    configs: Iterable[ModelConfig],
    base_dir: Path,
    store_dir: Path,
    *,
    bytes_max: int = MEMORY_BYTES_MAX,
) -> Mapping[str, RunModel]:
    """Loads a fleet's models into the run's model store and returns them by name.

    `bytes_max` is the prover's memory limit. Whatever the models leave of it is for one job.

    Raises:
        ProofError: Any error from `load_onnx`, or MX1707 if a digest is not in the local store.
        ConfigError: MX1731 if a model does not match its configured digest; MX1732 if the models
            exceed the prover's memory limit.
    """
    store_dir.mkdir(parents=True, exist_ok=True)
    store = ModelStore(store_dir)
    local = ModelStore()
    models: dict[str, RunModel] = {}
    available_bytes = bytes_max - BASE_BYTES
    for config in configs:
        model, used_bytes = _load(config, base_dir, local, available_bytes)
        available_bytes -= used_bytes
        if config.digest and config.digest != model.digest:
            raise ConfigError(
                f"model {config.name!r}: {config.onnx or 'the stored model'} has digest "
                f"{model.digest}, expected {config.digest}",
                code="MX1731",
                hint="check that the file has not changed; `maxwell model register` prints its "
                "digest",
            )
        if config.onnx:
            model.save(store)
        elif not (store_dir / model.digest).exists():
            # Use a symlink so that all users of a hiding model share one opening counter.
            (store_dir / model.digest).symlink_to((local.folder / model.digest).absolute())
        models[config.name] = RunModel(
            name=config.name,
            digest=model.digest,
            hiding=model.hiding,
            batch_max=config.batch_max,
            shapes=ModelDimensions.of(model.network.proof_model),
            network=model.network,
            openings=model.openings,
            security=model.security,
        )
    return {
        name: msgspec.structs.replace(model, job_bytes_max=available_bytes)
        for name, model in models.items()
    }


def _load(
    config: ModelConfig, base_dir: Path, local: ModelStore, available_bytes: int
) -> tuple[Model, int]:
    """Loads and registers a model if it fits in memory; also returns its estimated memory use."""
    try:
        if not config.onnx:
            digest = local.find(config.digest)
            hidden = local.openings(digest)
            openings = 0 if hidden is None else hidden.total
            used_bytes = _check_memory(
                config, local.load(digest), openings, local.security(digest), available_bytes
            )
            return Model.stored(digest, local), used_bytes
        calibration = None
        if config.calibration:
            calibration = load_array(base_dir / config.calibration).astype(np.float64)
        network = load_onnx(
            base_dir / config.onnx, calibration=calibration, options=Options(hiding=config.hiding)
        )
        openings = TOTAL_DEFAULT if config.hiding else 0
        used_bytes = _check_memory(config, network, openings, config.security, available_bytes)
        return Model(network, hiding=config.hiding, security=config.security), used_bytes
    except ProofError as error:
        raise ProofError(
            f"model {config.name!r}: {error.message}", code=error.code, hint=error.hint
        ) from error


def _check_memory(
    config: ModelConfig, network: Network, openings: int, security: int, available_bytes: int
) -> int:
    model = network.proof_model
    used_bytes = registered_bytes(model, openings=openings, security=security)
    # Require enough memory to prove at least one inference.
    needed = used_bytes + job_bytes(model, 1, openings=openings, security=security)
    if needed > available_bytes:
        raise ConfigError(
            f"model {config.name!r} requires up to {needed >> 20:,} MiB of memory, but the prover "
            f"has {max(0, available_bytes) >> 20:,} MiB available",
            code="MX1732",
            hint="use a smaller model, fewer openings, or a machine with more memory",
        )
    return used_bytes
