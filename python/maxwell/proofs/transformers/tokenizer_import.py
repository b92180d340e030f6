"""Converts a checkpoint's tokenizer files into one canonical tokenizer.json.

The aim is to tokenize as Transformers would, and to note where the result differs. `spec` is the
content of tokenizer.json, `kind` the tokenizer's class in Transformers, and `settings` the merged
tokenizer_config.json and special_tokens_map.json. `import_tokenizer` applies the settings to
`spec`, adds the tokens that they declare, and then checks the chat template. `stated` has only the
settings in the files, without the defaults of `kind`. `saved` is None if tokenizer.json is absent,
and `frame` has the tokens that surround every input, such as `[CLS]` and `[SEP]`.
"""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.proofs.optional_imports import import_optional
from maxwell.proofs.transformers.chat_template import template_notes
from maxwell.proofs.transformers.checkpoint_files import (
    JsonObject,
    as_list,
    as_object,
    corrupt,
    quote,
    read_object,
    read_text,
)
from maxwell.proofs.transformers.ignored_settings import note_ignored, unknown_tokenizer_settings
from maxwell.proofs.transformers.text_codec import TEMPLATE_BYTES_MAX, TEXT_BYTES_MAX
from maxwell.proofs.transformers.tokenizer_settings import apply_settings, tokenizer_class

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from maxwell.proofs.transformers.checkpoint_config import ModelConfig
    from maxwell.proofs.transformers.checkpoint_files import CheckpointFiles

_SPECIAL_NAMES: Final = tuple(
    f"{role}_token" for role in ("bos", "eos", "unk", "sep", "pad", "cls", "mask")
)
_SPECIAL_LENGTH_MAX: Final = 256
_SPECIAL_COUNT_MAX: Final = 16
"""These two limits keep the manifest below 64 KiB, at 12 bytes per escaped character."""
_DEFAULT_TOKENS: Final = {
    "BertTokenizer": {
        f"{role}_token": f"[{role.upper()}]" for role in ("unk", "sep", "pad", "cls", "mask")
    },
    "GPT2Tokenizer": dict.fromkeys(("bos_token", "eos_token", "unk_token"), "<|endoftext|>"),
    "LlamaTokenizer": {"bos_token": "<s>", "eos_token": "</s>", "unk_token": "<unk>"},
}
_FLAGS: Final = ("single_word", "lstrip", "rstrip", "special")


class ImportedTokenizer(msgspec.Struct, frozen=True, kw_only=True):
    """The text-processing files of an imported model."""

    tokenizer_json: bytes
    chat_template: bytes | None
    special_tokens: dict[str, str]
    chat_end_tokens: list[int]
    """The tokenizer's end token if there is a chat template. Many configs omit it."""
    notes: list[str]
    """Where the result differs from Transformers."""


def import_tokenizer(
    files: CheckpointFiles, config: ModelConfig, problems: list[str], *, lowercase: bool
) -> ImportedTokenizer | None:
    """Reads tokenizer.json, or builds it from vocab.txt or from vocab.json and merges.txt.

    Returns None, and appends to `problems`, if the tokenizer is unsupported.
    """
    stated = _read_settings(files)
    if stated.get("auto_map"):
        problems.append("tokenizer_config.json: custom tokenizer code is not supported")
    saved = read_object(files, "tokenizer.json")
    kind = tokenizer_class(
        stated.get("tokenizer_class") or config.tokenizer_class, config.family, saved
    )
    # New special tokens are numbered in the order of `_SPECIAL_NAMES`.
    settings: JsonObject = dict.fromkeys(_SPECIAL_NAMES) | _DEFAULT_TOKENS.get(kind, {}) | stated
    spec = _convert_vocabulary(files, kind, settings, problems) if saved is None else saved
    if spec is None:
        return None
    notes = apply_settings(spec, kind, settings, lowercase=lowercase)
    original = _serialize(spec)
    vocabulary, frame = _load(original)
    listed = None
    # Without a spare embedding the file can add nothing, and an offline cache may lack it.
    if saved is None or (
        len(vocabulary) < config.vocabulary and "added_tokens_decoder" not in settings
    ):
        listed = read_object(files, "added_tokens.json")
    omitted = add_tokens(spec, settings, listed or {}, vocabulary, config.vocabulary)
    notes += note_ignored(omitted, "the added tokens, because the model has no embedding left")
    if saved is None and kind == "GPT2Tokenizer":
        spec["post_processor"] = _post_processor(spec, settings)
    if (encoded := _serialize(spec)) != original:
        vocabulary, frame = _load(encoded)
    largest = max((*vocabulary.values(), *frame), default=0)
    if largest >= config.vocabulary:
        problems.append(
            f"the tokenizer has token {largest}, but the model has only {config.vocabulary} tokens"
        )
    ignored = _ignored_settings(settings, vocabulary, frame)
    is_bpe = "merges" in as_object(spec.get("model"))  # Transformers never cleans up BPE text.
    if settings.get("clean_up_tokenization_spaces") and config.family != "bert" and not is_bpe:
        ignored.append("clean_up_tokenization_spaces")
    notes += note_ignored(ignored, "tokenizer_config.json")

    template = "" if config.family == "bert" else _chat_template(files, settings) or ""
    used = named_tokens(settings).keys() & re.findall(r"\w{1,64}", template, re.ASCII)
    special = _special_tokens(stated) | _special_tokens(settings, sorted(used))
    _serialize([template, special])  # Rejects invalid Unicode.
    if len(template.encode()) > TEMPLATE_BYTES_MAX:
        problems.append("the chat template is larger than 1 MiB")
    elif len(special) > _SPECIAL_COUNT_MAX:
        problems.append(f"{len(special)} named special tokens: the limit is {_SPECIAL_COUNT_MAX}")
    elif template and not problems:
        notes += template_notes(template, tuple(special.items()), TEXT_BYTES_MAX)
    end = vocabulary.get(special.get("eos_token", "")) if template else None
    return ImportedTokenizer(
        tokenizer_json=encoded,
        chat_template=template.encode() or None,
        special_tokens=special,
        chat_end_tokens=[] if end is None else [end],
        notes=notes,
    )


def _read_settings(files: CheckpointFiles) -> JsonObject:
    """Merges the settings. special_tokens_map.json wins, unless `added_tokens_decoder` is set."""
    settings = read_object(files, "tokenizer_config.json") or {}
    tokens = read_object(files, "special_tokens_map.json") or {}
    base, overrides = (
        (tokens, settings) if "added_tokens_decoder" in settings else (settings, tokens)
    )
    return overrides | base | {key: value for key, value in overrides.items() if value is not None}


def _ignored_settings(
    settings: JsonObject, vocabulary: dict[str, int], frame: list[int]
) -> list[str]:
    named = named_tokens(settings)
    ignored = [name for name in unknown_tokenizer_settings(settings) if name not in named]
    # tokenizer.json overrides these flags in Transformers 5, but not in earlier versions.
    flags = [key for key in ("add_bos_token", "add_eos_token") if settings.get(key) is not None]
    wanted = [token_text(settings[key.removeprefix("add_")]) for key in flags if settings[key]]
    if frame != [vocabulary.get(str(token)) for token in wanted]:
        ignored += flags
    return ignored


def _serialize(value: object) -> bytes:
    try:
        return json.dumps(value, ensure_ascii=False, sort_keys=True, separators=(",", ":")).encode()
    except (UnicodeEncodeError, RecursionError) as error:
        raise corrupt(
            "the tokenizer files contain invalid Unicode or are nested too deeply"
        ) from error


def _load(data: bytes) -> tuple[dict[str, int], list[int]]:
    """Validates a tokenizer. Returns its vocabulary and the tokens that it adds to every input."""
    tokenizers = import_optional("tokenizers")
    try:
        compiled = tokenizers.Tokenizer.from_str(data.decode()).compile()
        return compiled.get_vocab(), list(compiled.encode("").ids)
    except KeyboardInterrupt, SystemExit:
        raise
    except BaseException as error:  # a Rust panic is not an `Exception`
        raise corrupt(f"the tokenizer is invalid: {quote(str(error))}") from error


def _special_tokens(settings: JsonObject, names: Sequence[str] = _SPECIAL_NAMES) -> dict[str, str]:
    tokens: dict[str, str] = {}
    values = settings | named_tokens(settings)
    for name in names:
        value = token_text(values.get(name))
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


def _convert_vocabulary(
    files: CheckpointFiles, kind: str, settings: JsonObject, problems: list[str]
) -> JsonObject | None:
    """Builds the tokenizer of a checkpoint that predates tokenizer.json."""
    if kind == "BertTokenizer" and (lines := read_text(files, "vocab.txt")) is not None:
        tokens = lines.removesuffix("\n").split("\n")
        vocabulary: JsonObject = {token: index for index, token in enumerate(tokens)}
        special = _DEFAULT_TOKENS[kind] | _special_tokens(settings)
        spec = _wordpiece(vocabulary, special)
    elif (
        kind == "GPT2Tokenizer"
        and (vocabulary := read_object(files, "vocab.json") or {})
        and (merges := read_text(files, "merges.txt")) is not None
    ):
        spec = _byte_level_bpe(vocabulary, merges)
    else:
        problems.append(
            f"no tokenizer.json, and no WordPiece or byte-level BPE vocabulary for {quote(kind)}; "
            "save the tokenizer with a current version of Transformers"
        )
        return None
    return spec | {"version": "1.0", "added_tokens": []}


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


def _post_processor(spec: JsonObject, settings: JsonObject) -> JsonObject | None:
    """Implements `add_bos_token` and `add_eos_token`."""
    ids = {token["content"]: token["id"] for token in spec["added_tokens"]}
    special = _special_tokens(settings)
    start, end = (
        [special[name]] if settings.get(f"add_{name}") is True and special.get(name) in ids else []
        for name in ("bos_token", "eos_token")
    )
    if not start and not end:
        return None
    single = [{"SpecialToken": {"id": token, "type_id": 0}} for token in start + end]
    single.insert(len(start), {"Sequence": {"id": "A", "type_id": 0}})
    return {
        "type": "TemplateProcessing",
        "single": single,
        "pair": [*single, {"Sequence": {"id": "B", "type_id": 1}}],
        "special_tokens": {
            token: {"id": token, "ids": [ids[token]], "tokens": [token]} for token in start + end
        },
    }


def token_text(value: object) -> object:
    """Returns the text of a token, which settings give as a string or as an object with flags."""
    return as_object(value).get("content", value)


def named_tokens(settings: JsonObject) -> JsonObject:
    """Returns the tokens that have a name, such as `eos_token` or a model's own `image_token`."""
    named = {name: value for name, value in settings.items() if name.endswith("_token")}
    for key in ("model_specific_special_tokens", "extra_special_tokens"):
        named |= as_object(settings.get(key))
    return {name: value for name, value in named.items() if isinstance(token_text(value), str)}


def add_tokens(
    spec: JsonObject,
    settings: JsonObject,
    listed: JsonObject,
    vocabulary: Mapping[str, int],
    size: int,
) -> list[str]:
    """Adds the tokens of `settings` and of added_tokens.json (`listed`) to a valid tokenizer.

    As in Transformers, a token outside `vocabulary` gets the next free ID, whichever it states.
    Returns the tokens that were left out because the model has only `size` embeddings.
    """
    before = {entry["content"]: entry for entry in as_list(spec.get("added_tokens"))}
    entries, next_id = dict(before), max(vocabulary.values(), default=-1) + 1
    # `normalized` has no effect without a normalizer, so it must not change the digest.
    normalizes = bool(spec.get("normalizer"))
    omitted: list[str] = []
    for content, entry in _declared_tokens(settings, listed, before, normalizes).items():
        token_id = vocabulary.get(content, next_id)
        if token_id >= size:
            omitted.append(content)
        elif content:
            next_id = max(next_id, token_id + 1)
            entries[content] = {
                **before.get(content, {}),
                **{flag: entry.get(flag, False) for flag in _FLAGS},
                "normalized": entry.get("normalized", not entry.get("special")),
                "content": content,
                "id": token_id,
            }
            if content in before and not normalizes:
                entries[content]["normalized"] = before[content].get("normalized", False)
    if entries != before:
        spec["added_tokens"] = sorted(entries.values(), key=lambda entry: entry["id"])
    return omitted


def _declared_tokens(
    settings: JsonObject, listed: JsonObject, present: JsonObject, normalizes: bool
) -> dict[str, JsonObject]:
    """Returns the flags of the tokens to add or update, in the order of Transformers.

    Tokens that state an ID come first, sorted by it. Special tokens follow, unless they are already
    `present` in tokenizer.json. Finally, every named token is marked as special.
    """
    named = named_tokens(settings).values()
    extra = settings.get("extra_special_tokens") or settings.get("additional_special_tokens")
    fixed = {"special": True} if normalizes else {"special": True, "normalized": False}
    special = {
        text: as_object(value) | fixed
        for value in (*named, *as_list(extra))
        if isinstance(text := token_text(value), str)
    }
    numbered: dict[int, JsonObject] = {}
    for content, token_id in listed.items():
        if type(token_id) is not int:
            raise corrupt(f"the ID of the token {quote(content)} is not an integer")
        if content not in present:
            numbered[token_id] = {"content": content, "special": content in special}
    for key, entry in as_object(settings.get("added_tokens_decoder")).items():
        if not (key.isascii() and key.isdigit() and len(key) < 10):
            raise corrupt(f"added_tokens_decoder has the invalid token ID {quote(key)}")
        if not isinstance(as_object(entry).get("content"), str):
            raise corrupt(f"token {key} in added_tokens_decoder has no content")
        numbered[int(key)] = entry
    declared = {entry["content"]: entry for _, entry in sorted(numbered.items())}
    for text, entry in special.items():
        if text not in present:
            declared.setdefault(text, entry)
    for text in (str(token_text(value)) for value in named):
        declared[text] = (declared.get(text) or present[text]) | {"special": True}
    return declared
