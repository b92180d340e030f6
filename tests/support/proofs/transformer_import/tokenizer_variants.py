"""Tokenizer settings, and the tokens that Transformers produces with them.

To record them, run this file with Transformers installed and `PYTHONPATH=tests`.
"""

from __future__ import annotations

import json
import string
import tempfile
from pathlib import Path

from support.tiny_transformers import byte_tokenizer, write_checkpoint, write_json

RECORDED = Path(__file__).with_name("transformers_tokens.json")
TEXTS = ["Hi é", "  a", "a <t> b<u>", "<s>a</s> b", "a <|im_end|> b"]
CHAT = [{"role": "user", "content": "hé"}]
FLAGS = {"single_word": False, "lstrip": False, "rstrip": False, "normalized": False}


def sentencepiece(**flags) -> dict:
    """Returns a tokenizer.json in the older SentencePiece layout."""
    special = ["<unk>", "<s>", "</s>"]
    pieces = [*special, *(f"<0x{byte:02X}>" for byte in range(256)), "▁", *string.ascii_letters]
    single = [
        {"SpecialToken": {"id": "<s>", "type_id": 0}},
        {"Sequence": {"id": "A", "type_id": 0}},
    ]
    return {
        "version": "1.0",
        "added_tokens": [
            {"id": index, "content": token, "special": True, **FLAGS, **flags}
            for index, token in enumerate(special)
        ],
        "normalizer": {
            "type": "Sequence",
            "normalizers": [
                {"type": "Prepend", "prepend": "▁"},
                {"type": "Replace", "pattern": {"String": " "}, "content": "▁"},
            ],
        },
        "pre_tokenizer": None,
        "post_processor": {
            "type": "TemplateProcessing",
            "single": single,
            "pair": [*single, {"Sequence": {"id": "B", "type_id": 1}}],
            "special_tokens": {"<s>": {"id": "<s>", "ids": [1], "tokens": ["<s>"]}},
        },
        "decoder": {
            "type": "Sequence",
            "decoders": [
                {"type": "Replace", "pattern": {"String": "▁"}, "content": " "},
                {"type": "ByteFallback"},
                {"type": "Fuse"},
                {"type": "Strip", "content": " ", "start": 1, "stop": 0},
            ],
        },
        "model": {
            "type": "BPE",
            "byte_fallback": True,
            "vocab": {piece: index for index, piece in enumerate(pieces)},
            "merges": [],
        },
    }


OLD = {"tokenizer.json": sentencepiece()}
NORMALIZED = {"tokenizer.json": sentencepiece(normalized=True)}
VOCABULARY = {"tokenizer.json": None, "vocab.json": byte_tokenizer("llama")["model"]["vocab"]}
CASED = {
    "tokenizer.json": {
        "version": "1.0",
        "added_tokens": [],
        "normalizer": {
            "type": "BertNormalizer",
            "clean_text": True,
            "handle_chinese_chars": True,
            "strip_accents": None,
            "lowercase": False,
        },
        "pre_tokenizer": {"type": "BertPreTokenizer"},
        "post_processor": {"type": "BertProcessing", "cls": ["[CLS]", 1], "sep": ["[SEP]", 2]},
        "decoder": {"type": "WordPiece", "prefix": "##", "cleanup": True},
        "model": {
            "type": "WordPiece",
            "unk_token": "[UNK]",
            "continuing_subword_prefix": "##",
            "max_input_chars_per_word": 100,
            "vocab": {"[UNK]": 0, "[CLS]": 1, "[SEP]": 2, "Hi": 3, "hi": 4, "e": 5, "a": 6},
        },
    }
}
LLAMA, GPT2 = {"tokenizer_class": "LlamaTokenizerFast"}, {"tokenizer_class": "GPT2Tokenizer"}
GENERIC = {"tokenizer_class": "PreTrainedTokenizerFast", "eos_token": "</s>"}
TOKEN_MAP = {"special_tokens_map.json": {"eos_token": "<t>"}}
END = {"content": "<|im_end|>", "special": True, **FLAGS}
# Each variant has the keys of tokenizer_config.json, and other files.
VARIANTS = {
    "llama": (LLAMA, OLD),
    "llama-legacy": (LLAMA | {"legacy": True}, OLD),
    "llama-no-prefix": (LLAMA | {"add_prefix_space": False}, OLD),
    "llama-flags": (LLAMA | {"add_bos_token": False, "add_eos_token": True}, OLD),
    "llama-normalized": (LLAMA, NORMALIZED),
    "old-layout": (GENERIC, OLD),
    "old-layout-normalized": (GENERIC, NORMALIZED),
    "old-layout-no-class": ({"eos_token": "</s>", "legacy": False}, OLD),
    "decoder-new": ({"added_tokens_decoder": {"259": {"content": "<t>"}}}, {}),
    "decoder-gap": ({"added_tokens_decoder": {"270": {"content": "<t>", "rstrip": True}}}, {}),
    "decoder-flags": ({"added_tokens_decoder": {"258": END | {"lstrip": True}}}, {}),
    "added-file": ({}, {"added_tokens.json": {"<u>": 260, "<t>": 259}}),
    "map-wins": ({"eos_token": "<|im_end|>"}, TOKEN_MAP),
    "map-loses": ({"eos_token": "<|im_end|>", "added_tokens_decoder": {"258": END}}, TOKEN_MAP),
    "map-additional": ({}, {"special_tokens_map.json": {"additional_special_tokens": ["<t>"]}}),
    "new-named": ({"pad_token": "<t>", "bos_token": "<u>"}, {}),
    "additional": ({"additional_special_tokens": ["<u>", "<t>"]}, {}),
    "own-name": ({"turn_token": "<t>"}, {}),
    "extra-names": ({"extra_special_tokens": {"turn_token": "<u>"}}, {}),
    "gpt2-prefix": (GPT2 | {"add_prefix_space": True}, {}),
    "gpt2-flags": (GPT2 | {"add_bos_token": True, "add_eos_token": True}, VOCABULARY),
    "bert-default": ({"tokenizer_class": "BertTokenizer"}, CASED),
    "bert-cased": ({"tokenizer_class": "BertTokenizer", "do_lower_case": False}, CASED),
    "tojson": ({"chat_template": "{{ ['é', documents] | tojson(True, separators=';=') }}"}, {}),
}


def write_variant(directory: Path, name: str) -> Path:
    settings, files = VARIANTS[name]
    write_checkpoint(directory, "llama", vocab_size=320)
    template = "{{ bos_token }}{{ messages[0].content }}{{ eos_token }}a{{ turn_token }}"
    write_json(directory / "tokenizer_config.json", {"chat_template": template} | settings)
    (directory / "merges.txt").write_text("#version: 0.2\n")
    for file, value in files.items():
        if value is None:
            (directory / file).unlink()
        else:
            write_json(directory / file, value)
    return directory


def record() -> None:
    from transformers import AutoTokenizer

    lines = []
    for name in VARIANTS:
        with tempfile.TemporaryDirectory() as directory:
            tokenizer = AutoTokenizer.from_pretrained(write_variant(Path(directory), name))
        chat = tokenizer.apply_chat_template(CHAT, add_generation_prompt=True)["input_ids"]
        lines.append(f'"{name}": {json.dumps([*map(tokenizer.encode, TEXTS), chat])}')
    RECORDED.write_text("{\n" + ",\n".join(lines) + "\n}\n")


if __name__ == "__main__":
    record()
