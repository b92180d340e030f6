"""Maps the tensors of BERT, GPT-2 and Llama checkpoints to the blocks of `maxwell-model/2`."""

from __future__ import annotations

import re
from collections import Counter
from typing import TYPE_CHECKING, Final, NamedTuple

import numpy as np

from maxwell.proofs.transformers.checkpoint_files import quote
from maxwell.proofs.transformers.safetensors_reader import FLOAT_TYPES

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from maxwell.proofs.transformers.checkpoint_config import ModelConfig
    from maxwell.proofs.transformers.safetensors_reader import StoredTensor

_PREFIXES: Final = re.compile(r"\A(?:_orig_mod\.|module\.)*(?:bert\.|transformer\.|model\.)?")
_OLD_NORM_NAMES: Final = {"gamma": "weight", "beta": "bias"}
_UNUSED: Final = {
    "bert": re.compile(r"embeddings\.(position|token_type)_ids|pooler\..*|cls\..*"),
    "gpt2": re.compile(r"h\.\d+\.attn\.(masked_)?bias"),
    "llama": re.compile(r"(layers\.\d+\.self_attn\.)?rotary_emb\.inv_freq"),
}
"""Buffers, and BERT's pretraining heads, which do not contribute to the output."""
_HEAD: Final = "lm_head.weight"
_NAMES_SHOWN_MAX: Final = 4
_COMPARED_ROWS: Final = 1024


class Affine(NamedTuple):
    """The stored weight and bias of a dense layer or a norm."""

    weight: StoredTensor
    bias: StoredTensor | None
    transposed: bool = False
    """GPT-2 stores one column per output."""
    outputs: slice = slice(None)
    """This layer's part of a fused tensor."""

    def read(self) -> tuple[NDArray[np.float32], NDArray[np.float64]]:
        """Returns the weight, with one row per output, and the bias."""
        weight = self.weight.read()
        weight = np.ascontiguousarray(weight.T[self.outputs]) if self.transposed else weight
        bias = np.zeros(len(weight)) if self.bias is None else self.bias.read()[self.outputs]
        return weight, bias.astype(np.float64)


class Block(NamedTuple):
    """The tensors of one block: norm, attention, norm, MLP."""

    attention_norm: Affine
    query: Affine
    key: Affine
    value: Affine
    output: Affine
    mlp_norm: Affine
    hidden: Affine
    up: Affine | None
    down: Affine


class CheckpointWeights(NamedTuple):
    """All tensors that the import reads."""

    embeddings: StoredTensor
    positions: StoredTensor | None
    token_types: StoredTensor | None
    blocks: list[Block]
    final_norm: Affine
    head: StoredTensor | None


class _TensorIndex:
    """Looks up tensors by their canonical names, and records every mismatch with the config."""

    def __init__(self, stored: list[StoredTensor], config: ModelConfig) -> None:
        self._config = config
        names = [_canonical_name(tensor.name) for tensor in stored]
        self.unused = dict(zip(names, stored, strict=True))
        self._duplicate = [quote(name) for name, count in Counter(names).items() if count > 1]
        self._missing: list[str] = []
        self._misshapen: list[str] = []
        self._not_float: list[str] = []
        self._placeholder = stored[0]

    def take(self, name: str, *shape: int) -> StoredTensor:
        """Removes and returns a tensor. A missing one is recorded, and a placeholder returned."""
        tensor = self.unused.pop(name, None)
        if tensor is None:
            self._missing.append(name)
            return self._placeholder
        if tensor.dtype not in FLOAT_TYPES:
            self._not_float.append(f"{name} ({quote(tensor.dtype)})")
        elif tensor.shape != shape:
            self._misshapen.append(f"{name} is {list(tensor.shape[:4])}, not {list(shape)}")
        return tensor

    def dense(self, name: str, outputs: int, inputs: int, *, bias: bool = True) -> Affine:
        transposed = self._config.family == "gpt2"
        shape = (inputs, outputs) if transposed else (outputs, inputs)
        weight = self.take(f"{name}.weight", *shape)
        return Affine(weight, self.take(f"{name}.bias", outputs) if bias else None, transposed)

    def norm(self, name: str) -> Affine:
        width, centered = self._config.width, self._config.family != "llama"
        weight = self.take(f"{name}.weight", width)
        return Affine(weight, self.take(f"{name}.bias", width) if centered else None)

    def problems(self) -> list[str]:
        ignored = _UNUSED[self._config.family]
        extra = [quote(name) for name in sorted(self.unused) if not ignored.fullmatch(name)]
        groups = {
            "tensors that are quantised or not F32, F16, BF16 or F64": self._not_float,
            "tensors that the model would not use, such as a task head": extra,
            "missing tensors": self._missing,
            "tensors that are stored twice": self._duplicate,
            "tensors whose shape contradicts config.json": self._misshapen,
        }
        return [f"{title}: {_summarize(names)}" for title, names in groups.items() if names]


def _canonical_name(name: str) -> str:
    module, dot, parameter = _PREFIXES.sub("", name).rpartition(".")
    return module + dot + _OLD_NORM_NAMES.get(parameter, parameter)


def _summarize(names: list[str]) -> str:
    more = len(names) - _NAMES_SHOWN_MAX
    return "; ".join(names[:_NAMES_SHOWN_MAX]) + (f" and {more:,} more" if more > 0 else "")


def map_weights(
    stored: list[StoredTensor], config: ModelConfig, problems: list[str]
) -> CheckpointWeights | None:
    """Assigns each tensor its role, or appends to `problems` and returns None."""
    if not stored:
        problems.append("the weight files contain no tensors")
        return None
    index = _TensorIndex(stored, config)
    # Of two tied tensors, an exporter may keep either one or both.
    duplicate = index.unused.pop(_HEAD, None) if config.tied else None
    table = "wte.weight" if config.family == "gpt2" else "embed_tokens.weight"
    if duplicate is not None:
        index.unused.setdefault(table, duplicate)
    weights = {"bert": _bert, "gpt2": _gpt2, "llama": _llama}[config.family](index, config)
    if config.family != "bert" and not config.tied:
        weights = weights._replace(head=index.take(_HEAD, config.vocabulary, config.width))
    found = index.problems()
    if not found and duplicate is not None and not _equal(duplicate, weights.embeddings):
        found.append(f"{_HEAD} differs from the embeddings, but tie_word_embeddings is true")
    problems += found
    return None if found else weights


def _equal(a: StoredTensor, b: StoredTensor) -> bool:
    if a.shape != b.shape or a.dtype not in FLOAT_TYPES:
        return False
    spans = ((start, start + _COMPARED_ROWS) for start in range(0, a.shape[0], _COMPARED_ROWS))
    return a == b or all(np.array_equal(a.read(*span), b.read(*span)) for span in spans)


def _bert(index: _TensorIndex, config: ModelConfig) -> CheckpointWeights:
    # BERT normalises after each sublayer, so each norm moves to the start of the next sublayer.
    width, norm = config.width, index.norm("embeddings.LayerNorm")
    blocks: list[Block] = []
    for layer in (f"encoder.layer.{number}" for number in range(config.layers)):
        blocks.append(
            Block(
                attention_norm=norm,
                query=index.dense(f"{layer}.attention.self.query", width, width),
                key=index.dense(f"{layer}.attention.self.key", width, width),
                value=index.dense(f"{layer}.attention.self.value", width, width),
                output=index.dense(f"{layer}.attention.output.dense", width, width),
                mlp_norm=index.norm(f"{layer}.attention.output.LayerNorm"),
                hidden=index.dense(f"{layer}.intermediate.dense", config.hidden, width),
                up=None,
                down=index.dense(f"{layer}.output.dense", width, config.hidden),
            )
        )
        norm = index.norm(f"{layer}.output.LayerNorm")
    words = index.take("embeddings.word_embeddings.weight", config.vocabulary, width)
    positions = index.take("embeddings.position_embeddings.weight", config.positions, width)
    types = index.take("embeddings.token_type_embeddings.weight", config.token_types, width)
    return CheckpointWeights(words, positions, types, blocks, norm, None)


def _gpt2(index: _TensorIndex, config: ModelConfig) -> CheckpointWeights:
    width = config.width
    blocks: list[Block] = []
    for layer in (f"h.{number}" for number in range(config.layers)):
        fused = index.dense(f"{layer}.attn.c_attn", 3 * width, width)
        blocks.append(
            Block(
                attention_norm=index.norm(f"{layer}.ln_1"),
                query=fused._replace(outputs=slice(0, width)),
                key=fused._replace(outputs=slice(width, 2 * width)),
                value=fused._replace(outputs=slice(2 * width, 3 * width)),
                output=index.dense(f"{layer}.attn.c_proj", width, width),
                mlp_norm=index.norm(f"{layer}.ln_2"),
                hidden=index.dense(f"{layer}.mlp.c_fc", config.hidden, width),
                up=None,
                down=index.dense(f"{layer}.mlp.c_proj", width, config.hidden),
            )
        )
    words = index.take("wte.weight", config.vocabulary, width)
    positions = index.take("wpe.weight", config.positions, width)
    return CheckpointWeights(words, positions, None, blocks, index.norm("ln_f"), None)


def _llama(index: _TensorIndex, config: ModelConfig) -> CheckpointWeights:
    width, hidden = config.width, config.hidden
    queries, keys = config.heads * config.head_size, config.key_heads * config.head_size
    attention_bias, mlp_bias = config.attention_bias, config.mlp_bias
    blocks = [
        Block(
            attention_norm=index.norm(f"{layer}.input_layernorm"),
            query=index.dense(f"{layer}.self_attn.q_proj", queries, width, bias=attention_bias),
            key=index.dense(f"{layer}.self_attn.k_proj", keys, width, bias=attention_bias),
            value=index.dense(f"{layer}.self_attn.v_proj", keys, width, bias=attention_bias),
            output=index.dense(f"{layer}.self_attn.o_proj", width, queries, bias=attention_bias),
            mlp_norm=index.norm(f"{layer}.post_attention_layernorm"),
            hidden=index.dense(f"{layer}.mlp.gate_proj", hidden, width, bias=mlp_bias),
            up=index.dense(f"{layer}.mlp.up_proj", hidden, width, bias=mlp_bias),
            down=index.dense(f"{layer}.mlp.down_proj", width, hidden, bias=mlp_bias),
        )
        for layer in (f"layers.{number}" for number in range(config.layers))
    ]
    words = index.take("embed_tokens.weight", config.vocabulary, width)
    return CheckpointWeights(words, None, None, blocks, index.norm("norm"), None)
