"""Bounds the size of a transformer proof from above, without building its circuit, which is slow.

A proof has *messages*, which `circuit_size` counts, and opens two commitments: the weights, and the
*witness* of all intermediate 16-bit values (*cells*). Each is a `_Matrix` with rows encoded to
`code_length`, of which an opening sends row combinations and `queries` random columns. A hiding
proof adds random *pads* to messages, *mask* rows to the witness and *blinding* values to rows.

`proof_bytes` counts with `circuit_size`, and `_total_bytes` then chooses the layouts. Without
hiding and at 100 bits, 2^20 cells form 128 rows of 8,192, each encoded to 32,768. Their opening
sends 8,192 field elements, and 151 columns of 128 words with their Merkle paths.

The constants are fixed by the proof format. The layouts follow `params.rs` and `hiding.rs` in the
proofs crate, and the counts follow `transformer/constraints` and `circuit/lookups.rs` there.
"""

from __future__ import annotations

import math
from collections import Counter
from functools import lru_cache
from itertools import product
from typing import TYPE_CHECKING, Final, NamedTuple

import maxwell._native as native

if TYPE_CHECKING:
    from collections.abc import Iterator

    from maxwell.proofs.transformers.manifest import Architecture
    from maxwell.proofs.transformers.native_backend import Header

_FRAMING_BYTES: Final = 2048
"""The file's keys, the Merkle roots and a context of up to 1 KiB."""
_OPENING_MESSAGES: Final = 200
"""Field elements that batch the claims and reduce them to row combinations."""
_HASH_BYTES: Final = 32
_ROW_WIDTHS: Final = tuple(1 << log for log in range(6, 17))
_PAD_WIDTHS: Final = tuple(1 << log for log in range(5, 13))
_CODE_LENGTHS: Final = tuple(1 << log for log in range(11, 19))
_DEGREES: Final = {100: 2, 128: 3}  # The 8-byte words in a field element, by security level.
_QUERIES_MAX: Final = {100: 256, 128: 320}
_TILE: Final = 64  # The positions that are proved together.
_LIMB_BITS: Final = 16  # A wider value is range-checked in pieces of this size.
_BATCH_LEAVES_MAX: Final = 1 << 20
_PIECE_CELLS_MAX: Final = 1 << 16


class CircuitSize(NamedTuple):
    """Upper bounds. The true `cells` are at least 7/8 of the bound, and the other counts half."""

    cells: int
    messages: int
    """Field elements that the prover sends for lookups and constraints."""
    products: int
    """Pairs of messages that the verifier multiplies."""


class _Table(NamedTuple):
    rows: int
    columns: int = 1
    log_step: int = 0  # Activations with different steps need different tables.


def circuit_size(model: Architecture, positions: int, reply_tokens: int) -> CircuitSize:
    """Bounds the circuit for `positions` input tokens."""
    cells = messages = products = scores = 0
    for start in range(0, positions, _TILE):
        rows = min(_TILE, positions - start)
        key_tiles = -(-positions // _TILE) if model.is_encoder else start // _TILE + 1
        keys = min(positions, _TILE) * key_tiles
        scores += model.heads * rows * keys
        rounds = _product_rounds(model, rows, keys)
        messages += 2 * sum(rounds) + 4 * len(rounds)
        products += len(rounds)
    for table, count in _lookups(model, positions, reply_tokens, scores).items():
        # A batch is closed when the next piece does not fit.
        batches = -(-count // (_BATCH_LEAVES_MAX - _PIECE_CELLS_MAX - table.rows))
        depth = _bits(min(count + table.rows, _BATCH_LEAVES_MAX))
        cells += count * table.columns + batches * 2 * table.rows
        messages += batches * (depth * (depth + 3) + 2)
        products += batches * (3 * depth + 1)
    return CircuitSize(cells, messages, products)


def _bits(size: int) -> int:
    return (size - 1).bit_length()


def _product_rounds(model: Architecture, rows: int, keys: int) -> list[int]:
    """Returns the sum-check rounds of each product in one tile of positions.

    A sum-check takes one round for each bit of the indices that it sums over, so `row`, `key` and
    the other locals are the bit lengths of dimensions.
    """
    row, key, width, hidden = map(_bits, (rows, keys, model.width, model.hidden))
    head = _bits(model.key_heads) + _bits(model.heads // model.key_heads)
    channel = _bits(model.head_size)
    norm = [width + row, row, row, row, row]
    attention = [channel + head, key + head + row, head + row, head + row, key + head]
    dense = [width] * 6 + [channel + head, hidden]
    rope = [channel + row] * 2 if model.rope_frequencies else []
    gate = [width, hidden + row] if model.gated else []
    return (2 * norm + attention + dense + rope + gate) * len(model.layers) + norm + [width] * 2


def _lookups(
    model: Architecture, positions: int, reply_tokens: int, scores: int
) -> Counter[_Table]:
    """Counts the lookups in each table. `scores` is the number of attention scores in a layer."""
    tables, widths = Counter[_Table](), Counter[int]()

    def add(count: int, *value_bits: int) -> None:
        """Counts the range checks of `count` values for each width in `value_bits`."""
        for bits in value_bits:
            widths[bits] += count

    stream, hidden = positions * model.width, positions * model.hidden
    queries, keys = (positions * n * model.head_size for n in (model.heads, model.key_heads))
    norms = 2 * len(model.layers) + 1
    add(norms * positions * model.centered, 26, 32, 32)  # mean
    add(norms * positions, 31, 32, 32, 31, 32, 16, 32, 32)  # root and reciprocal
    add(norms * stream, 16, 32)
    add(stream, 26, 16, 16)  # embeddings and output
    add(reply_tokens * (model.vocabulary + 1), 32)
    for layer in model.layers:
        add(queries, 16, layer.query_shift, 16, 44)  # queries and mixed values
        add(keys, 16, layer.key_shift, 16, layer.value_shift)
        add((queries + keys) * bool(model.rope_frequencies), 16, 14)
        add(scores, 16, max(layer.score_shift, 0))
        add(positions * model.heads, 27, 16, 30, 32, 32)  # softmax maximum and reciprocal
        add(stream, 26, layer.output_shift, 26, layer.down_shift)
        add(hidden, layer.hidden_shift)
        add(hidden * model.gated, 16, layer.up_shift)
        tables[_Table(1 << 14, 3)] += scores  # Softmax's exponential.
        tables[_Table(1 << 16, 2, layer.activation_log_step)] += hidden  # The activation.
    for bits, count in widths.items():  # 26 bits take a lookup in 2^16 rows, and one in 2^10.
        for low in range(0, bits, _LIMB_BITS):
            tables[_Table(1 << min(bits - low, _LIMB_BITS))] += count
    return tables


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
    if header.openings:  # The proof is hiding.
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
    """Returns how many columns to open, if each misses a forgery with chance (1 + rate) / 2."""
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
