"""Data types and serialisation for the model format in docs/reference/proof-model.md.

`semantics` evaluates a model, `range_analysis` checks it for overflow and the prover reads its JSON
form. Weights are serialised separately, as int16 blocks concatenated in operation order. An
operation names its inputs by index: tensor 0 is the model's input, and operation i makes i + 1.
"""

from __future__ import annotations

import json
import struct
from dataclasses import asdict, dataclass
from math import prod
from typing import TYPE_CHECKING, Final

import msgspec
import numpy as np

from maxwell.errors import ProofError

if TYPE_CHECKING:
    from collections.abc import Mapping

    from numpy.typing import NDArray

FORMAT: Final = "maxwell-model/1"
SHIFTS: Final = (8, 16, 24, 32, 40)
VALUE_MIN: Final = -32_768
VALUE_MAX: Final = 32_767
MULTIPLIER_MAX: Final = 2**32 - 1
SCALE_MAX: Final = 2**31 - 1
BIAS_MAX: Final = 2**53

OPS_MAX: Final = 64
TABLES_MAX: Final = 64
TABLE_LEN_MAX: Final = 65_536
TABLE_VALUES_MAX: Final = 1 << 18
WEIGHTS_MAX: Final = 1 << 26
ELEMENTS_MAX: Final = 1 << 24
"""Maximum elements in one padded tensor, including the batch axis."""
BATCH_MAX: Final = 4_096
KERNEL_MAX: Final = 64
STRIDE_MAX: Final = 64

type Shape = tuple[int, ...]
type Pair = tuple[int, int]
type Quad = tuple[int, int, int, int]


@dataclass(frozen=True, slots=True)
class Table:
    """A lookup table that maps a requantised value q to `values[q - q_lo]`."""

    q_lo: int
    values: tuple[int, ...]

    @property
    def q_hi(self) -> int:
        return self.q_lo + len(self.values) - 1

    @property
    def span(self) -> Pair:
        return min(self.values), max(self.values)


@dataclass(frozen=True, slots=True)
class Requant:
    """Parameters that rescale an operation's integer sum (accumulator) to an int16 output.

    The output is `table[(acc · m + 2^(s-1)) >> s]` for accumulator acc, multiplier m and shift s.
    """

    multipliers: tuple[int, ...]
    """A single multiplier, or one per output channel for `Dense` and `Conv2d`."""
    shift: int
    table: int
    """Index of the lookup table."""


@dataclass(frozen=True, slots=True)
class Dense:
    """A dense layer: `Σ_k x[row, k] · w[k, n] + bias[n]`.

    The first `row_axes` axes of the input index the rows.
    """

    input: int
    row_axes: int
    n: int  # The number of output channels.
    bias: tuple[int, ...]
    requant: Requant


@dataclass(frozen=True, slots=True)
class Conv2d:
    """Zero-padded cross-correlation of a `[C, H, W]` input with a `[O, C, KH, KW]` kernel."""

    input: int
    o: int  # The number of output channels.
    kernel: Pair
    strides: Pair
    pads: Quad
    """Padding as (top, left, bottom, right)."""
    bias: tuple[int, ...]
    requant: Requant


@dataclass(frozen=True, slots=True)
class Add:
    """Elementwise weighted sum of two tensors: `scales[0] · input + scales[1] · other`."""

    input: int
    other: int
    scales: Pair
    requant: Requant


@dataclass(frozen=True, slots=True)
class AvgPool:
    """Zero-padded average pooling of `[C, H, W]`. The divisor is folded into the multiplier."""

    input: int
    kernel: Pair
    strides: Pair
    pads: Quad
    requant: Requant


@dataclass(frozen=True, slots=True)
class Lookup:
    """Elementwise table lookup, called `table` in the model format."""

    input: int
    requant: Requant


type Op = Dense | Conv2d | Add | AvgPool | Lookup

NAMES: Final[Mapping[type[Op], str]] = {
    Dense: "dense",
    Conv2d: "conv2d",
    Add: "add",
    AvgPool: "avg_pool",
    Lookup: "table",
}


@dataclass(frozen=True, slots=True, eq=False)
class ProofModel:
    """An integer model whose execution can be proved.

    The constructor does not validate its arguments; use `range_analysis.check`.
    """

    input_shape: Shape
    input_range: Pair
    """Minimum and maximum value of an input element."""
    tables: tuple[Table, ...]
    ops: tuple[Op, ...]
    weights: tuple[NDArray[np.int16] | None, ...]
    """Weights of each operation: `[K, N]`, `[O, C, KH, KW]` or None."""

    def shapes(self) -> tuple[Shape, ...]:
        """Returns every tensor's shape without the batch axis, starting with the input.

        Raises:
            ProofError: MX1703 if an operation is incompatible with its input tensor.
        """
        shapes = [self.input_shape]
        for index, (op, weights) in enumerate(zip(self.ops, self.weights, strict=True)):
            for read in input_tensors(op):
                if not 0 <= read <= index:
                    raise ProofError(
                        f"operation {index}: tensor {read} is not yet defined", code="MX1703"
                    )
            try:
                shapes.append(_output_shape(op, shapes, weights))
            except ValueError as error:
                raise ProofError(
                    f"operation {index} ({NAMES[type(op)]}): {error}", code="MX1703"
                ) from error
        return tuple(shapes)

    def ranges(self) -> tuple[Pair, ...]:
        """Returns the smallest and largest value of every tensor."""
        return (self.input_range, *(self.tables[op.requant.table].span for op in self.ops))

    @property
    def output_shape(self) -> Shape:
        """Shape of the last tensor, without the batch."""
        return self.shapes()[-1]

    def macs(self) -> int:
        """Counts the multiply-accumulate operations of one inference."""
        return sum(op_macs(self, index) for index in range(len(self.ops)))

    def weight_bytes(self) -> bytes:
        """Returns all weights as little-endian int16, in the order of the operations."""
        blocks = [np.ascontiguousarray(w, "<i2").tobytes() for w in self.weights if w is not None]
        return b"".join(blocks)

    def to_json(self) -> str:
        """Serialises the model to JSON, excluding the weights (see `weight_bytes`)."""
        offset = 0
        ops: list[dict[str, object]] = []
        for op, weights in zip(self.ops, self.weights, strict=True):
            ops.append(_op_json(op, offset))
            offset += 0 if weights is None else weights.size
        lo, hi = self.input_range
        return json.dumps(
            {
                "format": FORMAT,
                "input": {"shape": list(self.input_shape), "lo": lo, "hi": hi},
                "tables": [{"q_lo": t.q_lo, "values": list(t.values)} for t in self.tables],
                "ops": ops,
            },
            separators=(",", ":"),
        )

    @classmethod
    def from_json(cls, text: str, weight_bytes: bytes) -> ProofModel:
        """Parses a model from JSON. Unknown and missing keys are errors.

        Raises:
            ProofError: MX1703 if the JSON is malformed or the weights have the wrong size.
        """
        try:
            return _from_json(json.loads(text), weight_bytes)
        except (ValueError, LookupError, RecursionError, msgspec.ValidationError) as error:
            raise ProofError(
                f"invalid proof model: {type(error).__name__}: {error}", code="MX1703"
            ) from error

    def architecture(self) -> bytes:
        """Returns the canonical binary encoding of the model, excluding weights and biases."""
        lo, hi = self.input_range
        parts = [b"MQM1", _dims(self.input_shape), struct.pack("<hh", lo, hi)]
        parts.append(struct.pack("<I", len(self.tables)))
        for table in self.tables:
            parts.append(struct.pack("<iI", table.q_lo, len(table.values)))
            parts.append(np.asarray(table.values, "<i2").tobytes())
        parts.append(struct.pack("<I", len(self.ops)))
        for op in self.ops:
            requant = op.requant
            parts.append(_op_bytes(op))
            parts.append(struct.pack("<I", len(requant.multipliers)))
            parts.append(np.asarray(requant.multipliers, "<u4").tobytes())
            parts.append(struct.pack("<BI", requant.shift, requant.table))
        return b"".join(parts)


def input_tensors(op: Op) -> tuple[int, ...]:
    return (op.input, op.other) if isinstance(op, Add) else (op.input,)


def op_macs(model: ProofModel, index: int) -> int:
    """Returns an operation's multiplication count: outputs times dot-product length."""
    op, weights = model.ops[index], model.weights[index]
    if weights is None:
        return 0
    elements = prod(model.shapes()[index + 1])
    channels = weights.shape[1] if isinstance(op, Dense) else weights.shape[0]
    return elements * (weights.size // channels)


def _output_shape(op: Op, shapes: list[Shape], weights: NDArray[np.int16] | None) -> Shape:
    shape = shapes[op.input]
    if isinstance(op, Dense):
        k = prod(shape[op.row_axes :])
        if not 0 <= op.row_axes < len(shape) or weights is None or weights.shape != (k, op.n):
            have = None if weights is None else weights.shape
            raise ValueError(
                f"weight shape {have} does not match input shape {shape} with {op.row_axes} row "
                "axes"
            )
        return (*shape[: op.row_axes], op.n)
    if isinstance(op, Conv2d):
        if len(shape) != 3 or weights is None or weights.shape != (op.o, shape[0], *op.kernel):
            have = None if weights is None else weights.shape
            raise ValueError(
                f"weight shape {have} and kernel {op.kernel} do not match input shape {shape}"
            )
        return (op.o, *windows(shape, op.kernel, op.strides, op.pads))
    if weights is not None:
        raise ValueError("this operation does not take weights")
    if isinstance(op, AvgPool):
        if len(shape) != 3:
            raise ValueError(f"expected input shape [C, H, W], got {shape}")
        return (shape[0], *windows(shape, op.kernel, op.strides, op.pads))
    if isinstance(op, Add) and shapes[op.other] != shape:
        raise ValueError(f"cannot add {shapes[op.other]} to {shape}")
    return shape


def windows(shape: Shape, kernel: Pair, strides: Pair, pads: Quad) -> Pair:
    """Returns the output height and width of a sliding-window operation.

    Raises:
        ValueError: The kernel does not fit, or a pad is not smaller than the kernel.
    """
    (_, height, width), (kh, kw), (sh, sw) = shape, kernel, strides
    top, left, bottom, right = pads
    if min(kh, kw, sh, sw) < 1 or max(kh, kw) > KERNEL_MAX or max(sh, sw) > STRIDE_MAX:
        raise ValueError(f"kernel {kernel} or strides {strides} out of range")
    if not (0 <= top < kh and 0 <= bottom < kh and 0 <= left < kw and 0 <= right < kw):
        raise ValueError(f"pads {pads} must be smaller than the kernel {kernel}")
    oh, ow = (height + top + bottom - kh) // sh + 1, (width + left + right - kw) // sw + 1
    if height + top + bottom < kh or width + left + right < kw:
        raise ValueError(f"kernel {kernel} is larger than the padded image {height}×{width}")
    return oh, ow


_KINDS: Final[Mapping[type[Op], int]] = {Dense: 1, Conv2d: 2, Add: 3, AvgPool: 4, Lookup: 5}


def _dims(shape: Shape) -> bytes:
    return struct.pack(f"<B{len(shape)}I", len(shape), *shape)


def _op_bytes(op: Op) -> bytes:
    head = struct.pack("<BI", _KINDS[type(op)], op.input)
    if isinstance(op, Dense):
        return head + struct.pack("<II", op.row_axes, op.n)
    if isinstance(op, Conv2d):
        return head + struct.pack("<9I", op.o, *op.kernel, *op.strides, *op.pads)
    if isinstance(op, Add):
        return head + struct.pack("<Iii", op.other, *op.scales)
    if isinstance(op, AvgPool):
        return head + struct.pack("<8I", *op.kernel, *op.strides, *op.pads)
    return head


def _op_json(op: Op, offset: int) -> dict[str, object]:
    fields = asdict(op)
    requant = fields.pop("requant")
    if isinstance(op, Dense | Conv2d):
        bias = fields.pop("bias")
        fields |= {"weight_offset": offset, "bias": bias}
    return {"op": NAMES[type(op)], **fields, **requant}


class _InputJson(msgspec.Struct):
    shape: Shape
    lo: int
    hi: int


class _ModelJson(msgspec.Struct):
    format: str
    input: _InputJson
    tables: tuple[Table, ...]
    ops: list[dict[str, object]]


def _from_json(value: object, weight_bytes: bytes) -> ProofModel:
    top = msgspec.convert(value, _ModelJson)
    if top.format != FORMAT:
        raise ValueError(f"format {top.format!r}, expected {FORMAT!r}")
    flat = np.frombuffer(weight_bytes, "<i2")
    shapes: list[Shape] = [top.input.shape]
    ops = tuple(map(_op_from_json, top.ops))
    blocks: list[NDArray[np.int16] | None] = []
    offset = 0
    for index, op in enumerate(ops):
        block = None
        if isinstance(op, Dense | Conv2d):
            size = _weight_shape(op, shapes)
            if offset + prod(size) > flat.size:
                raise ValueError(f"too few weights for operation {index}")
            block = flat[offset : offset + prod(size)].reshape(size)
            offset += prod(size)
        shapes.append(_output_shape(op, shapes, block))
        blocks.append(block)
    if offset != flat.size:
        raise ValueError(f"{flat.size - offset} weights are unused")
    model = ProofModel(shapes[0], (top.input.lo, top.input.hi), top.tables, ops, tuple(blocks))
    if json.loads(model.to_json()) != value:
        raise ValueError("a key is unknown, or a weight offset is missing or wrong")
    return model


def _op_from_json(fields: dict[str, object]) -> Op:
    for kind, name in NAMES.items():
        if fields.get("op") == name:
            # In JSON, the fields of `Requant` stand beside those of the operation.
            return msgspec.convert(fields | {"requant": fields}, kind)
    raise ValueError(f"unknown operation {fields.get('op')!r}")


def _weight_shape(op: Dense | Conv2d, shapes: list[Shape]) -> Shape:
    if not 0 <= op.input < len(shapes):
        raise ValueError(f"tensor {op.input} is not yet defined")
    shape = shapes[op.input]
    if isinstance(op, Dense):
        return prod(shape[op.row_axes :]), op.n
    return op.o, shape[0], *op.kernel
