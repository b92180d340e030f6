"""Applies tokenizer_config.json to tokenizer.json, as Transformers 5 does on loading.

The digest covers the result, so a part that already has the right behaviour is left unchanged.
"""

from __future__ import annotations

from typing import Final

from maxwell.proofs.transformers.checkpoint_files import JsonObject, as_list, as_object, quote

GENERIC_CLASS: Final = "TokenizersBackend"
"""Uses tokenizer.json as it is. Other classes take only its vocabulary and post-processor."""
_LAYOUTS: Final = {
    "BertTokenizer": ("BertNormalizer", "BertPreTokenizer", "WordPiece"),
    "GPT2Tokenizer": (None, "ByteLevel", "ByteLevel"),
    "LlamaTokenizer": (None, "Metaspace", "Sequence"),
}
"""The types of normalizer, pre-tokenizer and decoder that each class builds."""
_OVERRIDES: Final = (
    # Class, part, setting, key in the part, and the class's default.
    ("BertTokenizer", "normalizer", "do_lower_case", "lowercase", True),
    ("BertTokenizer", "normalizer", "strip_accents", "strip_accents", None),
    ("BertTokenizer", "normalizer", "tokenize_chinese_chars", "handle_chinese_chars", True),
    ("GPT2Tokenizer", "pre_tokenizer", "add_prefix_space", "add_prefix_space", False),
)
_SPACE: Final = "\N{LOWER ONE EIGHTH BLOCK}"


def tokenizer_class(stated: object, family: str, spec: JsonObject | None) -> str:
    """Returns the name of the class that Transformers would load."""
    if stated:
        name = str(stated).removesuffix("Fast")
        return GENERIC_CLASS if name == "PreTrainedTokenizer" else name
    if family == "bert":
        is_wordpiece = spec is None or as_object(spec.get("model")).get("type") != "BPE"
        return "BertTokenizer" if is_wordpiece else GENERIC_CLASS
    return "GPT2Tokenizer" if family == "gpt2" or spec is None else GENERIC_CLASS


def apply_settings(
    spec: JsonObject, kind: str, settings: JsonObject, *, lowercase: bool
) -> list[str]:
    """Updates `spec` for the class `kind`. Returns notes on where Transformers still differs."""
    notes: list[str] = []
    spec["padding"] = spec["truncation"] = None
    model = as_object(spec.get("model"))
    if model.get("dropout"):
        model["dropout"] = None
    if kind == "LlamaTokenizer" and _SPACE in as_object(model.get("vocab")):
        _use_metaspace(spec, settings)
    for owner, name, setting, key, default in _OVERRIDES:
        part, value = as_object(spec.get(name)), settings.get(setting)
        if part.get("type") not in ("BertNormalizer", "ByteLevel") or key not in part:
            continue
        if isinstance(value, bool):
            if kind == GENERIC_CLASS and part[key] != value:
                notes.append(f"{setting} overrides tokenizer.json, unlike in Transformers 5")
            part[key] = value
        # Without `strip_accents`, accents are stripped from lowercased text only.
        elif kind == owner and not (default is None and part[key] == part.get("lowercase")):
            part[key] = default
    if kind != GENERIC_CLASS and not _has_layout(spec, kind):
        notes.append(
            f"text is split as tokenizer.json specifies; Transformers 5 uses the rules of "
            f"{quote(kind)} instead, which can give other tokens"
        )
    if lowercase and as_object(spec.get("normalizer")).get("lowercase") is not True:
        steps = [{"type": "Lowercase"}, *as_list(spec.get("normalizer"))]
        spec["normalizer"] = {"type": "Sequence", "normalizers": steps}
    return notes


def _has_layout(spec: JsonObject, kind: str) -> bool:
    normalizer, splitter, decoder, model = (
        as_object(spec.get(name)) for name in ("normalizer", "pre_tokenizer", "decoder", "model")
    )
    return (
        (normalizer.get("type"), splitter.get("type"), decoder.get("type")) == _LAYOUTS.get(kind)
        and normalizer.get("clean_text") is not False
        and splitter.get("use_regex") is not False
        and not model.get("ignore_merges")
        and model.get("max_input_chars_per_word", 100) == 100
        and bool(model.get("byte_fallback")) == (kind == "LlamaTokenizer")
        and (kind != "BertTokenizer" or spec.get("post_processor") is not None)
    )


def _use_metaspace(spec: JsonObject, settings: JsonObject) -> None:
    """Replaces older SentencePiece layouts, which add a space after every special token."""
    prefix = settings.get("add_prefix_space") is not False
    scheme = "always" if settings.get("legacy") else "first"
    if spec.get("normalizer"):
        spec["normalizer"] = None
    spec["pre_tokenizer"] = {
        "type": "Metaspace",
        "replacement": _SPACE,
        "prepend_scheme": scheme if prefix else "never",
        "split": False,
    }
    steps: list[JsonObject] = [
        {"type": "Replace", "pattern": {"String": _SPACE}, "content": " "},
        {"type": "ByteFallback"},
        {"type": "Fuse"},
    ]
    if prefix:
        steps.append({"type": "Strip", "content": " ", "start": 1, "stop": 0})
    spec["decoder"] = {"type": "Sequence", "decoders": steps}
