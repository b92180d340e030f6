"""Reads a checkpoint's config.json and collects every setting that cannot be imported.

`parse_config` checks what all families share, and `_bert`, `_gpt2` or `_llama` then maps the
family's own keys to a `ModelConfig`. An unsupported setting only adds to `problems`, so that the
user sees all of them at once. Llama encodes positions by rotating pairs of channels (RoPE).
"""

from __future__ import annotations

from decimal import ROUND_HALF_EVEN, Context, Decimal, localcontext
from typing import TYPE_CHECKING, Final, NamedTuple, get_args

import msgspec

from maxwell.proofs.transformers.checkpoint_files import JsonObject, as_list, as_object, quote
from maxwell.proofs.transformers.limits import (
    CONTEXT_LENGTH_MAX,
    END_TOKENS_MAX,
    HEAD_SIZE_MAX,
    HEADS_MAX,
    HIDDEN_MAX,
    LAYERS_MAX,
    VOCABULARY_MAX,
    WEIGHTS_MAX,
    WIDTH_MAX,
)
from maxwell.proofs.transformers.manifest import Activation, Family

if TYPE_CHECKING:
    from collections.abc import Mapping

_ACTIVATIONS: Final[Mapping[str, Activation]] = {
    "gelu": "gelu",
    "gelu_python": "gelu",
    "gelu_new": "gelu_tanh",
    "gelu_fast": "gelu_tanh",
    "gelu_accurate": "gelu_tanh",
    "gelu_pytorch_tanh": "gelu_tanh",
    "gelu_python_tanh": "gelu_tanh",
    "relu": "relu",
    "silu": "silu",
    "swish": "silu",
}
_MODEL_CLASSES: Final = {
    "bert": ("BertModel", "BertForMaskedLM", "BertForPreTraining"),
    "gpt2": ("GPT2Model", "GPT2LMHeadModel"),
    "llama": ("LlamaModel", "LlamaForCausalLM", "LLaMAForCausalLM"),
}
_FRACTION_BITS: Final = 48
_TWO_PI: Final = Decimal("6.283185307179586476925286766559005768394")


class Llama3Scaling(NamedTuple):
    """Llama 3's rule: slow down long wavelengths, keep short ones and interpolate between them."""

    low_frequency_factor: float
    high_frequency_factor: float
    original_context_length: int


def rope_frequencies(
    head_size: int, theta: float, factor: float = 1.0, llama3: Llama3Scaling | None = None
) -> tuple[int, ...]:
    """Returns each channel pair's angle per position, in 2^-48 radians.

    `factor` divides all frequencies, or only those that `llama3` selects.
    """
    frequencies: list[int] = []
    with localcontext(Context(prec=40, rounding=ROUND_HALF_EVEN, Emin=-999, Emax=999, traps=[])):
        for pair in range(head_size // 2):
            frequency = (Decimal(theta).ln() * (-2 * pair) / head_size).exp()
            kept = Decimal(0) if llama3 is None else _unscaled_fraction(frequency, llama3)
            frequency *= kept + (1 - kept) / Decimal(factor)
            frequencies.append(int((frequency * (1 << _FRACTION_BITS)).to_integral_value()))
    return tuple(frequencies)


def _unscaled_fraction(frequency: Decimal, scaling: Llama3Scaling) -> Decimal:
    turns = scaling.original_context_length * frequency / _TWO_PI
    low, high = Decimal(scaling.low_frequency_factor), Decimal(scaling.high_frequency_factor)
    if turns <= low:
        return Decimal(0)
    return Decimal(1) if turns >= high else (turns - low) / (high - low)


class ModelConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of config.json that affect the result, under common names."""

    family: Family
    vocabulary: int
    positions: int
    """The checkpoint's context length, which may exceed the limit."""
    width: int  # The channels of the residual stream.
    heads: int
    key_heads: int
    head_size: int
    hidden: int  # The channels of the MLP.
    layers: int
    activation: Activation
    epsilon: float
    tied: bool = False  # Whether the output head reuses the embeddings.
    token_types: int = 0
    attention_bias: bool = True
    mlp_bias: bool = True
    scale_scores_by_head_size: bool = True
    scale_scores_by_layer: bool = False
    rope_frequencies: tuple[int, ...] = ()
    tokenizer_class: str = ""

    @property
    def context_length(self) -> int:
        return min(self.positions, CONTEXT_LENGTH_MAX)

    def weight_counts(self) -> tuple[int, int]:
        """Returns the numbers of int16 and int64 values in the imported weight file."""
        queries, keys = self.heads * self.head_size, self.key_heads * self.head_size
        hidden = self.hidden * (2 if self.family == "llama" else 1)  # Llama's MLP has a gate.
        tables = 1 if self.tied or self.family == "bert" else 2  # The embeddings, and any head.
        # Matrices are int16, counted in `rows` of `width` values. Vectors and positions are int64.
        rows = self.layers * (2 * queries + 2 * keys + hidden + self.hidden)
        vectors = self.layers * (queries + 2 * keys + hidden + 4 * self.width) + 2 * self.width
        positions = 0 if self.family == "llama" else self.context_length
        return (tables * self.vocabulary + rows) * self.width, vectors + positions * self.width


class Settings:
    """Typed access to a JSON object. An invalid value is recorded and replaced by its default."""

    def __init__(self, values: JsonObject, problems: list[str], prefix: str = "") -> None:
        self.values, self.problems, self._prefix = values, problems, prefix
        self.complete = True
        """False once a malformed integer was replaced, which makes checks of shapes meaningless."""

    def reject(self, key: str, reason: str) -> None:
        self.problems.append(f"{self._prefix}{key} = {quote(self.values.get(key))}: {reason}")

    def integer(self, key: str, default: int, limit: int = 1 << 31) -> int:
        value = self.values.get(key)
        if value is not None and (type(value) is not int or value < 1):
            self.reject(key, "expected a positive integer")
            self.complete = False
            return default
        value = default if value is None else value
        if value > limit:
            self.problems.append(f"{self._prefix}{key} = {quote(value)}: the limit is {limit:,}")
        return min(value, 1 << 40)

    def number(self, key: str, default: float | None, low: float, high: float) -> float:
        value = self.values.get(key, default)
        if type(value) not in (int, float) or value is None or not low <= value <= high:
            self.reject(key, f"expected a number from {low:g} to {high:g}")
            return high if default is None else default
        return float(value)

    def flag(self, key: str, *, default: bool) -> bool:
        value = self.values.get(key)
        if value is not None and not isinstance(value, bool):
            self.reject(key, "expected true or false")
        return value if isinstance(value, bool) else default

    def require(self, key: str, supported: object, feature: str) -> None:
        """Rejects a setting unless it is absent, null or equal to `supported`."""
        if self.values.get(key) not in (None, supported):
            self.reject(key, f"{feature} is not supported")

    def activation(self, key: str, default: str) -> Activation:
        name = self.values.get(key, default)
        if isinstance(name, str) and name in _ACTIVATIONS:
            return _ACTIVATIONS[name]
        self.reject(key, "the supported activations are GELU, SiLU and ReLU")
        return "relu"


def parse_config(values: JsonObject, problems: list[str]) -> ModelConfig | None:
    """Parses config.json, with the defaults of Hugging Face Transformers.

    Appends everything that is unsupported to `problems`. Returns None if the family is unsupported
    or the shapes are malformed.
    """
    settings = Settings(values, problems)
    family = values.get("model_type")
    if family not in get_args(Family):
        settings.reject("model_type", "the supported families are bert, gpt2 and llama")
    for key in ("quantization_config", "quantization", "compression_config"):
        settings.require(key, {}, "a quantised checkpoint")
    settings.require("auto_map", {}, "custom model code")
    settings.require("pruned_heads", {}, "head pruning")
    settings.require("add_cross_attention", False, "cross-attention")
    settings.require("is_encoder_decoder", False, "an encoder-decoder model")
    if family not in get_args(Family):
        return None
    is_causal = family != "bert"
    settings.require("is_causal", is_causal, f"changing the attention mask of {family}")
    problems.extend(
        f"architecture {quote(name)}: task heads are not supported; "
        "a model can only generate text or compute embeddings"
        for name in as_list(values.get("architectures"))[:8]
        if name not in _MODEL_CLASSES[str(family)]
    )
    config = {"bert": _bert, "gpt2": _gpt2, "llama": _llama}[str(family)](settings)
    if not settings.complete:
        return None
    if config.heads % config.key_heads:
        problems.append(f"{config.heads} heads cannot share {config.key_heads} key heads evenly")
    if config.head_size % 2 or not 0 < config.head_size <= HEAD_SIZE_MAX:
        problems.append(f"head size {config.head_size}: it must be even and from 2 to 256")
    if (count := sum(config.weight_counts())) > WEIGHTS_MAX:
        problems.append(f"{count:,} weights: the limit is {WEIGHTS_MAX:,}")
    return msgspec.structs.replace(config, tokenizer_class=str(values.get("tokenizer_class") or ""))


def _head_size(settings: Settings, width: int, heads: int) -> int:
    if width % heads and settings.complete:
        settings.problems.append(f"{width} channels cannot be divided into {heads} heads")
    return width // heads


def _bert(settings: Settings) -> ModelConfig:
    settings.require("position_embedding_type", "absolute", "this position encoding")
    settings.require("is_decoder", False, "BERT as a decoder")
    width = settings.integer("hidden_size", 768, WIDTH_MAX)
    heads = settings.integer("num_attention_heads", 12, HEADS_MAX)
    return ModelConfig(
        family="bert",
        vocabulary=settings.integer("vocab_size", 30522, VOCABULARY_MAX),
        positions=settings.integer("max_position_embeddings", 512),
        width=width,
        heads=heads,
        key_heads=heads,
        head_size=_head_size(settings, width, heads),
        hidden=settings.integer("intermediate_size", 3072, HIDDEN_MAX),
        layers=settings.integer("num_hidden_layers", 12, LAYERS_MAX),
        activation=settings.activation("hidden_act", "gelu"),
        epsilon=settings.number("layer_norm_eps", 1e-12, 0, 1),
        token_types=settings.integer("type_vocab_size", 2),
    )


def _gpt2(settings: Settings) -> ModelConfig:
    def key(short: str, alias: str) -> str:
        return alias if alias in settings.values else short

    width = settings.integer(key("n_embd", "hidden_size"), 768, WIDTH_MAX)
    heads = settings.integer(key("n_head", "num_attention_heads"), 12, HEADS_MAX)
    return ModelConfig(
        family="gpt2",
        vocabulary=settings.integer("vocab_size", 50257, VOCABULARY_MAX),
        positions=settings.integer(key("n_positions", "max_position_embeddings"), 1024),
        width=width,
        heads=heads,
        key_heads=heads,
        head_size=_head_size(settings, width, heads),
        hidden=settings.integer("n_inner", 4 * width, HIDDEN_MAX),
        layers=settings.integer(key("n_layer", "num_hidden_layers"), 12, LAYERS_MAX),
        activation=settings.activation("activation_function", "gelu_new"),
        epsilon=settings.number("layer_norm_epsilon", 1e-5, 0, 1),
        tied=settings.flag("tie_word_embeddings", default=True),
        scale_scores_by_head_size=settings.flag("scale_attn_weights", default=True),
        scale_scores_by_layer=settings.flag("scale_attn_by_inverse_layer_idx", default=False),
    )


def _llama(settings: Settings) -> ModelConfig:
    width = settings.integer("hidden_size", 4096, WIDTH_MAX)
    heads = settings.integer("num_attention_heads", 32, HEADS_MAX)
    positions = settings.integer("max_position_embeddings", 2048)
    if settings.values.get("head_dim") is None:
        head_size = _head_size(settings, width, heads)
    else:
        head_size = settings.integer("head_dim", 2)
    if settings.integer("sliding_window", positions) < min(positions, CONTEXT_LENGTH_MAX):
        settings.reject("sliding_window", "sliding-window attention is not supported")
    return ModelConfig(
        family="llama",
        vocabulary=settings.integer("vocab_size", 32000, VOCABULARY_MAX),
        positions=positions,
        width=width,
        heads=heads,
        key_heads=settings.integer("num_key_value_heads", heads),
        head_size=head_size,
        hidden=settings.integer("intermediate_size", 11008, HIDDEN_MAX),
        layers=settings.integer("num_hidden_layers", 32, LAYERS_MAX),
        activation=settings.activation("hidden_act", "silu"),
        epsilon=settings.number("rms_norm_eps", 1e-6, 0, 1),
        tied=settings.flag("tie_word_embeddings", default=False),
        attention_bias=settings.flag("attention_bias", default=False),
        mlp_bias=settings.flag("mlp_bias", default=False),
        rope_frequencies=_rope(settings, min(head_size, HEAD_SIZE_MAX), positions),
    )


def _rope(settings: Settings, head_size: int, positions: int) -> tuple[int, ...]:
    """Reads `rope_parameters`, or the older `rope_theta` and `rope_scaling`."""
    key = "rope_scaling" if settings.values.get("rope_scaling") else "rope_parameters"
    if not isinstance(settings.values.get(key) or {}, dict):
        settings.reject(key, "expected an object")
    rope = Settings(as_object(settings.values.get(key)), settings.problems, f"{key}.")
    for scope in (settings, rope):
        scope.require("partial_rotary_factor", 1, "partial RoPE")
    settings.require("rope_interleaved", False, "interleaved RoPE")
    settings.require("rope_traditional", False, "interleaved RoPE")
    theta = (rope if "rope_theta" in rope.values else settings).number("rope_theta", 1e4, 1, 1e15)
    type_key = "rope_type" if "rope_type" in rope.values else "type"
    kind = rope.values.get(type_key, "default")
    if kind == "linear":
        return rope_frequencies(head_size, theta, rope.number("factor", None, 1, 1e6))
    if kind == "llama3":
        factor = rope.number("factor", None, 1, 1e6)
        scaling = Llama3Scaling(
            rope.number("low_freq_factor", None, 1e-3, 1e6),
            rope.number("high_freq_factor", None, 1e-3, 1e6),
            rope.integer("original_max_position_embeddings", positions),
        )
        return rope_frequencies(head_size, theta, factor, scaling)
    # Dynamic scaling only changes sequences longer than `max_position_embeddings`.
    if kind not in ("default", "dynamic"):
        rope.reject(type_key, "the supported RoPE types are default, dynamic, linear and llama3")
    return rope_frequencies(head_size, theta)


def parse_end_tokens(
    config: ModelConfig, sources: list[JsonObject], extra: list[int], problems: list[str]
) -> tuple[int, ...]:
    """Returns `extra` and the `eos_token_id` of the first source that has one."""
    if config.family == "bert":
        return ()
    default = {"eos_token_id": 50256 if config.family == "gpt2" else 2}
    stated = [source for source in sources if "eos_token_id" in source] or [default]
    candidates = (as_list(source["eos_token_id"]) for source in stated)
    tokens = next(filter(None, candidates), as_list(None))
    if any(type(token) is not int for token in tokens):
        problems.append("eos_token_id: expected an integer or a list of integers")
        return ()
    # A token outside the vocabulary is never generated.
    unique = sorted({token for token in (*tokens, *extra) if 0 <= token < config.vocabulary})
    if len(unique) > END_TOKENS_MAX:
        problems.append(f"{len(unique)} end tokens: the limit is {END_TOKENS_MAX}")
    return tuple(unique)
