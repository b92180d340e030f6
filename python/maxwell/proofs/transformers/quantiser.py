"""Chooses the scales of a transformer and writes its integer weights.

A tensor's *step* is the real value of one integer unit. A normalised row has a known Euclidean
length, so Cauchy–Schwarz bounds each dense layer for every input, and the steps follow from the
weights alone. Norm gains and channel steps are folded into the weights of the next dense layer.
A layer's integer sums are divided by 2^*shift*. The *stream* is the residual that layers add to.

`_fold` bounds a layer's outputs and chooses their steps, and `_write_projection` then writes it. An
output of at most 8 gets a step of about 2^-12, to fit 16 bits. With a shift of 16, a folded weight
of 2^-20 is stored as 2^-20 * 2^16 / 2^-12 = 256.

All arithmetic follows the rules of `reproducible_math`, because the result determines the digest.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, BinaryIO, Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from maxwell.errors import ProofError
from maxwell.proofs.transformers.checkpoint_files import quote
from maxwell.proofs.transformers.manifest import Layer
from maxwell.proofs.transformers.reproducible_math import (
    ceil_log2,
    floor_log2,
    power_of_two,
    round_up,
    row_lengths,
    sum_rows,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from maxwell.proofs.transformers.checkpoint_config import ModelConfig
    from maxwell.proofs.transformers.checkpoint_weights import Affine, Block, CheckpointWeights
    from maxwell.proofs.transformers.safetensors_reader import StoredTensor

Floats = NDArray[np.float64]

INT16_MAX: Final = 32767
NORM_LENGTH: Final = 32700
"""Euclidean length of a normalised row, before rounding."""
HEAD_ROW_LENGTH: Final = 65000
"""Longest row of the head. Its product with a normalised row fits a 32-bit logit."""
RESIDUAL_MAX: Final = (1 << 25) - 1
WORST_CASE_RANGE_MAX: Final = float(1 << 19)
"""The residual stream gets its worst-case range, in real units, if that is at most this."""
CAPPED_RANGE: Final = float(1 << 17)
"""Otherwise it gets this range, twice that of float16, and an input can overflow."""

_SCORE_FRACTION_BITS: Final = 10
_SCORE_MAX: Final = (1 << 26) - 1
_BIAS_MAX: Final = float(1 << 46)
_POSITION_MAX: Final = float(1 << 24)
_ROUNDING_MARGIN: Final = 1.005
"""Covers the growth of a bound when its weights are rounded."""
_STEP_MIN: Final = power_of_two(-60)
"""The step of a dead channel, whose weights and bias are zero."""
_CHUNK_VALUES: Final = 1 << 16
"""Matrices are processed in chunks that fit the processor's cache."""


class QuantisedModel(NamedTuple):
    """The constants that belong to a written weight file."""

    layers: tuple[Layer, ...]
    final_epsilon: int
    output_scale: float
    can_overflow: bool
    """Whether the worst-case bounds fail to rule out an overflow."""


class _Signal(NamedTuple):
    """An integer activation: its step, and a bound on its magnitude, per channel."""

    step: Floats
    bound: Floats


class _Norm(NamedTuple):
    """Maps a normalised integer row to real values: `row * gain + bias`."""

    gain: Floats
    bias: Floats


class _Projection(NamedTuple):
    """A dense layer that reads a norm, in real units."""

    name: str
    weight: NDArray[np.float32]
    gain: Floats
    bias: Floats
    largest: Floats
    """The largest magnitude in each row of `weight * gain`."""
    step: Floats
    """The smallest output step at which no input overflows."""


class _RangeTooWide(Exception):
    """The worst case of the residual stream exceeds `WORST_CASE_RANGE_MAX`."""


def _row_chunks(rows: int, columns: int) -> Iterator[slice]:
    count = max(1, _CHUNK_VALUES // columns)
    return (slice(start, start + count) for start in range(0, rows, count))


def _out_of_range(name: str, reason: str) -> ProofError:
    return ProofError(
        f"the tensor {quote(name)} cannot be converted to integers: {reason}",
        code="MX1744",
        hint="check that the checkpoint works in float16; its training may have diverged",
    )


class Quantiser:
    """Writes `weights.bin` one tensor at a time.

    The file has the embeddings, each block, the final norm and any separate head. A `_write_`
    method returns the `_Signal` of its output, from which the next one bounds its own. If the
    stream's worst case is too wide, `write` rewinds and repeats the blocks with a capped range.

    With `hiding`, every step that the header reveals is a power of two.
    """

    def __init__(
        self,
        config: ModelConfig,
        file: BinaryIO,
        progress: Callable[[str], None],
        *,
        hiding: bool = False,
    ) -> None:
        self._config, self._file, self._progress = config, file, progress
        self._hiding = hiding
        root = math.sqrt(config.width)
        self._norm_step = root / NORM_LENGTH
        self._norm_length = NORM_LENGTH + root / 2
        # A smaller residual step would push ε beyond 2^56.
        self._residual_step_min = max(
            math.sqrt(config.epsilon * config.width) / (1 << 27), power_of_two(-30)
        )
        self._capped = False  # Whether the stream has `CAPPED_RANGE`, after a first pass failed.
        self._can_overflow = False

    def write(self, weights: CheckpointWeights) -> QuantisedModel:
        """Converts all tensors.

        Raises:
            ProofError: MX1741 if a tensor is not finite; MX1744 if it is too large.
            OSError: the write failed.
        """
        embedded = self._write_embeddings(weights)
        start = self._file.tell()
        try:
            layers, stream = self._write_blocks(weights.blocks, embedded)
        except _RangeTooWide:
            self._capped, self._can_overflow = True, False
            self._file.seek(start)
            layers, stream = self._write_blocks(weights.blocks, embedded)
        scale = self._write_final_norm(weights.final_norm)
        if weights.head is not None:
            step = self._public_step(self._table_step(weights.head, is_head=True))
            self._write_table(weights.head, step)
            scale *= step
        elif self._config.tied:
            scale *= float(embedded.step[0])
        return QuantisedModel(layers, self._epsilon(stream), scale, self._can_overflow)

    def _public_step(self, step: float) -> float:
        """Rounds a step that is proportional to one weight and is part of ε or the output scale."""
        return power_of_two(ceil_log2(step)) if self._hiding else step

    def _write_int64(self, values: Floats) -> Floats:
        rounded = np.rint(values)
        self._file.write(rounded.astype("<i8").tobytes())
        return rounded

    def _write_int16(self, values: Floats) -> Floats:
        np.rint(values, out=values)
        self._file.write(values.astype("<i2").tobytes())
        return values

    def _table_chunks(self, table: StoredTensor) -> Iterator[Floats]:
        for rows in _row_chunks(*table.shape):
            yield table.read(rows.start, rows.stop).astype(np.float64)

    def _table_step(self, table: StoredTensor, *, is_head: bool) -> float:
        step = _STEP_MIN
        for chunk in self._table_chunks(table):
            step = max(step, float(np.abs(chunk).max()) / INT16_MAX)
            if is_head:
                step = max(step, float(row_lengths(chunk).max()) / HEAD_ROW_LENGTH)
        return step

    def _write_table(self, table: StoredTensor, step: float) -> Floats:
        """Writes a table with one row per token, and returns each column's largest magnitude."""
        bound = np.zeros(self._config.width)
        for chunk in self._table_chunks(table):
            bound = np.maximum(bound, np.abs(self._write_int16(chunk / step)).max(axis=0))
        return bound

    def _write_embeddings(self, weights: CheckpointWeights) -> _Signal:
        step = self._table_step(weights.embeddings, is_head=self._config.tied)
        step = max(step, self._residual_step_min)
        positions = None
        if weights.positions is not None:
            positions = weights.positions.read(0, self._config.context_length).astype(np.float64)
            if weights.token_types is not None:
                positions += weights.token_types.read(0, 1)
            step = max(step, float(np.abs(positions).max()) / _POSITION_MAX)
        # With few significant bits, the first skip connection's multiplier is an exact integer.
        step = self._public_step(round_up(step, 6))
        bound = self._write_table(weights.embeddings, step)
        if positions is not None:
            bound += np.abs(self._write_int64(positions / step)).max(axis=0)
        return _Signal(np.full(self._config.width, step), bound)

    def _write_blocks(
        self, blocks: list[Block], stream: _Signal
    ) -> tuple[tuple[Layer, ...], _Signal]:
        layers: list[Layer] = []
        for number, block in enumerate(blocks):
            layer, stream = self._write_block(number, block, stream)
            layers.append(layer)
            if 4 * (number + 1) // len(blocks) > 4 * number // len(blocks):  # At each quarter.
                self._progress(f"Converted {number + 1} of {len(blocks)} layers")
        return tuple(layers), stream

    def _write_block(self, number: int, block: Block, stream: _Signal) -> tuple[Layer, _Signal]:
        attention_epsilon, norm = self._epsilon(stream), self._read_norm(block.attention_norm)
        query, key, score_shift = self._share_score_step(
            number, self._fold(block.query, norm), self._fold(block.key, norm)
        )
        query_shift, queries = self._write_projection(query)
        key_shift, keys = self._write_projection(key)
        self._check_scores(queries, keys, score_shift)
        value_shift, values = self._write_projection(self._fold(block.value, norm))
        mixed = _Signal(self._per_query_head(values.step), self._per_query_head(values.bound))
        output_shift, stream = self._write_residual(block.output, mixed, stream, norm, 16)

        mlp_epsilon, norm = self._epsilon(stream), self._read_norm(block.mlp_norm)
        hidden = self._fold(block.hidden, norm)
        # One step for all channels lets them share the activation's table.
        log_step = max(ceil_log2(float(hidden.step.max())), -24)
        if log_step > 0:
            raise _out_of_range(hidden.name, "its outputs can exceed 32,767")
        hidden = hidden._replace(step=np.full(len(hidden.step), power_of_two(log_step)))
        # No supported activation increases a magnitude, so the bound also holds after it.
        hidden_shift, activated = self._write_projection(hidden)
        up_shift, shift_max = 0, 16
        if block.up is not None:
            up_shift, up = self._write_projection(self._fold(block.up, norm))
            activated = _Signal(activated.step * up.step, activated.bound * up.bound)
            shift_max = 32
        down_shift, stream = self._write_residual(block.down, activated, stream, norm, shift_max)
        layer = Layer(
            attention_epsilon=attention_epsilon,
            mlp_epsilon=mlp_epsilon,
            query_shift=query_shift,
            key_shift=key_shift,
            value_shift=value_shift,
            score_shift=score_shift,
            output_shift=output_shift,
            hidden_shift=hidden_shift,
            up_shift=up_shift,
            down_shift=down_shift,
            activation_log_step=log_step,
        )
        return layer, stream

    def _epsilon(self, stream: _Signal) -> int:
        """Converts a norm's ε to the units of the stream's integer sum of squares."""
        step = float(stream.step[0])
        return max(1, round(self._config.epsilon * self._config.width / (step * step)))

    def _read_norm(self, norm: Affine) -> _Norm:
        gain, bias = norm.read()
        return _Norm(gain.astype(np.float64) * self._norm_step, bias)

    def _fold(self, dense: Affine, norm: _Norm) -> _Projection:
        """Folds a norm's gain and bias into a dense layer, and bounds each of its outputs."""
        weight, bias = dense.read()
        lengths, largest = np.empty(len(weight)), np.empty(len(weight))
        has_bias = bool(norm.bias.any())
        for rows in _row_chunks(*weight.shape):
            chunk = weight[rows].astype(np.float64)
            if has_bias:
                bias[rows] += sum_rows(chunk * norm.bias)
            chunk *= norm.gain
            lengths[rows], largest[rows] = row_lengths(chunk), np.abs(chunk).max(axis=1)
        bound = self._norm_length * lengths + np.abs(bias)
        step = np.maximum(_ROUNDING_MARGIN * bound / INT16_MAX, _STEP_MIN)
        return _Projection(dense.weight.name, weight, norm.gain, bias, largest, step)

    def _write_projection(self, projection: _Projection) -> tuple[int, _Signal]:
        # Shifts above 16 would add a committed cell per output. The step keeps this one above 14.
        largest = max(float((projection.largest / projection.step).max()), _STEP_MIN)
        shift = min(16, floor_log2(INT16_MAX / largest))
        multiplier = power_of_two(shift) / projection.step
        lengths = np.empty(len(multiplier))
        for rows in _row_chunks(*projection.weight.shape):
            chunk = projection.weight[rows] * projection.gain
            chunk *= multiplier[rows, None]
            lengths[rows] = row_lengths(self._write_int16(chunk))
        bias = self._write_int64(projection.bias * multiplier)
        bound = (self._norm_length * lengths + np.abs(bias)) / power_of_two(shift) + 0.5
        assert bound.max() <= INT16_MAX, "BUG: the rounding margin is too small"
        return shift, _Signal(projection.step, bound)

    def _rotated(self, bound: Floats) -> Floats:
        """Bounds each channel after RoPE by the length of its pair."""
        if not self._config.rope_frequencies:
            return bound
        pairs = np.square(bound.reshape(-1, 2, self._config.head_size // 2))
        return (1.0002 * np.sqrt(pairs + pairs[:, ::-1])).ravel()

    def _per_query_head(self, values: Floats) -> Floats:
        config = self._config
        heads = values.reshape(config.key_heads, config.head_size)
        return heads.repeat(config.heads // config.key_heads, axis=0).ravel()

    def _share_score_step(
        self, number: int, query: _Projection, key: _Projection
    ) -> tuple[_Projection, _Projection, int]:
        """Widens the steps of each key head until all scores have the same power-of-two step."""
        config = self._config
        divisor = math.sqrt(config.head_size) if config.scale_scores_by_head_size else 1.0
        divisor *= number + 1 if config.scale_scores_by_layer else 1
        query_step = self._rotated(query.step).reshape(config.key_heads, -1).max(axis=1)
        key_step = self._rotated(key.step).reshape(config.key_heads, -1).max(axis=1)
        needed = query_step * key_step / divisor
        shift = min(32, -ceil_log2(float(needed.max())) - _SCORE_FRACTION_BITS)
        if shift < -16:
            raise _out_of_range(query.name, "the attention scores are too large")
        slack = np.sqrt(power_of_two(-shift - _SCORE_FRACTION_BITS) / needed)
        return (
            query._replace(step=(query_step * slack).repeat(len(query.step) // config.key_heads)),
            key._replace(step=(key_step * slack).repeat(config.head_size)),
            shift,
        )

    def _check_scores(self, queries: _Signal, keys: _Signal, shift: int) -> None:
        products = self._rotated(queries.bound) * self._per_query_head(self._rotated(keys.bound))
        largest = float(sum_rows(products.reshape(self._config.heads, -1)).max())
        self._can_overflow |= 1.01 * largest / power_of_two(shift) > _SCORE_MAX

    def _write_residual(
        self, dense: Affine, source: _Signal, stream: _Signal, norm: _Norm, shift_max: int
    ) -> tuple[int, _Signal]:
        """Writes a dense layer that adds to the residual stream, and returns the new stream.

        A first pass bounds the real output (`reach`), which gives the stream's new step. The shift
        is then the largest, up to `shift_max`, at which the weights, bias and skip multiplier fit
        their types (`room`). A second pass writes them and bounds the integer result. Under
        `post_norm`, the skip connection carries the norm's output instead of the stream.
        """
        weight, bias = dense.read()
        skip, skip_max = stream, float(1 << 35)  # The skip's input, and its largest multiplier.
        post_norm = self._config.family == "bert"
        if post_norm:
            skip, skip_max = (
                _Signal(norm.gain, np.full(len(bias), NORM_LENGTH + 1.0)),
                float(1 << 44),
            )
            bias += norm.bias
        reach, largest = np.abs(bias) + np.abs(skip.step) * skip.bound, _STEP_MIN
        for rows in _row_chunks(*weight.shape):
            chunk = np.abs(weight[rows] * source.step)
            largest = max(largest, float(chunk.max()))
            reach[rows] += sum_rows(chunk * source.bound)
        peak = 1.01 * float(reach.max())
        if self._capped:
            peak = min(peak, CAPPED_RANGE)
        elif peak > WORST_CASE_RANGE_MAX:
            raise _RangeTooWide
        log_step = ceil_log2(max(peak / (RESIDUAL_MAX + 1), self._residual_step_min))
        step = power_of_two(log_step)

        if not post_norm and not (skip.step[0] / step * (1 << shift_max)).is_integer():
            shift_max = 32  # a rounded multiplier would rescale the whole stream
        room = min(
            INT16_MAX / largest,
            _BIAS_MAX / max(float(np.abs(bias).max()), _STEP_MIN),
            skip_max / max(float(np.abs(skip.step).max()), _STEP_MIN),
        )
        shift = min(shift_max, floor_log2(room) + log_step)
        multiplier = power_of_two(shift - log_step)
        drops_stream = not post_norm and skip.step[0] * multiplier < 1 and skip.bound.any()
        if shift < 0 or drops_stream or float(np.abs(bias).max()) > peak:
            raise _out_of_range(dense.weight.name, "its weights or biases are too large")
        bound = np.empty(len(bias))
        for rows in _row_chunks(*weight.shape):
            chunk = self._write_int16(weight[rows] * (source.step * multiplier))
            bound[rows] = sum_rows(np.abs(chunk) * source.bound)
        bound += np.abs(self._write_int64(bias * multiplier))
        bound += np.abs(self._write_int64(skip.step * multiplier)) * skip.bound
        bound = bound / power_of_two(shift) + 0.5
        self._can_overflow |= bool(bound.max() > RESIDUAL_MAX)
        return shift, _Signal(np.full(len(bias), step), np.minimum(bound, RESIDUAL_MAX))

    def _write_final_norm(self, final_norm: Affine) -> float:
        """Scales the output so that it is no longer than a normalised row, and returns its step."""
        gain, bias = self._read_norm(final_norm)
        length = float(np.abs(gain).max()) * self._norm_length + float(row_lengths(bias))
        step = self._public_step(max(length / NORM_LENGTH, _STEP_MIN))
        self._write_int64(gain / step * (1 << 16))
        self._write_int64(bias / step * (1 << 16))
        return step
