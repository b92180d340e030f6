"""Names every setting of a checkpoint that is not known to be applied or harmless."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from maxwell.proofs.transformers.checkpoint_files import quote

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.proofs.transformers.checkpoint_files import JsonObject

_NAMES_MAX: Final = 32


def _any_of(*patterns: str) -> re.Pattern[str]:
    """Compiles space-separated regular expressions, such as `top_[kph] min_p`, as alternatives."""
    return re.compile("|".join(" ".join(patterns).split()))


_METADATA: Final = r"_.* name_or_path transformers\.js_config .*_version"
_GENERATION: Final = _any_of(
    _METADATA,
    "(bos|eos|pad|sep|cls|mask|unk|decoder_start)_token_id",
    # Speed, and the form of the result.
    "use_cache cache_(implementation|config) max_cache_len compile_config disable_compile",
    "low_memory prefill_chunk_size .*assistant.* target_lookbehind return_dict(_in_generate)?",
    "output_(attentions|hidden_states|scores|logits|past) renormalize_logits remove_invalid_values",
    # Only for beam search, which is reported as `num_beams`.
    "early_stopping length_penalty num_beam_groups diversity_penalty",
)
_SAMPLING: Final = _any_of("temperature top_[kph] min_p typical_p (epsilon|eta)_cutoff")
_CONFIG: Final = _any_of(
    # Applied or rejected by `parse_config`.
    "model_type architectures vocab_size type_vocab_size max_position_embeddings head_dim",
    "(hidden|intermediate)_size num_(hidden_layers|attention_heads|key_value_heads)",
    "n_(embd|head|inner|layer|positions) hidden_act activation_function (attention|mlp)_bias",
    "layer_norm_eps(ilon)? rms_norm_eps tie_word_embeddings position_embedding_type",
    "scale_attn_(weights|by_inverse_layer_idx) sliding_window partial_rotary_factor",
    "rope_(theta|scaling|parameters|interleaved|traditional) add_cross_attention",
    "is_(causal|decoder|encoder_decoder) tokenizer_class",
    # Training, task heads, and the precision and order of float operations.
    ".*dropout.* .*_pdrop initializer_range gradient_checkpointing pretraining_tp is_llama_config",
    "summary_.* pooler_.* id2label label2id num_labels problem_type finetuning_task n_ctx",
    "task_specific_params (torch_)?dtype use_bfloat16 torchscript tf_legacy_loss",
    "tie_encoder_decoder reorder_and_upcast_attn chunk_size_feed_forward attn_implementation",
)
_TOKENIZER: Final = _any_of(
    _METADATA,
    # Applied, rejected or reported by `import_tokenizer`.
    "tokenizer_class chat_template added_tokens_decoder add_(bos|eos)_token add_prefix_space",
    "(additional|extra|model_specific)_special_tokens legacy clean_up_tokenization_spaces",
    "do_lower_case strip_accents tokenize_chinese_chars",
    # Prompts are never padded or truncated.
    "(model_)?max_len(gth)? padding_side pad_to_multiple_of pad_token_type_id stride",
    "truncation_(side|strategy) model_input_names trim_offsets",
    # Left by loading and saving.
    ".*_file backend is_local local_files_only use_fast from_slow vocab_size",
)
_NEUTRAL: Final[JsonObject] = {
    "do_sample": False,
    "num_beams": 1,
    "num_return_sequences": 1,
    "min_length": 0,
    "min_new_tokens": 0,
    "repetition_penalty": 1,
    "encoder_repetition_penalty": 1,
    "no_repeat_ngram_size": 0,
    "encoder_no_repeat_ngram_size": 0,
    "guidance_scale": 1,
    "token_healing": False,
    "do_basic_tokenize": True,
    "errors": "replace",
    "split_special_tokens": False,
    "spaces_between_special_tokens": False,
    "use_default_system_prompt": False,
}
"""The values with which unsupported settings have no effect."""


def model_notes(config: JsonObject, generation: JsonObject) -> list[str]:
    """Reports on config.json, which may also hold decoding settings, and generation_config.json."""

    def ignored(values: JsonObject) -> list[str]:
        names = _unknown(values, _GENERATION)
        return [name for name in names if values.get("do_sample") or not _SAMPLING.fullmatch(name)]

    return [
        *note_ignored(
            [key for key in ignored(config) if not _CONFIG.fullmatch(key)], "config.json"
        ),
        *note_ignored(ignored(generation), "generation_config.json", "decoding"),
    ]


def embedding_notes(settings: JsonObject) -> list[str]:
    """Reports on sentence_bert_config.json."""
    names = _unknown(settings, _any_of("max_seq_length do_lower_case"))
    return note_ignored(names, "sentence_bert_config.json")


def unknown_tokenizer_settings(settings: JsonObject) -> list[str]:
    """Lists the keys of tokenizer_config.json that have no known meaning."""
    return _unknown(settings, _TOKENIZER)


def note_ignored(names: Sequence[str], where: str, subject: str = "the import") -> list[str]:
    """Returns one note that lists untrusted `names`, or no note if there are none."""
    shown = [
        name if re.fullmatch(r"\w{1,80}", name, re.ASCII) else quote(name)
        for name in names[:_NAMES_MAX]
    ]
    more = f" and {len(names) - len(shown):,} more" if len(names) > len(shown) else ""
    return [f"{subject} ignores {', '.join(shown)}{more} in {where}"] if names else []


def _unknown(values: JsonObject, known: re.Pattern[str]) -> list[str]:
    return [
        name
        for name, value in values.items()
        if value not in (None, [], {}, _NEUTRAL.get(name))
        and not (name.isprintable() and known.fullmatch(name))
    ]
