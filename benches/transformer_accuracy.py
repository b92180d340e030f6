"""Compares imported transformers with Hugging Face Transformers in float32.

Language models read four windows of 1,024 tokens; encoders embed 64 passages of 20 to 600
characters. The default text is the Python Language Reference, as shipped in `pydoc_data`; the
importer has no calibration data. Both sides tokenize the text, and must agree.

`--smoke` compares a tiny random model with a NumPy pass instead, and needs no download.

`python benches/transformer_accuracy.py --reference PYTHON [--text FILE] [--model NAME]…`
"""

from __future__ import annotations

import argparse
import json
import math
import os
import subprocess
import tempfile
from pathlib import Path
from pydoc_data.topics import topics
from typing import TYPE_CHECKING, Any, Final

import numpy as np

from harness import REPOSITORY, emit, emit_machine, note
from harness.float_transformer import FloatDecoder
from harness.transformer_models import SOURCES, write_tiny_model
from maxwell._native import TransformerEngine
from maxwell.proofs.optional_imports import import_optional
from maxwell.proofs.transformers.importer import import_checkpoint
from maxwell.proofs.transformers.manifest import (
    ARCHITECTURE_FILE,
    TOKENIZER_FILE,
    WEIGHTS_FILE,
    Architecture,
    Manifest,
)

if TYPE_CHECKING:
    from numpy.typing import NDArray

WINDOWS: Final = 4
WINDOW_TOKENS: Final = 1024
PASSAGES: Final = 64
ROWS_PER_CALL: Final = 128

Results = list[dict[str, Any]]


class IntegerModel:
    """An imported model, without a weight commitment."""

    def __init__(self, source: str, directory: Path) -> None:
        import_checkpoint(source, directory)
        text = (directory / ARCHITECTURE_FILE).read_text()
        self.architecture = Architecture.parse(text)
        self.manifest = Manifest.parse(self.architecture.manifest)
        self.engine = TransformerEngine(text, str(directory / WEIGHTS_FILE))
        self.tokens_max = min(WINDOW_TOKENS, self.manifest.max_input_tokens)
        tokenizer = import_optional("tokenizers").Tokenizer.from_file(
            str(directory / TOKENIZER_FILE)
        )
        self._tokenizer = tokenizer.compile()

    def tokens(self, text: str) -> list[int]:
        return list(self._tokenizer.encode(text).ids)[: self.tokens_max]

    def score(self, tokens: list[int]) -> tuple[float, list[int]]:
        """Returns the total loss and the greedy token at each position."""
        session, loss, top = self.engine.session(), 0.0, list[int]()
        for start in range(0, len(tokens), ROWS_PER_CALL):
            chunk = tokens[start : start + ROWS_PER_CALL]
            logits = np.frombuffer(session.logits(chunk, len(chunk)), "<i8").reshape(len(chunk), -1)
            top += logits.argmax(axis=1).tolist()
            following = tokens[start + 1 : start + 1 + ROWS_PER_CALL]
            loss += total_loss(logits * self.manifest.scale, following)
        return loss, top


def total_loss(logits: NDArray[Any], following: list[int]) -> float:
    """Sums the negative log-likelihood of each row's following token."""
    logits = logits[: len(following)] - logits[: len(following)].max(axis=1, keepdims=True)
    chosen = logits[np.arange(len(following)), following]
    return float((np.log(np.exp(logits).sum(axis=1)) - chosen).sum())


def excerpts(text: str, *, is_encoder: bool) -> list[str]:
    """Returns evenly spaced parts of the text."""
    if is_encoder:
        lengths = [20 + 580 * index // (PASSAGES - 1) for index in range(PASSAGES)]
    else:
        lengths = [8 * WINDOW_TOKENS] * WINDOWS
    stride = len(text) // len(lengths)
    return [text[index * stride :][:length] for index, length in enumerate(lengths)]


def transformers_results(
    python: str, source: str, model: IntegerModel, texts: list[str]
) -> Results:
    request = {
        "model": source,
        "is_encoder": model.architecture.is_encoder,
        "texts": texts,
        "tokens_max": model.tokens_max,
    }
    done = subprocess.run(
        [python, "-P", str(REPOSITORY / "benches/harness/transformers_side.py")],
        input=json.dumps(request),
        capture_output=True,
        text=True,
        check=False,
    )
    if done.returncode:
        raise SystemExit(done.stderr[-2_000:])
    response = json.loads(done.stdout)
    note(f"reference: {response['version']}")
    return response["results"]


def numpy_results(source: str, model: IntegerModel, texts: list[str]) -> Results:
    decoder, results = FloatDecoder(source), Results()
    for tokens in map(model.tokens, texts):
        logits = decoder.logits(tokens, len(tokens))
        loss = total_loss(logits, tokens[1:])
        results.append({"tokens": tokens, "loss": loss, "top": logits.argmax(axis=1).tolist()})
    return results


def report_encoder(name: str, model: IntegerModel, expected: Results) -> None:
    distances: list[float] = []
    for result in expected:
        ours = np.array(model.engine.embed(result["tokens"]), np.float64)
        theirs = np.array(result["embedding"])
        distances.append(1 - float(ours @ theirs / np.linalg.norm(ours) / np.linalg.norm(theirs)))
    for key, value in (("mean", sum(distances) / len(distances)), ("worst", max(distances))):
        emit(f"encoder.{name}.{key}", value, "", what=f"1 − cosine, {key}", row=name, target=1e-4)


def report_decoder(name: str, model: IntegerModel, expected: Results) -> None:
    loss, differing = 0.0, 0
    for result in expected:
        window_loss, top = model.score(result["tokens"])
        loss += window_loss
        differing += sum(a != b for a, b in zip(top, result["top"], strict=True))
    positions = sum(len(result["tokens"]) for result in expected)
    ours = math.exp(loss / (positions - len(expected)))
    theirs = math.exp(sum(result["loss"] for result in expected) / (positions - len(expected)))
    prefix = f"decoder.{name}"
    emit(
        f"{prefix}.perplexity",
        ours,
        "",
        what="perplexity",
        row=name,
        peer="float32",
        peer_value=theirs,
    )
    change = abs(ours / theirs - 1)
    emit(f"{prefix}.change", change, "ratio", what="difference", row=name, target=0.005)
    agreement = 1 - differing / positions
    emit(f"{prefix}.top1", agreement, "ratio", what="top-1 agreement", row=name, minimum=0.98)


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--smoke", action="store_true", help="one tiny model, for tests")
    parser.add_argument(
        "--reference",
        default=os.environ.get("MAXWELL_BENCH_TORCH_PYTHON"),
        help="a Python interpreter that has torch and transformers",
    )
    parser.add_argument("--text", type=Path, help="a UTF-8 file of at least 32 kB")
    parser.add_argument("--model", action="append", choices=list(SOURCES))
    options = parser.parse_args()
    if not (options.smoke or options.reference):
        parser.error("pass --reference, or run `make bench BENCH=transformer_accuracy`")
    emit_machine()
    text = options.text.read_text() if options.text else " ".join(map(topics.get, sorted(topics)))
    text = " ".join(text.split())
    for name in ["tiny"] if options.smoke else options.model or SOURCES:
        note(f"transformer_accuracy: {name}")
        with tempfile.TemporaryDirectory() as directory:
            source = write_tiny_model(Path(directory, name)) if options.smoke else SOURCES[name]
            model = IntegerModel(source, Path(directory, "imported"))
            texts = excerpts(text, is_encoder=model.architecture.is_encoder)
            if options.smoke:
                expected = numpy_results(source, model, texts)
            else:
                expected = transformers_results(options.reference, source, model, texts)
            if [result["tokens"] for result in expected] != list(map(model.tokens, texts)):
                raise SystemExit(f"the tokenizers of {name} disagree")
            report = report_encoder if model.architecture.is_encoder else report_decoder
            report(name, model, expected)


if __name__ == "__main__":
    main()
