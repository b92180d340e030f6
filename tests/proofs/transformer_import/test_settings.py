"""A checkpoint's settings are applied as in Transformers, rejected, or named in a note."""

from __future__ import annotations

import json
import random

import pytest

from maxwell.errors import ProofError
from maxwell.proofs.transformers.importer import describe_checkpoint, import_checkpoint
from maxwell.proofs.transformers.manifest import Architecture, Manifest
from maxwell.proofs.transformers.text_codec import TextCodec
from support.proofs.transformer_import.tokenizer_variants import (
    CHAT,
    END,
    RECORDED,
    TEXTS,
    VARIANTS,
    write_variant,
)
from support.proofs.transformer_import.variants import write_modules
from support.tiny_transformers import write_checkpoint, write_json

pytestmark = pytest.mark.slow


def import_codec(source) -> TextCodec:
    target = source / "model"
    import_checkpoint(source, target)
    architecture, *files = (
        (target / name).read_bytes()
        for name in ("architecture.json", "tokenizer.json", "chat_template.jinja")
    )
    return TextCodec(Manifest.parse(Architecture.parse(architecture).manifest), *files)


def llama_with(directory, file, **values):
    path = write_checkpoint(directory, "llama") / f"{file}.json"
    write_json(path, (json.loads(path.read_text()) if path.exists() else {}) | values)
    return directory


@pytest.mark.parametrize("name", VARIANTS)
def test_tokens_match_transformers_and_are_canonical(tmp_path, name):
    codec = import_codec(write_variant(tmp_path, name))
    prompts = [*map(codec.encode, TEXTS), codec.encode_chat(CHAT)]
    assert prompts == json.loads(RECORDED.read_text())[name]
    generator, pieces = random.Random(0), [" ", "\n", "a", "é", "<s>", "</s>", "<t>"]
    prompts += [codec.encode("".join(generator.choices(pieces, k=4))) for _ in range(200)]
    assert [tokens for tokens in prompts if not codec.is_canonical(tokens)] == []


@pytest.mark.parametrize("name", ["llama", "old-layout", "old-layout-normalized"])
def test_byte_tokens_that_spell_a_piece_are_not_canonical(tmp_path, name):
    codec = import_codec(write_variant(tmp_path, name))
    honest = codec.encode("a </s> b")
    spelled = [*honest[:-1], 3 + ord("b")]
    assert codec.decode(spelled) == codec.decode(honest)
    assert not codec.is_canonical(spelled)


@pytest.mark.parametrize(
    ("file", "key", "value", "expected"),
    [
        ("config", "residual_multiplier", 0, None),
        ("config", "repetition_penalty", 1.2, None),
        ("config", "a\x1b[2J", 1, "[2J"),
        ("generation_config", "sequence_bias", [[[1], 2.0]], None),
        ("generation_config", "begin_suppress_tokens", [1], None),
        ("generation_config", "stop_strings", ["."], None),
        ("generation_config", "forced_bos_token_id", 0, None),
        ("generation_config", "do_sample", True, None),
        ("generation_config", "future_setting", False, None),
        ("tokenizer_config", "split_special_tokens", True, None),
        ("tokenizer_config", "add_bos_token", True, None),
        ("tokenizer_config", "tokenizer_class", "Qwen2Tokenizer", "Qwen2Tokenizer"),
        ("tokenizer_config", "added_tokens_decoder", {"259": {"content": "<t>"}}, "<t>"),
        ("tokenizer_config", "chat_template", "{{ missing() }}", "'missing' is undefined"),
        ("tokenizer_config", "chat_template", "{% if %}", "cannot render"),
        ("tokenizer_config", "chat_template", "{{ nothing }}", "output is empty"),
        ("tokenizer_config", "chat_template", "{{ strftime_now('%Y') }}", "never today's date"),
    ],
)
def test_ignored_setting_is_named(tmp_path, file, key, value, expected):
    [note] = describe_checkpoint(llama_with(tmp_path, file, **{key: value})).notes
    assert (expected or f"ignores {key} in {file}.json") in note
    assert note.isprintable()


def test_ignored_sentence_transformers_setting_is_named(tmp_path):
    write_modules(write_checkpoint(tmp_path, "bert"), {})
    settings = {"max_seq_length": 8, "tokenizer_args": {"do_lower_case": True}}
    write_json(tmp_path / "sentence_bert_config.json", settings)
    [note] = describe_checkpoint(tmp_path).notes
    assert "ignores tokenizer_args in" in note


def test_redundant_settings_change_nothing(tmp_path):
    settings = {"added_tokens_decoder": {"258": END}, "add_bos_token": False, "legacy": True}
    source = llama_with(tmp_path / "redundant", "tokenizer_config", **settings)
    write_json(source / "generation_config.json", {"top_k": 50, "do_sample": False})
    assert describe_checkpoint(source).notes == ()
    plain = write_checkpoint(tmp_path / "plain", "llama")
    assert import_codec(source).compressed_files == import_codec(plain).compressed_files


@pytest.mark.parametrize("family", ["bert", "gpt2", "llama"])
def test_other_attention_mask_is_rejected(tmp_path, family):
    with pytest.raises(ProofError, match="is_causal"):
        describe_checkpoint(write_checkpoint(tmp_path, family, is_causal=family == "bert"))


@pytest.mark.parametrize(
    ("template", "text"),
    [
        ("{{ strftime_now('%d %b %Y %H:%M') }}", "26 Jul 2024 00:00"),
        ("{{ strftime_now('%Y') if strftime_now is defined else 'fallback' }}", "fallback"),
    ],
)
def test_prompt_does_not_depend_on_the_day(tmp_path, template, text):
    codec = import_codec(llama_with(tmp_path, "tokenizer_config", chat_template=template))
    assert codec.decode(codec.encode_chat(CHAT)) == text


def test_positional_indent_gives_the_prompt_of_earlier_releases(tmp_path):
    source = llama_with(tmp_path, "tokenizer_config", chat_template="{{ ['é'] | tojson(2) }}")
    codec = import_codec(source)
    assert codec.decode(codec.encode_chat(CHAT)) == '[\n  "é"\n]'
    [note] = describe_checkpoint(source).notes
    assert "tojson(N)" in note
