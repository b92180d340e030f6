"""Benchmarks the verifier page in headless Chromium against the native verifier.

Both read the same file and use one thread. Each run verifies the first proof in a new browser, so
it includes the compilation of WebAssembly functions. Times are medians of five runs. `--smoke`
times only the native verifier, on a tiny model, and needs neither the page nor a browser.

`python benches/verifier_page.py [--smoke] [--proof FILE]…`
"""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
import time
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING, Final

from harness import REPOSITORY, emit, emit_machine, note
from harness.transformer_models import SOURCES, write_tiny_model
from maxwell.proofs import TransformerModel, TransformerProof
from transformer_proofs import CASES, PROMPT, Case

if TYPE_CHECKING:
    from collections.abc import Sequence

RUNS: Final = 5
RATIO_MAX: Final = 5
SETTLE_S: Final = 2
"""A new browser is still busy with its own start-up when the page has loaded."""


def prove(source: str, case: Case, path: Path, *, hiding: bool = False) -> Path:
    """Registers a model, and writes a proof to `path`."""
    model = TransformerModel.register(source, hiding=hiding)
    prompt = model.codec.encode(PROMPT)[: case.prompt_length]
    if case.reply_length:
        model.prove_reply(prompt, max_tokens=case.reply_length).save(path)
    else:
        model.prove_embedding(prompt).save(path)
    return path


def time_native(path: Path) -> tuple[float, float]:
    """Returns the milliseconds until the verdict, and until `maxwell verify` has its text."""
    start = time.perf_counter()
    proof = TransformerProof.load(path)
    proof.verify(proof.digest, context=proof.context)
    verified = time.perf_counter()
    proof.codec.decode(proof.prompt_tokens + proof.reply_tokens)
    proof.codec.is_canonical(proof.prompt_tokens)
    proof.codec.count_unknown(proof.prompt_tokens)
    return 1e3 * (verified - start), 1e3 * (time.perf_counter() - start)


def time_page(path: Path) -> tuple[float, float]:
    """Returns the milliseconds of verification, and from choosing the file to the result."""
    from support.verifier.driver import ACCEPTED, open_verifier

    with (
        tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory,
        open_verifier(Path(directory)) as verifier,
    ):
        time.sleep(SETTLE_S)
        shown = verifier.check(path.resolve())
    assert shown["state"] in ACCEPTED, shown["reason"]
    assert "Showing token IDs" not in shown["statement"], shown["statement"]
    return float(shown["time"].removesuffix(" ms")), shown["ms"]


def compare(paths: Sequence[Path]) -> None:
    """Times both verifiers on each proof and prints the results."""
    for path in paths:
        runs = [(time_native(path), time_page(path)) for _ in range(RUNS)]
        for index, (key, what) in enumerate((("verify", "verify"), ("total", "verify and decode"))):
            emit(
                f"{key}.{path.stem}",
                median(page[index] for _, page in runs),
                "ms",
                what=f"{path.stem}: {what}",
                peer="native",
                peer_value=median(native[index] for native, _ in runs),
                times_peer=RATIO_MAX,
            )


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--smoke", action="store_true", help="one tiny model, for tests")
    parser.add_argument("--proof", action="append", type=Path, help="time an existing proof")
    options = parser.parse_args()
    emit_machine()
    sys.path.append(str(REPOSITORY / "tests"))
    with tempfile.TemporaryDirectory() as directory:
        os.environ |= {"MAXWELL_DATA_DIR": directory, "RAYON_NUM_THREADS": "1"}
        if options.smoke:
            source = write_tiny_model(Path(directory, "tiny"))
            path = prove(source, Case("tiny", 4, 4), Path(directory, "tiny.proof"))
            emit("verify.native", time_native(path)[0], "ms", what="native verifier")
        elif options.proof:
            compare(options.proof)
        else:
            for name, hiding in (("minilm", False), ("smollm2", False), ("smollm2", True)):
                case = CASES[name]
                path = Path(directory, f"{case.model}{', hiding' if hiding else ''}.proof")
                note(f"verifier_page: {path.stem}")
                compare([prove(SOURCES[case.model], case, path, hiding=hiding)])


if __name__ == "__main__":
    main()
