"""Reads the Sentence Transformers settings that turn an encoder's rows into an embedding."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from maxwell.proofs.transformers.checkpoint_config import Settings
from maxwell.proofs.transformers.checkpoint_files import (
    as_list,
    as_object,
    corrupt,
    is_relative_name,
    quote,
    read_json,
    read_object,
)
from maxwell.proofs.transformers.ignored_settings import embedding_notes
from maxwell.proofs.transformers.manifest import Output

if TYPE_CHECKING:
    from maxwell.proofs.transformers.checkpoint_config import ModelConfig
    from maxwell.proofs.transformers.checkpoint_files import CheckpointFiles


class OutputConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The model's output, and the preprocessing that Sentence Transformers adds."""

    output: Output
    max_input_tokens: int
    normalize: bool = False
    lowercase: bool = False
    notes: tuple[str, ...] = ()


def read_output_config(
    files: CheckpointFiles, config: ModelConfig, problems: list[str]
) -> OutputConfig:
    """Reads modules.json and the files it implies. An encoder without it uses mean pooling."""
    modules = [as_object(module) for module in as_list(read_json(files, "modules.json"))]
    if config.family != "bert":
        if modules:
            problems.append("modules.json: embeddings from a decoder are not supported")
        return OutputConfig(output="tokens", max_input_tokens=config.context_length)
    if not modules:
        return OutputConfig(output="sum", max_input_tokens=config.context_length)

    output: Output = "sum"
    kinds: list[str] = []
    for module in modules[:16]:
        name, path = module.get("type"), module.get("path")
        official = isinstance(name, str) and name.startswith("sentence_transformers.")
        kind = str(name).rpartition(".")[2] if official else ""
        if kind not in ("Transformer", "Pooling", "Normalize"):
            problems.append(f"modules.json: the module {quote(name)} is not supported")
            continue
        kinds.append(kind)
        if kind == "Pooling":
            output = _read_pooling(files, path, problems)
        elif kind == "Transformer" and path:
            problems.append(f"modules.json: a transformer in {quote(path)} is not supported")
    if kinds not in (["Transformer", "Pooling"], ["Transformer", "Pooling", "Normalize"]):
        problems.append("modules.json: expected Transformer, Pooling and optionally Normalize")

    general = read_object(files, "config_sentence_transformers.json") or {}
    Settings(general, problems).require("default_prompt_name", "", "a default prompt")
    Settings(general, problems).require("truncate_dim", config.width, "truncating embeddings")
    settings = Settings(read_object(files, "sentence_bert_config.json") or {}, problems)
    length = settings.integer("max_seq_length", config.context_length)
    return OutputConfig(
        output=output,
        max_input_tokens=min(length, config.context_length),
        normalize="Normalize" in kinds,
        lowercase=settings.flag("do_lower_case", default=False),
        notes=tuple(embedding_notes(settings.values)),
    )


def _read_pooling(files: CheckpointFiles, directory: object, problems: list[str]) -> Output:
    name = f"{directory}/config.json"
    values = read_object(files, name) if is_relative_name(name) else None
    if values is None:
        raise corrupt(f"modules.json refers to {quote(name)}, which is not in the checkpoint")
    flags = {"pooling_mode_mean_tokens": True, **values}
    modes = as_list(values.get("pooling_mode")) or [
        key.removeprefix("pooling_mode_")
        for key, enabled in flags.items()
        if key.startswith("pooling_mode_") and enabled
    ]
    if modes in (["cls"], ["cls_token"]):
        return "first"
    if modes not in (["mean"], ["mean_tokens"]):
        listed = " + ".join(quote(mode) for mode in modes[:8]) or "none"
        problems.append(f"pooling mode {listed}: only mean or CLS pooling is supported")
    return "sum"
