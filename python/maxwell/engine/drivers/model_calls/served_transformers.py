"""Finds the registered transformers that a command's gateway serves.

Import this module only for a command that names models, because it loads numpy.
"""

from __future__ import annotations

import os
import re
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.config.schema import ModelConfig
from maxwell.engine.inference.memory_estimates import memory_bytes_max
from maxwell.errors import ConfigError, ProofError
from maxwell.gateway.shared.billing_ipc import ServedTransformer
from maxwell.gateway.shared.environment import SKIP_VARIABLE, is_skipped
from maxwell.gateway.shared.providers import NAME_LENGTH_MAX, OPENAI
from maxwell.proofs import TransformerModel
from maxwell.proofs.transformers.manifest import ARCHITECTURE_FILE, Architecture, Manifest

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from pathlib import Path

    from maxwell.config.schema import FleetConfig

MODELS_MAX: Final = 16
"""The limit for a standalone command, which may have to import each model before it starts."""
_NODE_WORKERS_MIN: Final = 4
_WORKERS_PER_CELL: Final = 2
"""More workers would use more memory without finishing calls sooner."""
_ALIAS: Final = re.compile(r"([\w.:@-]+(?:/[\w.:@-]+)?)=(.+)", re.ASCII)


def with_models(
    fleet: FleetConfig, options: Sequence[str], progress: Callable[[str], None] | None
) -> FleetConfig:
    """Adds the transformers of `[NAME=]MODEL` options to the result of `single_command`.

    Raises:
        MaxwellError: the command has a power cap, or a model cannot be resolved.
    """
    if fleet.node.power_mw is not None:
        raise ConfigError(
            "--model cannot be combined with --power, which cannot throttle a model's CPU time",
            code="MX1750",
            hint="use --energy-max, or a fleet file in which an account pays for the calls",
        )
    models = resolve_models(options, progress)
    process = replace(fleet.processes[0], models=tuple(m.name for m in models))
    return replace(fleet, models=models, processes=(process,))


def resolve_models(
    options: Sequence[str], progress: Callable[[str], None] | None = None
) -> tuple[ModelConfig, ...]:
    """Resolves a standalone command's `[NAME=]MODEL` options, and registers new checkpoints.

    Raises:
        ConfigError: MX1750 if an option is invalid or names an ONNX model.
        ProofError: a model is not registered, or cannot be imported.
    """
    if len(options) > MODELS_MAX:
        raise _invalid(f"too many models: {len(options)} (maximum {MODELS_MAX})")
    sources: dict[str, str] = {}
    for option in options:
        alias = None if os.path.isdir(option) else _ALIAS.fullmatch(option)
        name, source = (option, option) if alias is None else alias.groups()
        if not (0 < len(name) <= NAME_LENGTH_MAX and name.isprintable()):
            raise _invalid(f"invalid model name {name[:80]!r}")
        if sources.setdefault(name, source) != source:
            raise _invalid(f"two models are named {name!r}")
    return tuple(
        ModelConfig(name=name, digest=_resolve(source, progress))
        for name, source in sources.items()
    )


def _resolve(source: str, progress: Callable[[str], None] | None) -> str:
    try:
        return TransformerModel.resolve(source, progress=progress).digest
    except ProofError as error:
        if error.code == "MX1745":
            raise _invalid(f"cannot serve {source!r}: it is not a transformer") from error
        raise


def _invalid(message: str) -> ConfigError:
    return ConfigError(
        message,
        code="MX1750",
        hint="pass a transformer as [NAME=]MODEL, where MODEL is hf:OWNER/NAME, a checkpoint "
        "directory, or a name or digest from `maxwell model ls`",
    )


def describe_transformers(
    directories: Mapping[str, Path], environ: Mapping[str, str], *, threads: int
) -> list[ServedTransformer]:
    """Returns the gateway's settings for stored models, given their directories by name.

    Raises:
        ConfigError: MX1750 if the command's environment bypasses the gateway, or a model's files
            are unreadable.
    """
    if is_skipped(OPENAI, environ):
        raise ConfigError(
            f"cannot serve registered models while {SKIP_VARIABLE} includes {OPENAI}",
            code="MX1750",
            hint=f"remove {OPENAI} from {SKIP_VARIABLE}; the models are served at OPENAI_BASE_URL",
        )
    return [_describe(name, directory, threads) for name, directory in directories.items()]


def with_node_limit(
    transformers: Sequence[ServedTransformer], directory: Path, cells: int
) -> list[ServedTransformer]:
    """Limits the workers of all gateways that share `directory`, which this creates."""
    with suppress(OSError):  # The gateway reports the error when it opens a lock file.
        directory.mkdir(mode=0o700, exist_ok=True)
    count = max(_NODE_WORKERS_MIN, _WORKERS_PER_CELL * cells)
    return [replace(m, slots_directory=str(directory), slot_count=count) for m in transformers]


def _describe(name: str, directory: Path, threads: int) -> ServedTransformer:
    try:
        architecture = Architecture.parse((directory / ARCHITECTURE_FILE).read_bytes())
    except OSError as error:
        raise ConfigError(
            f"cannot read model {name!r} in {directory}: {error.strerror}",
            code="MX1750",
            hint="register the model again",
        ) from error
    return ServedTransformer(
        name=name,
        digest=directory.name,
        directory=str(directory.absolute()),
        is_encoder=architecture.is_encoder,
        context_length=Manifest.parse(architecture.manifest).max_input_tokens,
        width=architecture.width,
        threads=threads,
        memory_bytes=memory_bytes_max(),
    )
