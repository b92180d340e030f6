"""Tiny checkpoints that cover each supported setting, and their float outputs.

`float_outputs.json` comes from Hugging Face Transformers. To record it again, run this file with
`PYTHONPATH=tests` in an environment that has `torch` and `transformers`.
"""

from __future__ import annotations

import json
import tempfile
from pathlib import Path

from support.tiny_transformers import write_checkpoint, write_json

FLOAT_OUTPUTS = Path(__file__).with_name("float_outputs.json")
TOKENS = list(b"A quick test of 40 tokens, nothing more.")
RECORDED_VALUES = 12
LLAMA3_ROPE = {
    "rope_type": "llama3",
    "factor": 8.0,
    "low_freq_factor": 1.0,
    "high_freq_factor": 4.0,
    "original_max_position_embeddings": 64,
}
VARIANTS = {
    "bert": {},
    "bert-cls": {},
    "bert-relu": {"hidden_act": "relu", "layer_norm_eps": 0.05},
    "gpt2": {},
    "gpt2-untied": {"tie_word_embeddings": False, "n_inner": 17, "activation_function": "gelu"},
    "gpt2-unscaled": {"scale_attn_weights": False},
    "gpt2-scaled-by-layer": {"scale_attn_by_inverse_layer_idx": True},
    "llama": {},
    "llama-untied": {"tie_word_embeddings": False, "num_key_value_heads": 1, "rms_norm_eps": 0.01},
    "llama-biases": {"attention_bias": True, "mlp_bias": True, "head_dim": 10},
    "llama-linear-rope": {"rope_scaling": {"type": "linear", "factor": 4}},
    "llama-dynamic-rope": {"rope_scaling": {"type": "dynamic", "factor": 4.0}},
    "llama-llama3-rope": {"head_dim": 16, "rope_parameters": LLAMA3_ROPE | {"rope_theta": 500.0}},
}


def write_modules(directory: Path, pooling: dict, *extra: str) -> None:
    """Adds the Sentence Transformers files to a checkpoint."""
    modules = [
        {"path": f"{index}_{kind}" if index else "", "type": f"sentence_transformers.models.{kind}"}
        for index, kind in enumerate(["Transformer", "Pooling", *extra])
    ]
    write_json(directory / "modules.json", modules)
    write_json(directory / "1_Pooling/config.json", pooling)


def write_variant(directory: Path, name: str) -> Path:
    write_checkpoint(directory, name.partition("-")[0], **VARIANTS[name])
    if name == "bert-cls":
        write_modules(
            directory, {"pooling_mode_cls_token": True, "pooling_mode_mean_tokens": False}
        )
    return directory


def record() -> None:
    import torch
    from transformers import AutoModel, AutoModelForCausalLM

    lines = []
    for name in VARIANTS:
        with tempfile.TemporaryDirectory() as directory, torch.no_grad():
            loader = AutoModel if name.startswith("bert") else AutoModelForCausalLM
            path = write_variant(Path(directory), name)
            model = loader.from_pretrained(path, attn_implementation="eager")
            rows = model(torch.tensor([TOKENS]))[0][0]
        row = {"bert-cls": rows[0]}.get(name, rows.mean(0) if name.startswith("bert") else rows[-1])
        values = [round(value, 5) for value in row[:RECORDED_VALUES].tolist()]
        lines.append(f'  "{name}": {json.dumps(values)}')
    FLOAT_OUTPUTS.write_text("{\n" + ",\n".join(lines) + "\n}\n")


if __name__ == "__main__":
    record()
