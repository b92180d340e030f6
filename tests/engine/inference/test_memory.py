"""Tests that the memory needed for proving cannot crash the node.

Estimates are compared with a subprocess's measured peak, and a real prover runs under a limit.
"""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path

import msgspec
import numpy as np
import pytest

from maxwell.config import ModelConfig
from maxwell.engine.inference.cpu_estimates import ModelDimensions
from maxwell.engine.inference.memory_estimates import BASE_BYTES, job_bytes, registered_bytes
from maxwell.engine.inference.model_loader import RunModel, load_models
from maxwell.engine.inference.prover_client import Prover
from maxwell.engine.inference.prover_protocol import Job, JobResult
from maxwell.engine.subsystems.inference_jobs import batch_max
from maxwell.errors import ConfigError
from maxwell.proofs import Model, ModelStore, ProofModel
from maxwell.proofs.model import Dense, Requant, Table
from maxwell.proofs.native_backend import to_bytes
from support.engine.inference.fleet_helpers import (
    MLP,
    inference_process,
    inputs,
    network,
    run_inference_fleet,
)
from support.program import HANG_S

pytestmark = pytest.mark.native

MIB = 1 << 20

PEAK = """
import sys
import numpy as np
from maxwell.proofs import ProofModel, native_backend
text, weights, batch, openings, security = sys.argv[1:]
model = ProofModel.from_json(open(text).read(), open(weights, "rb").read())


def peak(key):
    line = next(line for line in open("/proc/self/status") if line.startswith(key))
    return int(line.split()[1]) << 10


def reset():
    open("/proc/self/clear_refs", "w").write("5")


x = np.zeros((int(batch), *model.input_shape), np.int16)
before = peak("VmRSS")
reset()
made = native_backend.register(model, security=int(security), **({} if openings == "0" else dict(
    seed=bytes(range(32)), openings=int(openings))))
registered = peak("VmHWM") - before
before = peak("VmRSS")
reset()
native_backend.prove(made, x, model.output_shape, b"")
print(registered, peak("VmHWM") - before)
"""


def dense(k: int, n: int, *, shift: int = 16) -> ProofModel:
    weights = np.ones((k, n), np.int16)
    bound = 8 * k
    table = Table(-bound - 1, tuple(max(-100, min(100, q)) for q in range(-bound - 1, bound + 2)))
    requant = Requant((1 << shift,), shift, 0)
    op = Dense(0, 0, n, (0,) * n, requant)
    return ProofModel((k,), (-8, 8), (table,), (op,), (weights,))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("k", "n", "shift", "batch", "openings", "security"),
    [
        (512, 512, 16, 1, 64, 100), (64, 64, 24, 2048, 0, 100), (33, 65, 8, 1024, 16, 100),
        (1024, 512, 16, 1, 0, 100), (512, 512, 16, 1, 64, 128), (64, 64, 24, 2048, 0, 128),
    ],
)  # fmt: skip
def test_estimate_bounds_measured_peak(
    tmp_path: Path, k: int, n: int, shift: int, batch: int, openings: int, security: int
) -> None:
    model = dense(k, n, shift=shift)
    (tmp_path / "m.json").write_text(model.to_json())
    (tmp_path / "w.bin").write_bytes(model.weight_bytes())
    done = subprocess.run(
        [sys.executable, "-c", PEAK, "m.json", "w.bin", str(batch), str(openings), str(security)],
        cwd=tmp_path, capture_output=True, text=True, check=True,
    )  # fmt: skip
    registered, proved = map(int, done.stdout.split())
    assert registered <= registered_bytes(model, openings=openings, security=security)
    assert proved <= job_bytes(model, batch, openings=openings, security=security)


def test_estimates_grow_with_model_batch_and_openings() -> None:
    small, wide = dense(64, 64), dense(64, 65)
    assert registered_bytes(dense(65, 64), openings=0) > registered_bytes(small, openings=0)
    for grows in (
        [job_bytes(small, batch, openings=0) for batch in (64, 65, 4096)],
        [job_bytes(small, 64, openings=openings) for openings in (0, 16, 256)],
        [registered_bytes(small, openings=openings) for openings in (0, 16, 256)],
        [job_bytes(model, 64, openings=0) for model in (small, wide, dense(64, 65, shift=40))],
    ):
        assert grows == sorted(set(grows))


def test_oversized_model_is_rejected_before_registration(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def registers(*_: object, **__: object) -> None:
        raise AssertionError("it is registered")

    config = ModelConfig(name="digits", onnx=MLP.name)
    needed = registered_bytes(network().proof_model, openings=0)
    needed += job_bytes(network().proof_model, 1, openings=0)
    loaded = load_models([config], MLP.parent, tmp_path / "a", bytes_max=BASE_BYTES + needed)
    assert loaded["digits"].job_bytes_max < needed
    assert batch_max(loaded["digits"]) >= 1
    monkeypatch.setattr("maxwell.engine.inference.model_loader.Model", registers)
    for count, limit in ((1, needed - 1), (2, needed), (1, 0)):
        models = [msgspec.structs.replace(config, name=f"m{i}") for i in range(count)]
        with monkeypatch.context() as first:
            if count == 2:
                first.setattr("maxwell.engine.inference.model_loader.Model", Model)
            with pytest.raises(ConfigError) as caught:
                load_models(models, MLP.parent, tmp_path / "b", bytes_max=BASE_BYTES + limit)
        assert caught.value.code == "MX1732"
        assert f"m{count - 1}" in caught.value.message


def test_batch_size_is_limited_by_memory() -> None:
    model = RunModel(
        name="m",
        digest="0" * 64,
        hiding=False,
        batch_max=512,
        shapes=ModelDimensions.of(network().proof_model),
        network=network(),
    )
    assert batch_max(model) == 512
    for limit in (400, 64, 40, 1):
        bound = msgspec.structs.replace(model, job_bytes_max=limit * MIB)
        batch = batch_max(bound)
        assert batch == 0 or job_bytes(network().proof_model, batch, openings=0) <= limit * MIB
        assert job_bytes(network().proof_model, 2 * max(1, batch), openings=0) > limit * MIB or (
            batch == 512
        )


def test_run_rejects_model_exceeding_host_memory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "maxwell.engine.subsystems.inference_jobs.memory_bytes_max", lambda: BASE_BYTES
    )
    with pytest.raises(ConfigError) as caught:
        run_inference_fleet([inference_process("t")], directory=tmp_path)
    assert caught.value.code == "MX1732"


@contextmanager
def prover(directory: Path, digest: str, bytes_max: int) -> Generator[Prover]:
    made = Prover(directory, [digest], dict(os.environ), memory_bytes=bytes_max)
    try:
        yield made
    finally:
        made.close()


@pytest.mark.slow
def test_prover_recovers_after_out_of_memory_job(tmp_path: Path) -> None:
    """The process memory limit catches underestimates, and the caller receives an error."""
    store = ModelStore(tmp_path)
    model = Model(network())
    model.save(store)

    def job(rows: int) -> Job:
        x = np.repeat(inputs(1), rows, axis=0)
        return Job(
            kind="prove", digest=model.digest, input=to_bytes(x), batch=rows, buyer_nonce=bytes(32)
        )

    def finished(served: Prover, number: int, rows: int) -> JobResult:
        served.submit((number, 0), job(rows), lane="a")
        # Guard against hangs.
        end = time.monotonic() + HANG_S
        done = served.wait((number, 0), is_cancelled=lambda: time.monotonic() > end)
        assert done is not None
        return done

    with prover(tmp_path, model.digest, 250 * MIB) as served:
        assert finished(served, 1, 1).code == ""
        failed = finished(served, 2, 4096)
        assert failed.code in {"MX1730", "MX1732"}
        assert finished(served, 3, 1).code == ""
    with prover(tmp_path, model.digest, 2_000 * MIB) as served:
        assert finished(served, 1, 4096).code == ""
