"""Measures one transformer proof case in a separate process, which fixes its threads and memory.

`python -m harness.transformer_case REQUEST` takes and prints JSON.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import time
from pathlib import Path
from typing import Any, Final

import numpy as np

from harness import REPOSITORY
from harness.float_transformer import FloatDecoder
from harness.proof_case import ONE_THREAD, best_ms
from maxwell.proofs import TransformerModel, TransformerProof
from maxwell.proofs.optional_imports import import_optional

MINILM_ONNX: Final = ("Xenova/all-MiniLM-L6-v2", "onnx/model.onnx")
REPEAT_WITHIN_S: Final = 30
"""A proof is repeated only if this much time has not yet been spent on it."""


def run_in_subprocess(threads: int, **request: object) -> dict[str, Any]:
    """Runs `measure_float` if the request has a `source`, and otherwise `measure_proof`."""
    done = subprocess.run(
        [sys.executable, "-m", "harness.transformer_case", json.dumps(request)],
        capture_output=True,
        text=True,
        check=False,
        env=os.environ | ONE_THREAD | {"RAYON_NUM_THREADS": str(threads)},
        cwd=REPOSITORY / "benches",
    )
    if done.returncode:
        raise SystemExit(done.stderr[-2_000:])
    return json.loads(done.stdout.splitlines()[-1])


def measure_float(source: str, prompt: list[int], reply: list[int], runs: int) -> dict[str, Any]:
    """Times one batched float32 pass: NumPy for a reply, onnxruntime for MiniLM's embedding."""
    if reply:
        decoder, tokens = FloatDecoder(source), prompt + reply[:-1]
        agreement = np.mean(decoder.logits(tokens, len(reply)).argmax(axis=1) == reply)
        assert agreement > 0.8, "the baseline does not compute the same model"
        return {"ms": best_ms(lambda: decoder.logits(tokens, len(reply)), seconds=runs - 1)}
    onnxruntime = import_optional("onnxruntime")
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = options.inter_op_num_threads = 1
    path = import_optional("huggingface_hub").hf_hub_download(*MINILM_ONNX)
    session = onnxruntime.InferenceSession(path, options, providers=["CPUExecutionProvider"])
    ids = np.array([prompt], np.int64)
    inputs = {"input_ids": ids, "attention_mask": np.ones_like(ids), "token_type_ids": 0 * ids}
    return {"ms": best_ms(lambda: session.run(None, inputs), seconds=runs - 1)}


def measure_proof(digest: str, prompt: list[int], reply_length: int, runs: int) -> dict[str, Any]:
    """Generates a reply, proves it and verifies the proof. Loading the model is not timed."""
    model = TransformerModel.stored(digest)
    model.load(prover=True)
    reply, times = list[int](), list[float]()
    for token in model.generate(prompt, max_tokens=reply_length) if reply_length else ():
        reply.append(token)
        times.append(time.perf_counter())
    assert len(reply) == reply_length, "the reply ended early"

    walls, cpus = list[float](), list[float]()
    while True:
        start, cpu = time.perf_counter(), time.process_time()
        if reply:
            proof = model.prove_reply(prompt, max_tokens=reply_length, reply=reply)
        else:
            proof = model.prove_embedding(prompt)
        walls.append(time.perf_counter() - start)
        cpus.append(time.process_time() - cpu)
        if len(walls) == runs or sum(walls) > REPEAT_WITHIN_S:
            break
    # Unlike `ru_maxrss`, this does not include the parent's memory before `exec`.
    peak = re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[0]
    encoded = proof.to_bytes(tokenizer=False)
    return {
        "reply": reply,
        "tokens_per_s": (len(times) - 1) / (times[-1] - times[0]) if reply else None,
        "wall_ms": 1e3 * min(walls),
        "cpu_ms": 1e3 * min(cpus),
        "peak_bytes": 1024 * int(peak),
        "proof_bytes": len(encoded),
        "verify_ms": best_ms(lambda: TransformerProof.from_bytes(encoded).verify(digest)),
    }


if __name__ == "__main__":
    arguments = json.loads(sys.argv[1])
    print(json.dumps((measure_float if "source" in arguments else measure_proof)(**arguments)))
