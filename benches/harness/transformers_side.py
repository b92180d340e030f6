"""Computes float32 results with Hugging Face Transformers, in an environment that has PyTorch.

Reads a JSON request from stdin and prints one JSON result for each of its texts. It uses its own
tokenizer and imports nothing from Maxwell.
"""

from __future__ import annotations

import json
import sys

import torch
import transformers


def main() -> None:
    request = json.load(sys.stdin)
    name, is_encoder = request["model"].removeprefix("hf:"), request["is_encoder"]
    loader = transformers.AutoModel if is_encoder else transformers.AutoModelForCausalLM
    model = loader.from_pretrained(name, dtype=torch.float32)
    tokenizer = transformers.AutoTokenizer.from_pretrained(name)
    results = []
    for text in request["texts"]:
        tokens = tokenizer(text, verbose=False)["input_ids"][: request["tokens_max"]]
        with torch.no_grad():
            rows = model(torch.tensor([tokens]))[0][0]
        if is_encoder:
            results.append({"tokens": tokens, "embedding": rows.mean(0).tolist()})
            continue
        loss = torch.nn.functional.cross_entropy(
            rows[:-1], torch.tensor(tokens[1:]), reduction="sum"
        )
        results.append({"tokens": tokens, "loss": loss.item(), "top": rows.argmax(1).tolist()})
    version = f"Transformers {transformers.__version__}, PyTorch {torch.__version__}"
    json.dump({"version": version, "results": results}, sys.stdout)


if __name__ == "__main__":
    main()
