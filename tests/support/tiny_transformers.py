"""Writes tiny random BERT, GPT-2 and Llama checkpoints in the Hugging Face layout."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np

# Token IDs 0 to 255 are bytes, and the special tokens follow.
SPECIAL_TOKENS = {
    "bert": ["[CLS]", "[SEP]", "[PAD]"],
    "gpt2": ["<|endoftext|>"],
    "llama": ["<|endoftext|>", "<|im_start|>", "<|im_end|>"],
}
CHAT_TEMPLATE = (
    "{% for message in messages %}"
    "{{ '<|im_start|>' + message['role'] + '\n' + message['content'] + eos_token + '\n' }}"
    "{% endfor %}"
    "{% if add_generation_prompt %}{{ '<|im_start|>assistant\n' }}{% endif %}"
)
CONFIGS = {
    "bert": {
        "architectures": ["BertModel"],
        "vocab_size": 259,
        "hidden_size": 24,
        "num_hidden_layers": 2,
        "num_attention_heads": 3,
        "intermediate_size": 40,
        "max_position_embeddings": 256,
        "type_vocab_size": 2,
        "hidden_act": "gelu",
        "layer_norm_eps": 1e-12,
    },
    "gpt2": {
        "architectures": ["GPT2LMHeadModel"],
        "vocab_size": 257,
        "n_embd": 24,
        "n_layer": 2,
        "n_head": 3,
        "n_positions": 256,
        "activation_function": "gelu_new",
        "layer_norm_epsilon": 1e-5,
        "bos_token_id": 256,
        "eos_token_id": 256,
    },
    "llama": {
        "architectures": ["LlamaForCausalLM"],
        "vocab_size": 259,
        "hidden_size": 24,
        "num_hidden_layers": 2,
        "num_attention_heads": 4,
        "num_key_value_heads": 2,
        "intermediate_size": 40,
        "max_position_embeddings": 256,
        "hidden_act": "silu",
        "rms_norm_eps": 1e-5,
        "rope_theta": 10000.0,
        "tie_word_embeddings": True,
        "bos_token_id": 257,
        "eos_token_id": 258,
    },
}


def write_checkpoint(directory: Path, family: str, *, seed: int = 0, **config) -> Path:
    """Writes a checkpoint and returns its directory. `config` overrides keys of config.json."""
    directory.mkdir(parents=True, exist_ok=True)
    config = {"model_type": family, **CONFIGS[family], **config}
    write_json(directory / "config.json", config)
    write_safetensors(directory / "model.safetensors", random_tensors(family, config, seed))
    write_json(directory / "tokenizer.json", byte_tokenizer(family))
    settings = {
        "bert": {"cls_token": "[CLS]", "sep_token": "[SEP]", "pad_token": "[PAD]"},
        "gpt2": {"bos_token": "<|endoftext|>", "eos_token": "<|endoftext|>"},
        "llama": {
            "bos_token": "<|im_start|>",
            "eos_token": "<|im_end|>",
            "chat_template": CHAT_TEMPLATE,
        },
    }
    write_json(directory / "tokenizer_config.json", settings[family])
    return directory


def write_json(path: Path, value: object) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(value))


def write_safetensors(path: Path, tensors: dict[str, np.ndarray], dtype: str = "F32") -> None:
    """Writes tensors as F64, F32, F16, BF16 (by truncation) or I8."""
    header, chunks, offset = {"__metadata__": {"format": "pt"}}, [], 0
    for name, tensor in tensors.items():
        if dtype == "BF16":
            data = (tensor.astype("<f4").view("<u4") >> 16).astype("<u2").tobytes()
        else:
            data = tensor.astype({"F64": "<f8", "F32": "<f4", "F16": "<f2", "I8": "i1"}[dtype])
            data = data.tobytes()
        span = [offset, offset + len(data)]
        header[name] = {"dtype": dtype, "shape": list(tensor.shape), "data_offsets": span}
        chunks.append(data)
        offset += len(data)
    encoded = json.dumps(header).encode()
    path.write_bytes(len(encoded).to_bytes(8, "little") + encoded + b"".join(chunks))


def byte_alphabet() -> list[str]:
    """Returns the character that GPT-2's byte-level encoding uses for each byte."""
    printable = {*range(33, 127), *range(161, 173), *range(174, 256)}
    substitutes = iter(range(256, 512))
    return [chr(byte if byte in printable else next(substitutes)) for byte in range(256)]


def byte_tokenizer(family: str) -> dict:
    """Returns a tokenizer.json in which each byte is one token."""
    special = {token: 256 + index for index, token in enumerate(SPECIAL_TOKENS[family])}
    byte_level = {"type": "ByteLevel", "add_prefix_space": False, "trim_offsets": True}
    flags = {"single_word": False, "lstrip": False, "rstrip": False, "normalized": False}
    post_processor = {"type": "BertProcessing", "cls": ["[CLS]", 256], "sep": ["[SEP]", 257]}
    return {
        "version": "1.0",
        "truncation": None,
        "padding": None,
        "added_tokens": [
            {"id": index, "content": token, "special": True, **flags}
            for token, index in special.items()
        ],
        "normalizer": None,
        "pre_tokenizer": byte_level,
        "post_processor": post_processor if family == "bert" else None,
        "decoder": byte_level,
        "model": {
            "type": "BPE",
            "vocab": {char: byte for byte, char in enumerate(byte_alphabet())} | special,
            "merges": [],
        },
    }


def random_tensors(family: str, config: dict, seed: int = 0) -> dict[str, np.ndarray]:
    """Returns random weights under the names that Hugging Face Transformers uses."""
    generator = np.random.default_rng(seed)
    tensors = {}

    def add(name, shape, spread, mean=0.0):
        # Integer draws give the same weights on every processor.
        draws = generator.integers(-4096, 4097, shape)
        tensors[name] = (mean + draws * (spread / 4096)).astype(np.float32)

    def dense(name, outputs, inputs, bias=True):
        shape = (inputs, outputs) if family == "gpt2" else (outputs, inputs)
        add(f"{name}.weight", shape, 2 / np.sqrt(inputs))
        if bias:
            add(f"{name}.bias", outputs, 0.1)

    def norm(name):
        add(f"{name}.weight", width, 0.3, mean=1.0)
        if family != "llama":
            add(f"{name}.bias", width, 0.1)

    width = config["n_embd" if family == "gpt2" else "hidden_size"]
    table = (config["vocab_size"], width)
    if family == "bert":
        add("embeddings.word_embeddings.weight", table, 0.5)
        add(
            "embeddings.position_embeddings.weight", (config["max_position_embeddings"], width), 0.3
        )
        add("embeddings.token_type_embeddings.weight", (config["type_vocab_size"], width), 0.1)
        norm("embeddings.LayerNorm")
        for index in range(config["num_hidden_layers"]):
            layer = f"encoder.layer.{index}"
            for name in ("self.query", "self.key", "self.value", "output.dense"):
                dense(f"{layer}.attention.{name}", width, width)
            norm(f"{layer}.attention.output.LayerNorm")
            dense(f"{layer}.intermediate.dense", config["intermediate_size"], width)
            dense(f"{layer}.output.dense", width, config["intermediate_size"])
            norm(f"{layer}.output.LayerNorm")
        return tensors
    if family == "gpt2":
        hidden = config.get("n_inner") or 4 * width
        add("wte.weight", table, 0.5)
        add("wpe.weight", (config["n_positions"], width), 0.5)
        for index in range(config["n_layer"]):
            norm(f"h.{index}.ln_1")
            dense(f"h.{index}.attn.c_attn", 3 * width, width)
            dense(f"h.{index}.attn.c_proj", width, width)
            norm(f"h.{index}.ln_2")
            dense(f"h.{index}.mlp.c_fc", hidden, width)
            dense(f"h.{index}.mlp.c_proj", width, hidden)
        norm("ln_f")
    else:
        heads, hidden = config["num_attention_heads"], config["intermediate_size"]
        head_size = config.get("head_dim") or width // heads
        keys = config["num_key_value_heads"] * head_size
        attention_bias, mlp_bias = config.get("attention_bias"), config.get("mlp_bias")
        add("model.embed_tokens.weight", table, 0.25)
        for index in range(config["num_hidden_layers"]):
            layer = f"model.layers.{index}"
            norm(f"{layer}.input_layernorm")
            dense(f"{layer}.self_attn.q_proj", heads * head_size, width, attention_bias)
            dense(f"{layer}.self_attn.k_proj", keys, width, attention_bias)
            dense(f"{layer}.self_attn.v_proj", keys, width, attention_bias)
            dense(f"{layer}.self_attn.o_proj", width, heads * head_size, attention_bias)
            norm(f"{layer}.post_attention_layernorm")
            dense(f"{layer}.mlp.gate_proj", hidden, width, mlp_bias)
            dense(f"{layer}.mlp.up_proj", hidden, width, mlp_bias)
            dense(f"{layer}.mlp.down_proj", width, hidden, mlp_bias)
        norm("model.norm")
    if not config.get("tie_word_embeddings", True):
        add("lm_head.weight", table, 0.5)
    return tensors
