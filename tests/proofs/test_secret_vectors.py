"""Tests that the Freivalds audit accepts correct accumulators and rejects altered ones.

On random models, one element is offset by 1, a prime or a large value, or the input is swapped.
"""

from __future__ import annotations

import hashlib
from functools import cache
from typing import Any

import numpy as np
import pytest

from maxwell.errors import ProofError
from maxwell.proofs import semantics
from maxwell.proofs.freivalds_check import SecretVectors, sums_of
from maxwell.proofs.model import ProofModel
from maxwell.proofs.native_backend import secret_vector, to_bytes
from support.proofs.random_models import random_input, random_model
from support.proofs.secret_vectors_oracle import PRIMES, Oracle

pytestmark = pytest.mark.slow

P = 2**64 - 2**32 + 1


def auditor(model: ProofModel, seed: int = 0) -> SecretVectors:
    """Returns secret vectors derived deterministically from `seed`."""
    return SecretVectors(
        model, entropy=lambda size: hashlib.sha256(bytes([seed % 256])).digest()[:size]
    )


@cache
def cases(wide: bool) -> list[tuple[ProofModel, Any]]:
    """Returns random models that have weights, each paired with an input."""
    models = [random_model(seed, wide=wide) for seed in range(36)]
    return [
        (model, random_input(model, np.random.default_rng(seed), 2))
        for seed, model in enumerate(models)
        if any(w is not None for w in model.weights)
    ]


@pytest.mark.parametrize("wide", [False, True])
def test_correct_sums_yield_reference_output(wide: bool) -> None:
    chosen = cases(wide)
    assert len(chosen) > 15
    for model, x in chosen:
        out = auditor(model).audit(x, sums_of(model, x))
        assert np.array_equal(out, semantics.run(model, x))


@pytest.mark.parametrize("wide", [False, True])
@pytest.mark.parametrize("step", [1, -1, PRIMES[0], 2**32 - 1, -(2**46), -(2**62), -P])
def test_one_wrong_element_is_rejected(wide: bool, step: int) -> None:
    for seed, (model, x) in enumerate(cases(wide)):
        sums = [block.copy() for block in sums_of(model, x)]
        block = sums[seed % len(sums)]
        cell = seed % block.size
        # p does not fit in int64, but the value is still wrong after wrapping modulo 2^64.
        wrong = (int(block.flat[cell]) + step + 2**63) % 2**64 - 2**63
        block.flat[cell] = np.int64(wrong)
        with pytest.raises(ProofError, match="do not match the matrix product") as caught:
            auditor(model, seed).audit(x, sums)
        assert caught.value.code == "MX1706"


def test_sums_for_other_input_are_rejected() -> None:
    refusals = 0
    for seed, (model, x) in enumerate(cases(False)):
        other = random_input(model, np.random.default_rng(seed + 1_000), 2)
        sums = sums_of(model, other)
        if all(np.array_equal(a, b) for a, b in zip(sums, sums_of(model, x), strict=True)):
            continue
        with pytest.raises(ProofError):
            auditor(model, seed).audit(x, sums)
        refusals += 1
    assert refusals > 12


def test_failed_audit_invalidates_secret() -> None:
    model, x = cases(False)[0]
    secret = auditor(model)
    true = sums_of(model, x)
    secret.audit(x, true)
    wrong = [block + 1 for block in true]
    with pytest.raises(ProofError, match="do not match the matrix product"):
        secret.audit(x, wrong)
    with pytest.raises(ProofError, match="cannot be reused after a failed audit") as caught:
        secret.audit(x, true)
    assert caught.value.hint


def test_malformed_sums_are_rejected() -> None:
    model, x = cases(False)[0]
    true = sums_of(model, x)
    malformed: tuple[list[Any], ...] = (
        [],
        [*true, true[0]],
        [b.astype(np.float64) for b in true],
        [b[:1] for b in true],
    )
    for wrong in malformed:
        with pytest.raises(ProofError) as caught:
            auditor(model).audit(x, wrong)
        assert caught.value.code == "MX1706"


def test_one_seed_is_drawn_per_weighted_operation() -> None:
    """Exactly one 32-byte seed is drawn per weighted operation."""
    model, _ = cases(False)[0]
    drawn: list[bytes] = []

    def draw(size: int) -> bytes:
        drawn.append(hashlib.sha256(bytes([len(drawn)])).digest()[:size])
        return drawn[-1]

    SecretVectors(model, entropy=draw)
    assert [len(seed) for seed in drawn] == [32] * sum(w is not None for w in model.weights)


@pytest.mark.parametrize("magnitude", [2**7, 2**20, 2**45, 2**47, 2**60])
def test_the_native_check_agrees_with_the_oracle(magnitude: int) -> None:
    """Checks correct and altered sums for random matrices, row counts and bias magnitudes."""
    rng = np.random.default_rng(magnitude)
    for seed in range(60):
        rows, k, n = (int(v) for v in rng.integers(1, (4, 40, 30)))
        weights = rng.integers(-32_768, 32_768, (k, n)).astype(np.int16)
        x = rng.choice([-32_768, 32_767, 0, 5, -77], (rows, k)).astype(np.int16)
        bias = rng.integers(-magnitude, magnitude, n)
        sums = x.astype(np.int64) @ weights.astype(np.int64) + bias
        native = secret_vector(weights, tuple(bias.tolist()), rng.bytes(32))
        oracle = Oracle(weights.astype(np.int64), bias, seed)
        wrong = sums.copy()
        wrong.flat[seed % sums.size] += int(rng.choice([1, -1, 2**32, -(2**50)]))
        for submitted, expected in ((sums, True), (wrong, False)):
            assert native.holds(to_bytes(x), submitted.tobytes()) is expected
            assert oracle.holds(x.astype(np.int64), submitted) is expected
        for short in (sums.tobytes()[:-8], sums.tobytes() + bytes(8), b""):
            assert not native.holds(to_bytes(x), short)
