"""Downloads the published models that tests use: `python -m support.published_models [NAME…]`."""

from __future__ import annotations

import os
import sys

from maxwell.errors import ProofError
from maxwell.proofs.transformers.catalog import load_catalog
from maxwell.proofs.transformers.importer import describe_checkpoint, open_checkpoint

SOURCES = {
    "minilm": "hf:sentence-transformers/all-MiniLM-L6-v2",
    "distilgpt2": "hf:distilbert/distilgpt2",
    "gpt2": "hf:openai-community/gpt2",
    "smollm2": "hf:HuggingFaceTB/SmolLM2-135M-Instruct",
}


def log(line: str) -> None:
    sys.stderr.write(f"{line}\n")


def catalog_source(name: str) -> str:
    """Returns a model's source at the commit that the catalogue pins."""
    return load_catalog().find(SOURCES[name])[0].source


def cached_source(name: str) -> str:
    """Returns a model's source, or skips the test if the model is not cached. CI fails instead."""
    import pytest

    try:
        describe_checkpoint(catalog_source(name))
    except ProofError as error:
        if error.code != "MX1742" or os.environ.get("CI"):
            raise
        pytest.skip(f"run `PYTHONPATH=tests python -m support.published_models {name}` first")
    return catalog_source(name)


if __name__ == "__main__":
    try:
        for source in map(catalog_source, sys.argv[1:] or SOURCES):
            describe_checkpoint(source)
            open_checkpoint(source, log).path("model.safetensors")
    except ProofError as error:
        sys.exit(f"error: {error.message}\n\nhint: {error.hint}")
