"""Imports checkpoint directories in the layouts that exporters write, and rejects the others."""

from __future__ import annotations

import hashlib
import json
import os
import random
import shutil
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from tokenizers import Tokenizer

from maxwell.errors import ProofError
from maxwell.proofs.transformers.importer import (
    describe_checkpoint,
    import_checkpoint,
)
from maxwell.proofs.transformers.manifest import Architecture, Manifest
from support.proofs.transformer_import.integer_reference import ReferenceModel
from support.proofs.transformer_import.variants import LLAMA3_ROPE, write_modules
from support.tiny_transformers import (
    CHAT_TEMPLATE,
    CONFIGS,
    byte_alphabet,
    random_tensors,
    write_checkpoint,
    write_json,
    write_safetensors,
)

pytestmark = pytest.mark.slow

LFS_POINTER = "version https://git-lfs.github.com/spec/v1\noid sha256:00\nsize 548105171\n"


@pytest.fixture
def source(tmp_path):
    return tmp_path / "source"


def imported(source: Path, progress=None) -> dict[str, bytes]:
    target = source.parent / "model"
    import_checkpoint(source, target, progress)
    return {path.name: path.read_bytes() for path in target.iterdir()}


def architecture(source: Path) -> Architecture:
    return Architecture.parse(imported(source)["architecture.json"])


def encode(source: Path, text: str) -> list[int]:
    tokenizer = Tokenizer.from_str(imported(source)["tokenizer.json"].decode())
    return list(tokenizer.compile().encode(text).ids)


def rejection(source: Path, code: str) -> ProofError:
    with pytest.raises(ProofError) as caught:
        imported(source)
    assert caught.value.code == code, caught.value.message
    assert caught.value.hint
    assert not list((source.parent / "model").glob("*"))
    return caught.value


def update_json(path: Path, **values) -> None:
    write_json(path, json.loads(path.read_text()) | values)


def tensors_of(family: str) -> dict[str, np.ndarray]:
    return random_tensors(family, CONFIGS[family])


def write_shards(source: Path, tensors: dict[str, np.ndarray]) -> None:
    (source / "model.safetensors").unlink()
    shards = {name: f"part-{index % 2}.safetensors" for index, name in enumerate(tensors)}
    for shard in set(shards.values()):
        write_safetensors(source / shard, {n: t for n, t in tensors.items() if shards[n] == shard})
    write_json(source / "model.safetensors.index.json", {"weight_map": shards})


def test_manifest_covers_the_tokenizer_and_template(source):
    lines = []
    files = imported(write_checkpoint(source, "llama"), lines.append)
    manifest = Manifest.parse(Architecture.parse(files["architecture.json"]).manifest)
    assert manifest.tokenizer_sha256 == hashlib.sha256(files["tokenizer.json"]).hexdigest()
    assert manifest.chat_template_sha256 == hashlib.sha256(CHAT_TEMPLATE.encode()).hexdigest()
    assert manifest.special_tokens == {"bos_token": "<|im_start|>", "eos_token": "<|im_end|>"}
    assert describe_checkpoint(source).weight_bytes == len(files["weights.bin"])
    assert "34 KiB on disk" in lines[0]
    assert "Converted 2 of 2 layers" in lines


def test_manifest_is_printable_ascii_and_canonical(source):
    write_checkpoint(source, "llama")
    update_json(source / "tokenizer_config.json", pad_token={"content": "\x7f\n▁😀"})
    text = architecture(source).manifest
    assert text.isascii()
    assert text.isprintable()
    assert Manifest.parse(text).special_tokens["pad_token"] == "\x7f\n▁😀"
    for bad in (text + " ", text[:-1], text.replace('"0x', '"-0x'), text.replace("llama", "t5")):
        with pytest.raises(ProofError, match="manifest is invalid"):
            Manifest.parse(bad)


@pytest.mark.parametrize("dtype", ["F16", "BF16", "F64"])
def test_storage_type_does_not_change_the_model(source, dtype):
    write_checkpoint(source, "gpt2")
    tensors = {name: np.rint(tensor * 64) / 64 for name, tensor in tensors_of("gpt2").items()}
    write_safetensors(source / "model.safetensors", tensors)
    expected = imported(source)
    write_safetensors(source / "model.safetensors", tensors, dtype)
    assert imported(source) == expected


@pytest.mark.parametrize("family", CONFIGS)
def test_names_buffers_shards_and_formatting_do_not_change_the_model(tmp_path, source, family):
    expected = imported(write_checkpoint(source, family))
    tensors, buffer = tensors_of(family), np.zeros(3)
    if family == "bert":
        tensors = {
            "bert." + name.replace("Norm.weight", "Norm.gamma").replace("Norm.bias", "Norm.beta"): t
            for name, t in tensors.items()
        }
        unused = ["bert.embeddings.position_ids", "bert.pooler.dense.bias", "cls.predictions.bias"]
    elif family == "gpt2":
        tensors = {f"transformer.{name}": tensor for name, tensor in tensors.items()}
        tensors["lm_head.weight"] = tensors["transformer.wte.weight"]
        unused = ["transformer.h.0.attn.bias", "transformer.h.1.attn.masked_bias"]
    else:
        tensors["lm_head.weight"] = tensors.pop("model.embed_tokens.weight")
        unused = ["model.layers.0.self_attn.rotary_emb.inv_freq"]
    write_shards(source, tensors | dict.fromkeys(unused, buffer))
    for path in source.glob("*.json"):
        text = json.dumps(json.loads(path.read_text()), indent=1, sort_keys=True)
        path.write_text(text, "utf-8-sig", newline="\r\n")
    assert imported(source.rename(tmp_path / os.fsdecode(b"caf\xe9 copy"))) == expected


def test_both_spellings_of_rope_settings_are_equivalent(source):
    write_checkpoint(source, "llama", rope_theta=500, rope_scaling=LLAMA3_ROPE)
    expected = imported(source)
    write_checkpoint(source, "llama", rope_parameters=LLAMA3_ROPE | {"rope_theta": 500.0})
    assert imported(source) == expected


def test_end_tokens_come_from_the_generation_config_and_the_chat_tokenizer(source):
    write_checkpoint(source, "llama", eos_token_id=9)
    assert architecture(source).end_tokens == (9, 258)
    write_json(source / "generation_config.json", {"eos_token_id": [256, 10, 10, 99_999]})
    assert architecture(source).end_tokens == (10, 256, 258)
    write_json(source / "generation_config.json", {"eos_token_id": 0})
    assert architecture(source).end_tokens == (0, 258)


def test_differences_from_the_checkpoint_are_reported(source):
    write_checkpoint(source, "gpt2", n_positions=8200)
    write_json(source / "generation_config.json", {"repetition_penalty": 1.1, "num_beams": 1})
    context, decoding = describe_checkpoint(source).notes
    assert "8,192 of the checkpoint's 8,200" in context
    assert "ignores repetition_penalty in" in decoding
    assert architecture(source).context_length == 8192
    write_checkpoint(source, "bert", architectures=["BertForMaskedLM"])
    assert "pretraining head" in describe_checkpoint(source).notes[0]


@pytest.mark.parametrize(
    ("pooling", "output"),
    [({"pooling_mode_mean_tokens": True}, "sum"), ({"pooling_mode": "cls"}, "first")],
    ids=["mean", "cls"],
)
def test_sentence_transformers_settings_are_imported(source, pooling, output):
    write_modules(write_checkpoint(source, "bert"), pooling, "Normalize")
    write_json(source / "sentence_bert_config.json", {"max_seq_length": 32, "do_lower_case": True})
    model = architecture(source)
    manifest = Manifest.parse(model.manifest)
    assert (model.output, manifest.normalize, manifest.max_input_tokens) == (output, True, 32)
    assert encode(source, "Hi") == [256, *b"hi", 257]


def test_chat_template_file_takes_precedence_over_named_templates(source):
    write_checkpoint(source, "llama")
    named = [{"name": "tool_use", "template": "a"}, {"name": "default", "template": "b"}]
    update_json(source / "tokenizer_config.json", chat_template=named)
    assert imported(source)["chat_template.jinja"] == b"b"
    (source / "chat_template.jinja").write_bytes(b"\xef\xbb\xbfc\r\n")
    assert imported(source)["chat_template.jinja"] == b"c\n"
    assert "chat_template.jinja" not in imported(write_checkpoint(source.with_name("b"), "gpt2"))


def test_tokenizer_padding_and_truncation_are_disabled(source):
    truncation = {"max_length": 3, "strategy": "LongestFirst", "stride": 0}
    update_json(write_checkpoint(source, "gpt2") / "tokenizer.json", truncation=truncation)
    assert encode(source, "hello") == list(b"hello")


def test_wordpiece_vocabulary_is_converted(source):
    (write_checkpoint(source, "bert") / "tokenizer.json").unlink()
    (source / "vocab.txt").write_text("[PAD]\n[UNK]\n[CLS]\n[SEP]\n[MASK]\nplay\n##ing\n!\nPlay\n")
    assert encode(source, "Pláying [MASK] x!") == [2, 5, 6, 4, 1, 7, 3]
    update_json(source / "tokenizer_config.json", do_lower_case=False)
    assert encode(source, "Playing") == [2, 8, 6, 3]


def test_bpe_vocabulary_is_converted(source):
    (write_checkpoint(source, "gpt2", vocab_size=260) / "tokenizer.json").unlink()
    tokens = [*byte_alphabet(), "<|endoftext|>", "hi", "Ġhi"]
    write_json(source / "vocab.json", {token: index for index, token in enumerate(tokens)})
    (source / "merges.txt").write_text("#version: 0.2\nh i\nĠ hi\n")
    write_json(source / "added_tokens.json", {"<new>": 259})
    assert encode(source, "hi hi!<new><|endoftext|>") == [257, 258, 33, 259, 256]
    update_json(source / "tokenizer_config.json", add_bos_token=True, add_prefix_space=True)
    assert encode(source, "hi") == [256, 258]
    update_json(source / "tokenizer_config.json", added_tokens_decoder={"256": {"content": []}})
    with pytest.raises(ProofError, match="has no content"):
        imported(source)


def test_one_message_lists_everything_unsupported(source):
    write_checkpoint(source, "llama")
    update_json(
        source / "config.json",
        architectures=["LlamaForSequenceClassification"],
        quantization_config={"quant_method": "gptq"},
        hidden_act="\x1b[31mtanh",
        rope_scaling={"rope_type": "yarn"},
        hidden_size=4096,
        num_hidden_layers=200,
        sliding_window=16,
    )
    (source / "model.safetensors").rename(source / "pytorch_model.bin")
    (source / "tokenizer.json").rename(source / "tokenizer.model")
    message = rejection(source, "MX1740").message
    for part in (
        "LlamaForSequenceClassification",
        "quantised",
        "hidden_act",
        '"yarn"',
        "hidden_size = 4096: the limit is 2,048",
        "num_hidden_layers = 200",
        "head size 1024",
        "weights: the limit",
        "sliding_window",
        "pytorch_model.bin",
        "no tokenizer.json",
    ):
        assert part in message
    assert "\x1b" not in message


@pytest.mark.parametrize(
    ("family", "key", "value", "expected"),
    [
        ("bert", "model_type", "roberta", "supported families"),
        ("bert", "position_embedding_type", "relative_key", "position encoding"),
        ("bert", "is_decoder", True, "as a decoder"),
        ("bert", "num_attention_heads", 5, "cannot be divided"),
        ("bert", "num_attention_heads", 8, "must be even"),
        ("bert", "pruned_heads", {"0": [1]}, "pruning"),
        ("bert", "layer_norm_eps", float("nan"), "expected a number"),
        ("gpt2", "add_cross_attention", True, "cross-attention"),
        ("gpt2", "auto_map", {"AutoModel": "custom.Model"}, "custom model code"),
        ("gpt2", "n_layer", "2", "positive integer"),
        ("gpt2", "n_layer", 1, 'would not use, such as a task head: "h.1.'),
        ("gpt2", "n_layer", 3, "missing tensors: h.2."),
        ("gpt2", "vocab_size", 200, "the tokenizer has token 256"),
        ("gpt2", "n_inner", 8, "h.0.mlp.c_fc.weight is [24, 96], not [24, 8]"),
        ("gpt2", "eos_token_id", list(range(17)), "17 end tokens"),
        ("llama", "num_key_value_heads", 3, "cannot share"),
        ("llama", "partial_rotary_factor", 0.5, "partial RoPE"),
        ("llama", "rope_interleaved", True, "interleaved"),
        ("llama", "tie_word_embeddings", False, "missing tensors: lm_head.weight"),
    ],
)
def test_unsupported_setting_is_named(source, family, key, value, expected):
    update_json(write_checkpoint(source, family) / "config.json", **{key: value})
    assert expected in rejection(source, "MX1740").message


def test_unsupported_embedding_modules_are_listed(source):
    write_modules(write_checkpoint(source, "bert"), {"pooling_mode_max_tokens": True}, "Dense")
    write_json(source / "config_sentence_transformers.json", {"default_prompt_name": "query"})
    write_json(source / "adapter_config.json", {})
    message = rejection(source, "MX1740").message
    assert all(part in message for part in ("max_tokens", "Dense", "default prompt", "adapters"))


def test_oversized_chat_template_is_rejected(source):
    (write_checkpoint(source, "llama") / "chat_template.jinja").write_text("x" * ((1 << 20) + 1))
    assert "chat template" in rejection(source, "MX1740").message


def test_unsupported_tensors_are_listed(source):
    weights = write_checkpoint(source, "gpt2") / "model.safetensors"
    write_safetensors(weights, tensors_of("gpt2") | {"score.weight": np.ones(2)}, "I8")
    message = rejection(source, "MX1740").message
    assert all(part in message for part in ('"I8"', "and 24 more", "score.weight"))
    write_safetensors(weights, tensors_of("gpt2") | {"lm_head.weight": np.ones((257, 24))})
    assert "differs from the embeddings" in rejection(source, "MX1740").message


@pytest.mark.parametrize("name", ["model.safetensors", "tokenizer.json"])
def test_git_lfs_pointer_is_explained(source, name):
    (write_checkpoint(source, "gpt2") / name).write_text(LFS_POINTER)
    assert "git lfs pull" in rejection(source, "MX1741").hint


@pytest.mark.parametrize("name", ["model.safetensors", "tokenizer.json", "config.json"])
@pytest.mark.parametrize("damage", ["empty", "truncated", "fifo", "directory", "dangling", "huge"])
def test_damaged_file_is_named(source, name, damage):
    path = write_checkpoint(source, "gpt2") / name
    sizes = {"empty": 0, "truncated": path.stat().st_size - 1, "huge": 1 << 30}
    if damage in sizes:
        os.truncate(path, sizes[damage])
    else:
        path.unlink()
        {"fifo": os.mkfifo, "directory": os.mkdir, "dangling": lambda p: p.symlink_to("x")}[damage](
            path
        )
    assert name in rejection(source, "MX1741").message


@pytest.mark.parametrize("shard", ["../outside.safetensors", "/outside", "absent.safetensors", 3])
def test_shards_must_be_inside_the_checkpoint(source, shard):
    weights = write_checkpoint(source, "gpt2") / "model.safetensors"
    weights.rename(source.parent / "outside.safetensors")
    write_json(source / "model.safetensors.index.json", {"weight_map": {"wte.weight": shard}})
    assert "index.json" in rejection(source, "MX1741").message


@pytest.mark.parametrize(
    ("name", "value", "code"),
    [
        ("wte.weight", np.nan, "MX1741"),
        ("h.1.mlp.c_proj.bias", np.inf, "MX1741"),
        ("h.0.mlp.c_fc.weight", 1e9, "MX1744"),
        ("h.0.attn.c_attn.weight", 1e30, "MX1744"),
        ("h.1.mlp.c_proj.weight", 1e30, "MX1744"),
        ("h.0.mlp.c_proj.weight", 2e4, "MX1744"),  # the skip connection would round to zero
    ],
)
def test_unusable_weight_is_named(source, name, value, code):
    tensors = tensors_of("gpt2")
    tensors[name].flat[1] = value
    write_safetensors(write_checkpoint(source, "gpt2") / "model.safetensors", tensors)
    assert name in rejection(source, code).message


def test_failed_import_keeps_the_previous_model(source):
    before = imported(write_checkpoint(source, "llama"))
    tensors = tensors_of("llama") | {"model.norm.weight": np.full(24, np.nan)}
    write_safetensors(source / "model.safetensors", tensors)
    with pytest.raises(ProofError, match="NaN"):
        imported(source)
    assert {p.name: p.read_bytes() for p in (source.parent / "model").iterdir()} == before
    with pytest.raises(ProofError, match="contains a checkpoint"):
        import_checkpoint(source, source)


def test_free_space_is_checked_first(source, monkeypatch):
    write_checkpoint(source, "llama")
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=1024))
    assert "needs 34 KiB" in rejection(source, "MX1743").message


def test_near_misses_get_a_hint(source):
    weights = write_checkpoint(source, "gpt2") / "model.safetensors"
    for text, hint in (
        (weights, "the directory that contains"),
        (source.parent, "save_pretrained"),
        ("https://huggingface.co/owner/name/tree/main", "use hf:owner/name"),
        ("hf:owner/../name", "hf:OWNER/NAME"),
        ("hf:owner/name@", "hf:OWNER/NAME"),
    ):
        with pytest.raises(ProofError) as caught:
            describe_checkpoint(text)
        assert hint in caught.value.hint


ODD_VALUES = [None, True, 0, -1, 1, 2, 10**30, 1e-300, 1e300, float("nan"), "", "\x1b", "\ud800"]
ODD_VALUES += [[], [[]], [None], {}, {"type": []}, {"content": 1}]


def mutate_json(value, generator: random.Random):
    """Replaces or deletes one random node."""
    if isinstance(value, dict | list) and value and generator.random() < 0.9:
        key = generator.choice(list(value) if isinstance(value, dict) else range(len(value)))
        if generator.random() < 0.15:
            del value[key]
        else:
            value[key] = mutate_json(value[key], generator)
        return value
    return json.loads(json.dumps(generator.choice(ODD_VALUES)))


def mutate_file(path: Path, generator: random.Random) -> None:
    data = bytearray(path.read_bytes())
    end = 8 + int.from_bytes(data[:8], "little")
    if path.suffix == ".json" and generator.random() < 0.9:
        data = json.dumps(mutate_json(json.loads(data), generator)).encode()
    elif path.suffix == ".safetensors" and generator.random() < 0.4:
        header = json.dumps(mutate_json(json.loads(data[8:end]), generator)).encode()
        data = len(header).to_bytes(8, "little") + header + data[end:]
    else:
        for _ in range(generator.choice([1, 1, 8])):
            data[generator.randrange(len(data))] = generator.randrange(256)
    path.write_bytes(data)


@pytest.mark.parametrize("family", CONFIGS)
@pytest.mark.parametrize("rounds", [40, 1500])
def test_fuzzed_checkpoints_import_or_fail_cleanly(source, family, rounds):
    write_checkpoint(source, family, **({"rope_scaling": LLAMA3_ROPE} if family == "llama" else {}))
    write_shards(source, tensors_of(family))
    write_json(source / "generation_config.json", {"eos_token_id": [1, 2], "num_beams": 2})
    if family == "bert":
        write_modules(source, {"pooling_mode_cls_token": False}, "Normalize")
        write_json(source / "sentence_bert_config.json", {"max_seq_length": 9})
    elif family == "gpt2":
        vocabulary = json.loads((source / "tokenizer.json").read_text())["model"]["vocab"]
        (source / "tokenizer.json").unlink()
        write_json(source / "vocab.json", vocabulary)
        (source / "merges.txt").write_text("#version: 0.2\n")
        added = {"256": {"content": "<|endoftext|>", "special": True}}
        update_json(
            source / "tokenizer_config.json", added_tokens_decoder=added, add_bos_token=True
        )
    paths = [*sorted(source.rglob("*.*")), *[source / "config.json"] * 3]
    for seed in range(rounds):
        generator = random.Random(seed)
        path = generator.choice(paths)
        original = path.read_bytes()
        mutate_file(path, generator)
        try:
            Manifest.parse(architecture(source).manifest)
            ReferenceModel(source.parent / "model")  # checks the size and magnitudes
            message = ""
        except ProofError as error:
            message = error.message
        assert message.replace("\n", "").isprintable(), seed
        path.write_bytes(original)
