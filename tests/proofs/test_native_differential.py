"""Differential tests of the native prover against the numpy reference on random models.

Outputs and canonical header bytes must match. Proofs must fail if the output, input, batch or
context changes.
"""

from __future__ import annotations

from collections import Counter

import numpy as np
import pytest

from maxwell.errors import ProofError
from maxwell.proofs import native_backend, semantics
from support.proofs.random_models import random_input, random_model

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("wide", [False, True])
@pytest.mark.parametrize("block", range(5))
def test_the_prover_agrees_with_the_reference(block: int, wide: bool) -> None:
    for seed in range(block * 12, block * 12 + 12):
        model = random_model(seed, wide=wide)
        if all(w is None for w in model.weights):
            continue  # Models without weights are tested below.
        x = random_input(model, np.random.default_rng(seed), 2)
        registered = native_backend.register(model)
        assert registered.header.endswith(model.architecture()), seed
        assert native_backend.digest(registered.header) == registered.digest
        y, proof = native_backend.prove(registered, x, model.output_shape, b"context")
        assert np.array_equal(y, semantics.run(model, x)), seed
        check(registered.header, x, y, proof)
        wrong = y.copy()
        wrong.flat[seed % y.size] ^= 1
        with pytest.raises(ProofError) as caught:
            check(registered.header, x, wrong, proof)
        assert caught.value.code == "MX1706"


@pytest.mark.parametrize("count", [400, pytest.param(10_000, marks=pytest.mark.timeout(600))])
def test_layers_agree_with_numpy(count: int) -> None:
    """Compares native and numpy results for every layer type, with int8 and int16 extremes.

    One case in twenty is also proved and verified, then rejected after one output is changed.
    """
    kinds: Counter[str] = Counter()
    for seed in range(count):
        model = random_model(seed, wide=seed % 2 == 1, operations=1)
        x = random_input(model, np.random.default_rng(seed), 1 + seed % 3)
        registered = native_backend.register(model)
        want = semantics.run(model, x)
        assert np.array_equal(native_backend.run(registered, x, model.output_shape), want), seed
        kinds[type(model.ops[0]).__name__] += 1
        if seed % 20:
            continue
        y, proof = native_backend.prove(registered, x, model.output_shape, b"context")
        assert np.array_equal(y, want), seed
        check(registered.header, x, y, proof)
        y = y.copy()
        y.flat[seed % y.size] ^= 1
        with pytest.raises(ProofError):
            check(registered.header, x, y, proof)
    assert kinds.total() == count
    assert min(kinds.values()) > count // 20
    assert len(kinds) == 5


def test_models_without_weights_are_proved_or_rejected() -> None:
    """A model with no weights to commit to must not crash the prover."""
    model = next(m for m in map(random_model, range(100)) if all(w is None for w in m.weights))
    x = random_input(model, np.random.default_rng(0), 2)
    try:
        registered = native_backend.register(model)
    except ProofError as error:
        assert error.code == "MX1703"  # noqa: PT017 - both outcomes are valid
        return
    y, proof = native_backend.prove(registered, x, model.output_shape, b"context")
    assert np.array_equal(y, semantics.run(model, x))
    check(registered.header, x, y, proof)


def check(
    header: bytes, x: np.ndarray, y: np.ndarray, proof: bytes, *, context: bytes = b"context"
) -> None:
    native_backend.verify(
        header,
        x=native_backend.to_bytes(x),
        y=native_backend.to_bytes(y),
        batch=len(x),
        context=context,
        proof=proof,
    )


def test_proof_is_bound_to_its_statement() -> None:
    model, other = [
        m for m in map(random_model, range(40)) if any(w is not None for w in m.weights)
    ][:2]
    x = random_input(model, np.random.default_rng(3), 2)
    registered = native_backend.register(model)
    y, proof = native_backend.prove(registered, x, model.output_shape, b"context")
    check(registered.header, x, y, proof)
    changed = x.copy()
    changed.flat[0] ^= 1
    tries = [
        lambda: check(registered.header, changed, y, proof),
        lambda: check(registered.header, x, y, proof, context=b"another"),
        lambda: check(registered.header, x[:1], y[:1], proof),
        lambda: check(registered.header, x, y, proof[:-1]),
        lambda: check(registered.header, x, y, proof + b"\0"),
        lambda: check(native_backend.register(other).header, x, y, proof),
    ]
    for attempt in tries:
        with pytest.raises(ProofError) as caught:
            attempt()
        assert caught.value.code == "MX1706"
