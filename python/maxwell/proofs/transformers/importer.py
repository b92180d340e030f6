"""Imports a Hugging Face checkpoint as a `maxwell-model/2` transformer.

`_check` first collects every problem that it can find without downloading weights. In a staging
directory, `_write_model` then quantises the weights, and `_compare` measures how well the result
agrees with the float model. Only then do the files move into place.
"""

from __future__ import annotations

import hashlib
import os
import re
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Final, Literal, NamedTuple, Self

import msgspec

import maxwell._native as native
from maxwell.errors import ProofError
from maxwell.proofs.native_backend import native_errors
from maxwell.proofs.transformers.agreement import Agreement, measure_agreement
from maxwell.proofs.transformers.checkpoint_config import parse_config, parse_end_tokens
from maxwell.proofs.transformers.checkpoint_files import (
    DirectoryFiles,
    check_free_space,
    corrupt,
    read_object,
)
from maxwell.proofs.transformers.checkpoint_weights import map_weights
from maxwell.proofs.transformers.embedding_config import read_output_config
from maxwell.proofs.transformers.float_model import FloatModel
from maxwell.proofs.transformers.hub_files import HUB_PREFIX, HubFiles
from maxwell.proofs.transformers.ignored_settings import model_notes
from maxwell.proofs.transformers.limits import LAYERS_MAX
from maxwell.proofs.transformers.manifest import (
    ARCHITECTURE_FILE,
    CHAT_TEMPLATE_FILE,
    TOKENIZER_FILE,
    WEIGHTS_FILE,
    Architecture,
    Layer,
    Manifest,
    ModelSummary,
)
from maxwell.proofs.transformers.proof_memory import provable_lengths
from maxwell.proofs.transformers.quantiser import QuantisedModel, Quantiser
from maxwell.proofs.transformers.safetensors_reader import find_weight_files, read_headers
from maxwell.proofs.transformers.text_codec import TextCodec
from maxwell.proofs.transformers.tokenizer_import import import_tokenizer
from maxwell.units import format_bytes

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.proofs.transformers.checkpoint_config import ModelConfig
    from maxwell.proofs.transformers.checkpoint_files import CheckpointFiles, JsonObject
    from maxwell.proofs.transformers.checkpoint_weights import CheckpointWeights
    from maxwell.proofs.transformers.embedding_config import OutputConfig
    from maxwell.proofs.transformers.tokenizer_import import ImportedTokenizer

_HUB_URL: Final = re.compile(
    r"(?:https?://(?:huggingface|hf)\.co/|hf://)([\w.-]+/[\w.-]+)", re.ASCII
)
_SPACE_HINT: Final = "free some space, or move the model store to another disk"


class Remark(str):
    """A line of progress that reports a finding instead of a step."""

    __slots__ = ("kind", "text")
    kind: Literal["Note", "Agreement", "Warning"]
    text: str

    def __new__(cls, kind: Literal["Note", "Agreement", "Warning"], text: str) -> Self:
        remark = super().__new__(cls, f"{kind}: {text}")
        remark.kind, remark.text = kind, text
        return remark


class CheckpointInfo(ModelSummary, frozen=True, kw_only=True):
    """A summary of a checkpoint that can be imported."""

    checkpoint_bytes: int
    """Size of the checkpoint's safetensors files."""


class _Checkpoint(NamedTuple):
    """A checkpoint that passed every check that needs no weight download."""

    files: CheckpointFiles
    config: ModelConfig
    output: OutputConfig
    tokenizer: ImportedTokenizer
    end_tokens: tuple[int, ...]
    weight_files: list[str]
    weights: CheckpointWeights | None
    """None until the weight files are downloaded."""
    info: CheckpointInfo


def describe_checkpoint(source: str | os.PathLike[str]) -> CheckpointInfo:
    """Checks and summarises a checkpoint without downloading its weights.

    Raises:
        ProofError: as for `import_checkpoint`.
    """
    checkpoint = _check(os.fspath(source), _ignore)
    # The proof limits depend only on the shape, so any valid constants will do.
    constants = dict.fromkeys(Layer.__struct_fields__, 0)
    layer = Layer(**constants | {"attention_epsilon": 1, "mlp_epsilon": 1})
    shape = QuantisedModel((layer,) * checkpoint.config.layers, 1, 1.0, can_overflow=False)
    total, reply = provable_lengths(_architecture(checkpoint, shape))
    return msgspec.structs.replace(
        checkpoint.info, provable_length=total, provable_reply_length=reply
    )


def import_checkpoint(
    source: str | os.PathLike[str],
    directory: Path,
    progress: Callable[[str], None] | None = None,
    *,
    hiding: bool = False,
) -> Agreement:
    """Converts a checkpoint to integers. The files are the same on every machine.

    Args:
        source: `hf:OWNER/NAME`, `hf:OWNER/NAME@REVISION` or a directory.
        directory: receives architecture.json, weights.bin, tokenizer.json and, if the model has a
            template, chat_template.jinja. A failed conversion leaves its files unchanged.
        progress: receives one line of text for each step.
        hiding: whether to round the public constants, so that they reveal no weight.

    Returns:
        How closely the integer model follows the checkpoint on sample text.

    Raises:
        ProofError: MX1740 listing everything that is unsupported; MX1741 if a file is missing or
            corrupt; MX1742 if a download fails; MX1743 if the disk is full or not writable; MX1744
            if the weights are too large for the integer format.
    """
    source, report = os.fspath(source), progress or _ignore
    checkpoint = _check(source, report)
    if os.path.exists(directory / "config.json"):
        raise ProofError(
            f"{directory} contains a checkpoint, whose tokenizer the import would overwrite",
            code="MX1743",
            hint="import into an empty directory",
        )
    info, weights = checkpoint.info, checkpoint.weights
    check_free_space(directory, info.weight_bytes, "the imported model", _SPACE_HINT)
    if weights is None:
        if isinstance(checkpoint.files, HubFiles):
            checkpoint.files.check_download_space(checkpoint.weight_files)
        problems: list[str] = []
        stored = read_headers(checkpoint.files, checkpoint.weight_files)
        weights = map_weights(stored, checkpoint.config, problems)
        if weights is None:
            raise _unsupported(source, problems)
    for note in info.notes:
        report(Remark("Note", note))
    report(
        f"Converting {info.parameters:,} weights to integers "
        f"({format_bytes(info.checkpoint_bytes)} to {format_bytes(info.weight_bytes)} on disk)"
    )
    try:
        directory.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(prefix=".import-", dir=directory) as staging:
            _write_model(checkpoint, weights, Path(staging), report, hiding=hiding)
            agreement = _compare(checkpoint, weights, Path(staging), report)
            (directory / CHAT_TEMPLATE_FILE).unlink(missing_ok=True)
            for name in (WEIGHTS_FILE, TOKENIZER_FILE, CHAT_TEMPLATE_FILE, ARCHITECTURE_FILE):
                if (path := Path(staging, name)).exists():
                    path.replace(directory / name)
    except OSError as error:
        message = f"cannot write the imported model to {directory}: {error.strerror}"
        raise ProofError(message, code="MX1743", hint=_SPACE_HINT) from error
    return agreement


def write_public_variant(source: str, directory: Path) -> None:
    """Converts an already imported checkpoint again, without hiding and without the comparison."""
    checkpoint = _check(source, _ignore)
    if checkpoint.weights is None:
        raise corrupt(f"the weights of {source!r} were removed during the import")
    _write_model(checkpoint, checkpoint.weights, directory, _ignore, hiding=False)


def _ignore(_line: str) -> None:
    """Discards progress."""


def open_checkpoint(source: str, progress: Callable[[str], None] = _ignore) -> CheckpointFiles:
    """Returns the files of a source. For a Hub model, this downloads config.json."""
    if url := _HUB_URL.match(source):
        raise corrupt(f"{source!r} is a URL, not a model name", f"use hf:{url[1]}")
    if source.startswith(HUB_PREFIX):
        return HubFiles(source, progress)
    if not os.path.isdir(source):
        raise corrupt(
            f"{source!r} is not a directory",
            "pass the directory that contains config.json, or hf:OWNER/NAME",
        )
    return DirectoryFiles(Path(source))


def _check(source: str, progress: Callable[[str], None]) -> _Checkpoint:
    files = open_checkpoint(source, progress)
    values = read_object(files, "config.json")
    if values is None:
        raise corrupt(
            f"{source!r} has no config.json",
            "pass a directory written by `save_pretrained` or `hf download`, or hf:OWNER/NAME",
        )
    problems: list[str] = []
    config = parse_config(values, problems)
    weight_files = find_weight_files(files, problems)
    if config is None:
        raise _unsupported(source, problems)
    output = read_output_config(files, config, problems)
    tokenizer = import_tokenizer(files, config, problems, lowercase=output.lowercase)
    generation = {} if config.family == "bert" else read_object(files, "generation_config.json")
    chat_end_tokens = [] if tokenizer is None else tokenizer.chat_end_tokens
    end_tokens = parse_end_tokens(config, [generation or {}, values], chat_end_tokens, problems)
    weights = None
    if weight_files and config.layers <= LAYERS_MAX and all(map(files.is_local, weight_files)):
        weights = map_weights(read_headers(files, weight_files), config, problems)
    if problems or tokenizer is None:
        raise _unsupported(source, problems)
    int16_count, int64_count = config.weight_counts()
    info = CheckpointInfo(
        family=config.family,
        output=output.output,
        layers=config.layers,
        width=config.width,
        heads=config.heads,
        key_heads=config.key_heads,
        hidden=config.hidden,
        vocabulary=config.vocabulary,
        context_length=output.max_input_tokens,
        parameters=int16_count + int64_count,
        checkpoint_bytes=sum(files.size(name) or 0 for name in weight_files),
        weight_bytes=2 * int16_count + 8 * int64_count,
        has_chat_template=tokenizer.chat_template is not None,
        notes=(*_notes(config, values, generation or {}), *output.notes, *tokenizer.notes),
    )
    return _Checkpoint(files, config, output, tokenizer, end_tokens, weight_files, weights, info)


def _notes(config: ModelConfig, values: JsonObject, generation: JsonObject) -> tuple[str, ...]:
    notes: list[str] = []
    if config.positions > config.context_length:
        notes.append(
            f"the context is limited to {config.context_length:,} of the checkpoint's "
            f"{config.positions:,} positions"
        )
    if values.get("architectures") in (["BertForMaskedLM"], ["BertForPreTraining"]):
        notes.append("the pretraining head is not imported; the model computes embeddings")
    return (*notes, *model_notes(values, generation))


def _unsupported(source: str, problems: list[str]) -> ProofError:
    listed = "".join(f"\n  - {problem}" for problem in problems)
    return ProofError(
        f"cannot import {source!r}:{listed}",
        code="MX1740",
        hint="use an unquantised BERT, GPT-2 or Llama checkpoint with safetensors weights; "
        "see `maxwell docs transformer-model`",
    )


def _write_model(
    checkpoint: _Checkpoint,
    weights: CheckpointWeights,
    directory: Path,
    progress: Callable[[str], None],
    *,
    hiding: bool,
) -> None:
    with (directory / WEIGHTS_FILE).open("wb") as file:
        model = Quantiser(checkpoint.config, file, progress, hiding=hiding).write(weights)
        assert file.tell() == checkpoint.info.weight_bytes, "BUG: wrong weight file size"
    if model.can_overflow:
        note = "an extreme input could overflow this model; it would fail with an error"
        progress(Remark("Note", note))
    (directory / TOKENIZER_FILE).write_bytes(checkpoint.tokenizer.tokenizer_json)
    if checkpoint.tokenizer.chat_template is not None:
        (directory / CHAT_TEMPLATE_FILE).write_bytes(checkpoint.tokenizer.chat_template)
    (directory / ARCHITECTURE_FILE).write_text(_architecture(checkpoint, model).encode(), "ascii")


def _compare(
    checkpoint: _Checkpoint,
    weights: CheckpointWeights,
    directory: Path,
    progress: Callable[[str], None],
) -> Agreement:
    progress("Comparing the integer model with the checkpoint")
    text, tokenizer = (directory / ARCHITECTURE_FILE).read_text("ascii"), checkpoint.tokenizer
    architecture = Architecture.parse(text)
    manifest = Manifest.parse(architecture.manifest)
    codec = TextCodec(manifest, tokenizer.tokenizer_json, tokenizer.chat_template)
    with native_errors():
        engine = native.TransformerEngine(text, str(directory / WEIGHTS_FILE))
    reference = FloatModel(checkpoint.config, weights)
    agreement = measure_agreement(engine, reference, architecture, codec)
    progress(Remark("Agreement", agreement.describe()))
    if warning := agreement.warning():
        progress(Remark("Warning", warning))
    return agreement


def _architecture(checkpoint: _Checkpoint, model: QuantisedModel) -> Architecture:
    config, tokenizer = checkpoint.config, checkpoint.tokenizer
    template = tokenizer.chat_template
    manifest = Manifest(
        family=config.family,
        tokenizer_sha256=hashlib.sha256(tokenizer.tokenizer_json).hexdigest(),
        chat_template_sha256=None if template is None else hashlib.sha256(template).hexdigest(),
        special_tokens=tokenizer.special_tokens,
        output_scale=model.output_scale.hex(),
        normalize=checkpoint.output.normalize,
        max_input_tokens=checkpoint.output.max_input_tokens,
    )
    return Architecture(
        output=checkpoint.output.output,
        vocabulary=config.vocabulary,
        context_length=config.context_length,
        width=config.width,
        heads=config.heads,
        key_heads=config.key_heads,
        head_size=config.head_size,
        hidden=config.hidden,
        centered=config.family != "llama",
        post_norm=config.family == "bert",
        gated=config.family == "llama",
        tied=config.tied,
        learned_positions=config.family != "llama",
        activation=config.activation,
        rope_frequencies=config.rope_frequencies,
        end_tokens=checkpoint.end_tokens,
        layers=model.layers,
        final_epsilon=model.final_epsilon,
        manifest=manifest.encode(),
    )
