"""Converts a checkpoint's tokenizer files into one canonical tokenizer.json."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any, Final

import msgspec

from maxwell.proofs.optional_imports import import_optional
from maxwell.proofs.transformers.checkpoint_files import (
    JsonObject,
    as_list,
    as_object,
    corrupt,
    quote,
    read_object,
    read_text,
)
from maxwell.proofs.transformers.text_codec import TEMPLATE_BYTES_MAX

if TYPE_CHECKING:
    from maxwell.proofs.transformers.checkpoint_config import ModelConfig
    from maxwell.proofs.transformers.checkpoint_files import CheckpointFiles

_SPECIAL_NAMES: Final = tuple(
    f"{role}_token" for role in ("bos", "eos", "unk", "sep", "pad", "cls", "mask")
)
_SPECIAL_LENGTH_MAX: Final = 256
"""Keeps the manifest below 64 KiB, at 12 bytes per escaped character."""
_WORDPIECE_DEFAULTS: Final = {
    f"{role}_token": f"[{role.upper()}]" for role in ("unk", "sep", "pad", "cls", "mask")
}
_BPE_DEFAULTS: Final = dict.fromkeys(("bos_token", "eos_token", "unk_token"), "<|endoftext|>")


class ImportedTokenizer(msgspec.Struct, frozen=True, kw_only=True):
    """The text-processing files of an imported model."""

    tokenizer_json: bytes
    chat_template: bytes | None
    special_tokens: dict[str, str]
    chat_end_tokens: list[int]
    """The tokenizer's end token if there is a chat template. Many configs omit it."""


def import_tokenizer(
    files: CheckpointFiles, config: ModelConfig, problems: list[str], *, lowercase: bool
) -> ImportedTokenizer | None:
    """Reads tokenizer.json, or builds it from vocab.txt or from vocab.json and merges.txt.

    Returns None, and appends to `problems`, if the tokenizer is unsupported.
    """
    settings = read_object(files, "tokenizer_config.json") or {}
    special = _special_tokens(read_object(files, "special_tokens_map.json") or {})
    special |= _special_tokens(settings)
    if settings.get("auto_map"):
        problems.append("tokenizer_config.json: custom tokenizer code is not supported")
    spec = read_object(files, "tokenizer.json")
    if spec is None:
        spec = _convert_vocabulary(files, config, settings, special, problems)
    if spec is None:
        return None
    _apply_settings(spec, settings, lowercase=lowercase)
    template = None if config.family == "bert" else _chat_template(files, settings)
    try:
        text = json.dumps(spec, ensure_ascii=False, sort_keys=True, separators=(",", ":"))
        encoded = text.encode(), template.encode() if template else None
        "".join(special.values()).encode()
    except (UnicodeEncodeError, RecursionError) as error:
        raise corrupt(
            "the tokenizer files contain invalid Unicode or are nested too deeply"
        ) from error
    if len(encoded[1] or b"") > TEMPLATE_BYTES_MAX:
        problems.append("the chat template is larger than 1 MiB")
    vocabulary, added = _load(text)
    largest = max((*vocabulary.values(), *added), default=0)
    if largest >= config.vocabulary:
        problems.append(
            f"the tokenizer has token {largest}, but the model has only {config.vocabulary} tokens"
        )
    end = vocabulary.get(special.get("eos_token", "")) if template else None
    return ImportedTokenizer(
        tokenizer_json=encoded[0],
        chat_template=encoded[1],
        special_tokens=special,
        chat_end_tokens=[] if end is None else [end],
    )


def _load(text: str) -> tuple[dict[str, int], list[int]]:
    """Validates a tokenizer. Returns its vocabulary and the tokens that it adds to every input."""
    tokenizers = import_optional("tokenizers")
    try:
        compiled = tokenizers.Tokenizer.from_str(text).compile()
        return compiled.get_vocab(), list(compiled.encode("").ids)
    except (KeyboardInterrupt, SystemExit):
        raise
    except BaseException as error:  # a Rust panic is not an `Exception`
        raise corrupt(f"the tokenizer is invalid: {quote(str(error))}") from error


def _special_tokens(settings: JsonObject) -> dict[str, str]:
    tokens: dict[str, str] = {}
    for name in _SPECIAL_NAMES:
        value = as_object(settings.get(name)).get("content", settings.get(name))
        if isinstance(value, str) and 0 < len(value) <= _SPECIAL_LENGTH_MAX:
            tokens[name] = value
        elif value:
            raise corrupt(f"the tokenizer's {name} is invalid: {quote(value)}")
    return tokens


def _chat_template(files: CheckpointFiles, settings: JsonObject) -> str | None:
    template = read_text(files, "chat_template.jinja") or settings.get("chat_template")
    if template is None or isinstance(template, str):
        return template
    for entry in map(as_object, as_list(template)):
        if entry.get("name") == "default" and isinstance(entry.get("template"), str):
            return entry["template"]
    raise corrupt("chat_template in tokenizer_config.json has no template named `default`")


def _apply_settings(spec: JsonObject, settings: JsonObject, *, lowercase: bool) -> None:
    """Disables padding, truncation and dropout, and applies the overrides of Transformers."""
    spec["padding"] = spec["truncation"] = None
    if as_object(spec.get("model")).get("dropout"):
        spec["model"]["dropout"] = None
    normalizer = as_object(spec.get("normalizer"))
    if normalizer.get("type") == "BertNormalizer":
        for setting, key in (
            ("do_lower_case", "lowercase"),
            ("strip_accents", "strip_accents"),
            ("tokenize_chinese_chars", "handle_chinese_chars"),
        ):
            if isinstance(settings.get(setting), bool):
                normalizer[key] = settings[setting]
    splitter = as_object(spec.get("pre_tokenizer"))
    if splitter.get("type") == "ByteLevel" and isinstance(settings.get("add_prefix_space"), bool):
        splitter["add_prefix_space"] = settings["add_prefix_space"]
    if lowercase and normalizer.get("lowercase") is not True:
        steps = [{"type": "Lowercase"}, *as_list(spec.get("normalizer"))]
        spec["normalizer"] = {"type": "Sequence", "normalizers": steps}


def _convert_vocabulary(
    files: CheckpointFiles,
    config: ModelConfig,
    settings: JsonObject,
    special: dict[str, str],
    problems: list[str],
) -> JsonObject | None:
    """Builds the tokenizer of a checkpoint that predates tokenizer.json."""
    default = "BertTokenizer" if config.family == "bert" else "GPT2Tokenizer"
    kind = str(settings.get("tokenizer_class") or default).removesuffix("Fast")
    if kind == "BertTokenizer" and (lines := read_text(files, "vocab.txt")) is not None:
        tokens = lines.removesuffix("\n").split("\n")
        vocabulary: JsonObject = {token: index for index, token in enumerate(tokens)}
        special = _WORDPIECE_DEFAULTS | special
        spec = _wordpiece(vocabulary, special)
    elif (
        kind == "GPT2Tokenizer"
        and (vocabulary := read_object(files, "vocab.json") or {})
        and (merges := read_text(files, "merges.txt")) is not None
    ):
        special = _BPE_DEFAULTS | special
        spec = _byte_level_bpe(vocabulary, merges)
    else:
        problems.append(
            f"no tokenizer.json, and no WordPiece or byte-level BPE vocabulary for {quote(kind)}; "
            "save the tokenizer with a current version of Transformers"
        )
        return None
    added = _added_tokens(files, settings, vocabulary, special)
    spec |= {"version": "1.0", "added_tokens": added}
    if kind == "GPT2Tokenizer" and settings.get("add_bos_token") is True:
        ids = vocabulary | {token["content"]: token["id"] for token in added}
        spec["post_processor"] = _prepend(special["bos_token"], ids.get(special["bos_token"]))
    return spec


def _wordpiece(vocabulary: JsonObject, special: dict[str, str]) -> JsonObject:
    for name in ("cls_token", "sep_token", "unk_token"):
        if special[name] not in vocabulary:
            raise corrupt(f"vocab.txt lacks the token {quote(special[name])}")
    return {
        "normalizer": {
            "type": "BertNormalizer",
            "clean_text": True,
            "handle_chinese_chars": True,
            "strip_accents": None,
            "lowercase": True,
        },
        "pre_tokenizer": {"type": "BertPreTokenizer"},
        "post_processor": {
            "type": "BertProcessing",
            "cls": [special["cls_token"], vocabulary[special["cls_token"]]],
            "sep": [special["sep_token"], vocabulary[special["sep_token"]]],
        },
        "decoder": {"type": "WordPiece", "prefix": "##", "cleanup": True},
        "model": {
            "type": "WordPiece",
            "unk_token": special["unk_token"],
            "continuing_subword_prefix": "##",
            "max_input_chars_per_word": 100,
            "vocab": vocabulary,
        },
    }


def _byte_level_bpe(vocabulary: JsonObject, merges: str) -> JsonObject:
    lines = [line for line in merges.split("\n") if line and not line.startswith("#version")]
    byte_level = {"type": "ByteLevel", "add_prefix_space": False, "trim_offsets": True}
    return {
        "normalizer": None,
        "pre_tokenizer": dict(byte_level),
        "post_processor": None,
        "decoder": byte_level,
        "model": {"type": "BPE", "vocab": vocabulary, "merges": lines},
    }


def _prepend(token: str, token_id: object) -> JsonObject:
    """Returns a post-processor that starts every input with `token`."""
    single = [
        {"SpecialToken": {"id": token, "type_id": 0}},
        {"Sequence": {"id": "A", "type_id": 0}},
    ]
    return {
        "type": "TemplateProcessing",
        "single": single,
        "pair": [*single, {"Sequence": {"id": "B", "type_id": 1}}],
        "special_tokens": {token: {"id": token, "ids": [token_id], "tokens": [token]}},
    }


def _added_tokens(
    files: CheckpointFiles, settings: JsonObject, vocabulary: JsonObject, special: dict[str, str]
) -> list[JsonObject]:
    """Lists the tokens that are matched before the text is split."""
    ids = vocabulary | (extra := read_object(files, "added_tokens.json") or {})
    additional = as_list(settings.get("additional_special_tokens"))
    names = {*special.values(), *(token for token in additional if isinstance(token, str))}
    entries: dict[Any, JsonObject] = {}
    for content in sorted((names & ids.keys()) | extra.keys()):
        if type(ids[content]) is not int:
            raise corrupt(f"the ID of the token {quote(content)} is not an integer")
        entries[ids[content]] = {"content": content, "special": content in names}
    for key, entry in as_object(settings.get("added_tokens_decoder")).items():
        if not (key.isascii() and key.isdigit() and len(key) < 10):
            raise corrupt(f"added_tokens_decoder has the invalid token ID {quote(key)}")
        if not isinstance(as_object(entry).get("content"), str):
            raise corrupt(f"token {key} in added_tokens_decoder has no content")
        entries[int(key)] = entry
    flags = dict.fromkeys(("single_word", "lstrip", "rstrip", "special"), False)
    return [
        {**flags, "normalized": not entry.get("special"), **entry, "id": token_id}
        for token_id, entry in sorted(entries.items())
    ]
