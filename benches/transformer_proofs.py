"""Benchmarks transformer proofs against a float32 forward pass on one thread.

Each case is proved with one thread, with two threads, and with two threads and hidden weights.
Times are the best of up to three proofs, and exclude registration, loading and generation. Proof
sizes exclude the tokenizer. The models are downloaded on first use and registered in a temporary
store. `--smoke` proves a tiny random model instead.

`python benches/transformer_proofs.py [--smoke] [--case NAME]…`
"""

from __future__ import annotations

import argparse
import os
import tempfile
import time
from functools import cache, partial
from pathlib import Path
from typing import Final, NamedTuple

from harness import emit, emit_machine, note
from harness.transformer_case import run_in_subprocess
from harness.transformer_models import SOURCES, write_tiny_model
from maxwell.proofs import TransformerModel


class Case(NamedTuple):
    """A model, the lengths to prove, and the targets."""

    model: str
    prompt_length: int
    reply_length: int
    prove_ratio: float | None = None
    proof_bytes: float | None = None
    memory_bytes: float | None = None
    verify_ratio: float | None = None


CASES: Final = {
    "minilm": Case("MiniLM", 128, 0, 190, 4e6, 1e9),
    "gpt2": Case("GPT-2", 32, 32, 45, 7e6, 1.5e9, 0.5),
    "smollm2": Case("SmolLM2", 32, 32, 52, 9e6, 1.5e9),
    "gpt2_long": Case("GPT-2", 32, 480, 71, 16e6, 3.5e9, 0.1),
}
SPEED_UP_MIN: Final = 1.7
HIDING_RATIO_MAX: Final = 1.3
PROMPT: Final = (
    "The lighthouse keeper climbed the stairs every evening to wind the clockwork, trim the wick "
    "and write the weather in his log, until one winter night a ship appeared that was on no list. "
) * 8


@cache
def register(source: str, *, hiding: bool) -> tuple[TransformerModel, float]:
    """Returns a model and the CPU milliseconds that its import and commitment took."""
    start = time.process_time()
    model = TransformerModel.register(source, hiding=hiding)
    return model, 1e3 * (time.process_time() - start)


def measure(name: str, case: Case, source: str, runs: int = 3) -> None:
    """Runs one case and prints its results."""
    model, register_ms = register(source, hiding=False)
    hidden_model, _ = register(source, hiding=True)
    prompt = list(model.codec.encode(PROMPT))[: case.prompt_length]
    prove = partial(run_in_subprocess, prompt=prompt, reply_length=case.reply_length, runs=runs)
    one = prove(1, digest=model.digest)
    baseline = run_in_subprocess(1, source=source, prompt=prompt, reply=one["reply"], runs=runs)
    two, hidden = prove(2, digest=model.digest), prove(2, digest=hidden_model.digest)
    assert one["reply"] == two["reply"]  # Hiding rounds the scales, so its tokens may differ.

    reply = f"+ {case.reply_length}" if case.reply_length else "tokens"
    row = f"{case.model}, {case.prompt_length} {reply}"

    def result(key: str, value: float, unit: str, what: str, **limits: float | None) -> None:
        table, _, metric = key.partition(".")
        emit(f"{table}.{name}.{metric}", value, unit, what=what, row=row, **limits)

    float_ms = baseline["ms"]
    result("prove.float_ms", float_ms, "ms", "float pass")
    result("prove.cpu_ms", one["cpu_ms"], "ms", "prove, CPU time")
    result(
        "prove.ratio", one["cpu_ms"] / float_ms, "times", "prove / float", target=case.prove_ratio
    )
    result("prove.wall_ms", two["wall_ms"], "ms", "prove, two threads")
    speed_up = one["wall_ms"] / two["wall_ms"]
    result("prove.speed_up", speed_up, "times", "speed-up", minimum=SPEED_UP_MIN)
    result("prove.peak_bytes", two["peak_bytes"], "bytes", "peak memory", target=case.memory_bytes)

    result("verify.proof_bytes", one["proof_bytes"], "bytes", "proof", target=case.proof_bytes)
    emit(
        f"verify.{name}.ms",
        one["verify_ms"],
        "ms",
        what="verify, one thread",
        row=row,
        peer="float pass",
        peer_value=float_ms,
    )
    verify_ratio = one["verify_ms"] / float_ms
    result("verify.ratio", verify_ratio, "times", "verify / float", target=case.verify_ratio)
    result("verify.register_ms", register_ms, "ms", "register, CPU time")
    if case.reply_length:
        result("verify.tokens_per_s", two["tokens_per_s"], "1/s", "generated tokens, two threads")

    for key, what, target in (
        ("cpu_ms", "CPU time", HIDING_RATIO_MAX),
        ("proof_bytes", "proof size", HIDING_RATIO_MAX),
        ("peak_bytes", "peak memory", None),
        ("verify_ms", "verification", None),
    ):
        result(f"hiding.{key}", hidden[key] / two[key], "times", f"hiding: {what}", target=target)


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--smoke", action="store_true", help="one tiny model, for tests")
    parser.add_argument("--case", action="append", choices=list(CASES))
    options = parser.parse_args()
    emit_machine()
    with tempfile.TemporaryDirectory() as directory:
        os.environ["MAXWELL_DATA_DIR"] = directory
        if options.smoke:
            measure("tiny", Case("tiny", 4, 4), write_tiny_model(Path(directory, "tiny")), runs=1)
            return
        for name in options.case or CASES:
            note(f"transformer_proofs: {name}")
            measure(name, CASES[name], SOURCES[CASES[name].model])


if __name__ == "__main__":
    main()
