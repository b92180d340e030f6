"""Untrusted CBOR must not reach the parts of the library that take quadratic time."""

from __future__ import annotations

import random
from fractions import Fraction

import cbor2
import pytest

from maxwell.errors import ProofError
from maxwell.proofs import canonical_cbor, proof_file


@pytest.mark.parametrize(
    "value",
    [{(1, 2): 0}, {1: 0}, {"a": Fraction(1, 3)}, {"a": 1 << 64}, {"a": {1}}, {"a": [0]}],
    ids=["array key", "integer key", "fraction", "large integer", "set", "nesting"],
)
def test_proof_file_is_refused_while_it_is_parsed(value):
    with pytest.raises(ProofError, match="invalid or truncated CBOR"):
        proof_file.decode(cbor2.dumps(value))


@pytest.mark.parametrize("value", [[0] * 30, {str(n): 0 for n in range(30)}], ids=["array", "map"])
def test_proof_file_with_many_items_is_refused_before_it_is_parsed(value):
    with pytest.raises(ProofError, match="expected a CBOR map"):
        proof_file.decode(cbor2.dumps(value)[:-1])


def test_damaged_bytes_raise_only_value_errors():
    whole = canonical_cbor.dumps({"header": b"model", "batch": 1 << 40})
    assert canonical_cbor.loads(whole) == cbor2.loads(whole)
    generator, refused = random.Random(0), 0
    for _ in range(2_000):
        damaged = bytearray(whole)
        damaged[generator.randrange(len(whole))] = generator.randrange(256)
        try:
            canonical_cbor.loads(bytes(damaged))
        except ValueError:
            refused += 1
    assert refused
