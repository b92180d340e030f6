"""Bounds the size of a transformer's circuit without building it, which can take seconds.

The counts follow `transformer/constraints` and `circuit/lookups.rs` in the proofs crate.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from maxwell.proofs.transformers.manifest import Architecture

_TILE: Final = 64
_LIMB_BITS: Final = 16
_BATCH_LEAVES_MAX: Final = 1 << 20
_PIECE_CELLS_MAX: Final = 1 << 16


class CircuitSize(NamedTuple):
    """Upper bounds. The real cells are at least 7/8 of theirs, and the other counts half."""

    cells: int
    messages: int
    """Field elements that the prover sends for lookups and constraints."""
    products: int
    """Pairs of messages that the verifier multiplies."""


class _Table(NamedTuple):
    rows: int
    columns: int = 1
    log_step: int = 0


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
    """Returns the sum-check rounds of each product in one tile of positions."""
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
        tables[_Table(1 << 14, 3)] += scores
        tables[_Table(1 << 16, 2, layer.activation_log_step)] += hidden
    for bits, count in widths.items():
        for low in range(0, bits, _LIMB_BITS):
            tables[_Table(1 << min(bits - low, _LIMB_BITS))] += count
    return tables
