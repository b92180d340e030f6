"""Bounds the size of a transformer proof from above.

The layouts follow `params.rs` and `hiding.rs` in the proofs crate, which the proof format fixes.
"""

from __future__ import annotations

import math
from functools import lru_cache
from itertools import product
from typing import TYPE_CHECKING, Final, NamedTuple

import maxwell._native as native
from maxwell.proofs.transformers.circuit_size import CircuitSize, circuit_size

if TYPE_CHECKING:
    from collections.abc import Iterator

    from maxwell.proofs.transformers.native_backend import Header

_FRAMING_BYTES: Final = 2048
"""The file's keys, the Merkle roots and a context of up to 1 KiB."""
_OPENING_MESSAGES: Final = 200
"""Field elements that batch the claims and reduce them to row combinations."""
_HASH_BYTES: Final = 32
_ROW_WIDTHS: Final = tuple(1 << log for log in range(6, 17))
_PAD_WIDTHS: Final = tuple(1 << log for log in range(5, 13))
_CODE_LENGTHS: Final = tuple(1 << log for log in range(11, 19))
_DEGREES: Final = {100: 2, 128: 3}
_QUERIES_MAX: Final = {100: 256, 128: 320}


class _Matrix(NamedTuple):
    """The layout of a commitment."""

    rows: int
    coefficients: int
    """Field elements in the row combinations that the prover sends."""
    code_length: int
    queries: int

    def data_bytes(self, security: int) -> int:
        return 8 * (_DEGREES[security] * self.coefficients + self.queries * self.rows)

    def opening_bytes(self, security: int) -> int:
        # Paths share the top of the tree. The spare levels cover that, a salt and a wider row.
        levels = self.code_length.bit_length() - self.queries.bit_length() + 2
        return self.data_bytes(security) + self.queries * levels * _HASH_BYTES


def proof_bytes(header: Header, prompt_length: int, reply_length: int) -> int:
    """Bounds a proof file, excluding the tokenizer and the commitment history."""
    model, tokens = header.architecture, prompt_length + reply_length
    circuit = circuit_size(model, tokens - bool(reply_length), reply_length)
    return 4 * tokens + 8 * model.width + _total_bytes(header, circuit, weight_commitments=1)


def refresh_bytes(header: Header) -> int:
    """Bounds what one refresh adds to a hiding model's commitment history."""
    return _total_bytes(header, CircuitSize(0, 0, 0), weight_commitments=2)


def _total_bytes(header: Header, circuit: CircuitSize, *, weight_commitments: int) -> int:
    security, degree = header.security, _DEGREES[header.security]
    messages = circuit.messages + _OPENING_MESSAGES
    size = _FRAMING_BYTES + len(header.architecture_json) + 8 * degree * messages
    weights = _public_matrix(_weight_cells(header.architecture_json), security)
    if header.openings:
        weights = _blinded(weights, security, header.openings)
        pads = degree * (messages + circuit.products + 3 + (1 << circuit.products.bit_length()))
        # The path from a mask to its leaf makes the witness tree as deep as the weights' tree.
        size += max(
            matrix._replace(code_length=weights.code_length).opening_bytes(security)
            for matrix in _hidden_witness_candidates(circuit.cells, pads, weights, security)
        )
        size += weights.queries * (2 * _HASH_BYTES + weight_commitments * 8 * (degree + 1))
    else:
        size += _public_matrix(circuit.cells, security).opening_bytes(security)
    return size + weight_commitments * weights.opening_bytes(security)


@lru_cache(maxsize=16)
def _weight_cells(architecture_json: str) -> int:
    """Counts the 16-bit limbs of all weights."""
    return sum(
        math.prod(shape)
        * (1 if dtype == "<i2" else 2 if name in ("positions", "final.gain") else 3)
        for name, shape, dtype in native.transformer_layout(architecture_json)
    )


def _queries(security: int, rate: float) -> int:
    return math.ceil((security + 2) / -math.log2((1 + rate) / 2))


def _public_matrix(cells: int, security: int) -> _Matrix:
    queries = _queries(security, 1 / 4)
    layouts = (_Matrix(-(-cells // width), width, 4 * width, queries) for width in _ROW_WIDTHS)
    return min(layouts, key=lambda matrix: matrix.data_bytes(security))


def _blinded(public: _Matrix, security: int, openings: int) -> _Matrix:
    """Adds the blinding coefficients of all openings, using the shortest code that fits them."""
    lengths = (length for length in _CODE_LENGTHS if length >= public.code_length)
    counts = range(_queries(security, 9 / 32), _QUERIES_MAX[security] + 1)
    for length, queries in product(lengths, counts):
        coefficients = public.coefficients + openings * queries
        if coefficients < length and _queries(security, coefficients / length) <= queries:
            return _Matrix(public.rows, coefficients, length, queries)
    raise AssertionError("BUG: a registered model has no code for its weights")


def _hidden_witness_candidates(
    cells: int, pads: int, weights: _Matrix, security: int
) -> Iterator[_Matrix]:
    """Yields every layout that the prover could choose for a `CircuitSize`.

    The prover minimises bytes plus encoding work, so a smaller circuit can have a larger proof.
    That cost is linear in cells and pads, apart from two partly filled rows. A layout is therefore
    ruled out if another one is cheaper at all four extremes of the counts.
    """
    extremes = list(product((cells, cells * 7 // 8), (pads, pads // 2)))
    queries, mask_rows = weights.queries, 3 * _DEGREES[security] + 1
    layouts: list[list[_Matrix]] = []
    for width, pad_width in product(_ROW_WIDTHS, _PAD_WIDTHS):
        tested = pad_width + width + queries
        lengths = (n for n in _CODE_LENGTHS if tested < n <= weights.code_length)
        length = next((n for n in lengths if _queries(security, tested / n) <= queries), None)
        if length is not None and pad_width <= width:
            rows = (math.ceil(c / width + p / pad_width) + 1 + mask_rows for c, p in extremes)
            layouts.append([_Matrix(n, tested + width + queries, length, queries) for n in rows])

    def cost(matrix: _Matrix, spare_rows: int = 0) -> int:
        matrix = matrix._replace(rows=matrix.rows + spare_rows)
        return matrix.data_bytes(security) + matrix.rows * matrix.code_length // 4

    best = min(layouts, key=lambda layout: cost(layout[0]))
    for layout in layouts:
        if any(cost(own, -2) <= cost(other, 1) for own, other in zip(layout, best, strict=True)):
            yield layout[0]
