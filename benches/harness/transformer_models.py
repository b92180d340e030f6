"""The models of the transformer benchmarks."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Final

from harness import REPOSITORY

if TYPE_CHECKING:
    from pathlib import Path

SOURCES: Final = {
    "MiniLM": "hf:sentence-transformers/all-MiniLM-L6-v2",
    "e5-small-v2": "hf:intfloat/e5-small-v2",
    "bert-base-uncased": "hf:google-bert/bert-base-uncased",
    "distilgpt2": "hf:distilbert/distilgpt2",
    "GPT-2": "hf:openai-community/gpt2",
    "SmolLM2": "hf:HuggingFaceTB/SmolLM2-135M-Instruct",
}


def write_tiny_model(directory: Path) -> str:
    """Writes the random Llama model that smoke runs use instead of a download."""
    sys.path.append(str(REPOSITORY / "tests"))
    from support.tiny_transformers import write_checkpoint

    return str(write_checkpoint(directory, "llama", eos_token_id=None))
