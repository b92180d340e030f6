"""Imports an ONNX file as a provable model.

`load_onnx` parses, builds, calibrates, lowers and validates the model. It also retains metadata
that the proof model omits: names, scales and the ONNX input and output layout.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from math import prod
from pathlib import Path
from typing import TYPE_CHECKING, Final

import numpy as np

from maxwell.errors import ProofError
from maxwell.proofs import semantics
from maxwell.proofs.lower import lower
from maxwell.proofs.onnx_architectures import is_large_resnet, resnet_error
from maxwell.proofs.onnx_file import OnnxGraph, parse_onnx, read_bytes
from maxwell.proofs.onnx_operators import build
from maxwell.proofs.quantisation_calibration import (
    SAMPLES_DEFAULT,
    Options,
    calibrate,
    needs_samples,
    standard_samples,
)
from maxwell.proofs.quantise import MULTIPLIER_BITS, Grid
from maxwell.proofs.range_analysis import Bound, check

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from maxwell.proofs.model import ProofModel, Shape

STANDARD: Final = f"{SAMPLES_DEFAULT} standard-normal inputs"
FROM_FILE: Final = "the file's own scales"


@dataclass(frozen=True, slots=True, eq=False)
class Network:
    """An imported integer model that can be proved, with its quantisation scales and names.

    Attributes:
        name: File name without the extension.
        proof_model: The integer model that proofs cover.
        operations: Source node of each operation, such as `node 'conv1' (Conv)`.
        input_grid: Quantisation parameters of the input.
        output_grid: Quantisation parameters of the output.
        output_shape: ONNX output shape, without the batch axis.
        source_sha256: Hexadecimal SHA-256 of the ONNX file.
        calibration: Human-readable description of how activation scales were chosen.
        inexact_steps: For each operation, the number of rounding thresholds that differ from ONNX's
            integer operator. 0 means bit-exact for every input and None means not compared. Empty
            for a model loaded from the store.
        imprecise_operations: Source nodes with a near-zero channel whose output is wrong by more
            than one unit. `Options.rescale_dead_channels` corrects them. Empty for a model loaded
            from the store.
    """

    name: str
    proof_model: ProofModel
    operations: tuple[str, ...]
    input_grid: Grid
    output_grid: Grid
    output_shape: Shape
    source_sha256: str
    calibration: str
    inexact_steps: tuple[int | None, ...] = ()
    imprecise_operations: tuple[str, ...] = ()

    def to_ints(self, x: NDArray[np.generic]) -> NDArray[np.int16]:
        """Quantises an input to the integers used by the proof model.

        Args:
            x: One input or a batch, in the ONNX shape or any shape with the same element order.
                Floats are quantised with the input scale and saturated. Integers are treated as
                ONNX quantised values and must be in range.

        Returns:
            An array of shape `(batch, *input_shape)`.

        Raises:
            ProofError: MX1705 if the shape, type or values are invalid.
        """
        own = self.proof_model.input_shape
        elements = prod(own)
        if x.shape == own or (x.ndim == 1 and x.size == elements):
            x = x[np.newaxis]
        if x.ndim < 2 or not len(x) or prod(x.shape[1:]) != elements:
            raise ProofError(
                f"invalid input shape {x.shape}: expected (batch, {', '.join(map(str, own))})",
                code="MX1705",
                hint="reshape the input; the batch axis is optional for a single input",
            )
        shaped = x.reshape(len(x), *own)
        if shaped.dtype.kind == "f":
            real = shaped.astype(np.float64)
            if not bool(np.isfinite(real).all()):
                raise ProofError("input contains a NaN or an infinity", code="MX1705")
            return self.input_grid.to_ints(real)
        if shaped.dtype.kind not in "iu":
            raise ProofError(
                f"invalid input type {x.dtype}: expected floats or integers", code="MX1705"
            )
        stored = shaped.astype(object if shaped.dtype == np.uint64 else np.int64)
        lo, hi = self.input_grid.lo, self.input_grid.hi
        if int(stored.min()) < lo or int(stored.max()) > hi:
            raise ProofError(
                f"integer input ranges from {int(stored.min())} to {int(stored.max())}: expected "
                f"{lo} to {hi}",
                code="MX1705",
                hint="pass float32 values to quantise them automatically",
            )
        return (stored.astype(np.int64) - self.input_grid.zero).astype(np.int16)

    def to_real(self, y: NDArray[np.integer]) -> NDArray[np.float32]:
        """Dequantises an output to floats of shape `(batch, *output_shape)`."""
        return self.output_grid.to_real(y.reshape(len(y), *self.output_shape))

    def run(self, x: NDArray[np.generic]) -> NDArray[np.float32]:
        """Runs the model with the reference implementation, giving the same output as a proof."""
        return self.to_real(semantics.run(self.proof_model, self.to_ints(x)))

    def bounds(self) -> list[Bound]:
        """Returns each operation's worst-case intermediate values over all valid inputs."""
        return check(self.proof_model, self.operations)


def load_onnx(
    path: str | Path,
    *,
    calibration: NDArray[np.floating] | None = None,
    options: Options | None = None,
    multiplier_bits: int | None = None,
) -> Network:
    """Imports an ONNX file as a provable model.

    Args:
        path: Path of the ONNX file.
        calibration: Representative inputs of shape `(count, …)`, used to quantise floating-point
            tensors. Defaults to standard-normal samples, as reported by `Network.calibration`.
        options: Quantisation options.
        multiplier_bits: Minimum multiplier precision. More bits make proving slower. By default, a
            fully quantised file matches ONNX rounding and any other file uses 13 bits.

    Raises:
        ProofError: MX1701 to MX1705, MX1709 or MX1710; see `maxwell explain`.
    """
    data = read_bytes(Path(path))
    return from_graph(
        parse_onnx(data, name=Path(path).stem),
        source_sha256=hashlib.sha256(data).hexdigest(),
        calibration=calibration,
        options=options,
        multiplier_bits=multiplier_bits,
    )


def from_graph(
    graph: OnnxGraph,
    *,
    source_sha256: str = "",
    calibration: NDArray[np.floating] | None = None,
    options: Options | None = None,
    multiplier_bits: int | None = None,
) -> Network:
    """Like `load_onnx`, but takes an already parsed graph."""
    chosen, origin, bits = options or Options(), FROM_FILE, multiplier_bits
    try:
        flow = build(graph)
        if needs_samples(flow):
            origin = STANDARD if calibration is None else f"{len(calibration):,} given inputs"
            if chosen.method == "percentile":
                origin += f", {chosen.percentile:g} % of magnitudes"
            calibrate(flow, standard_samples(flow) if calibration is None else calibration, chosen)
            bits = MULTIPLIER_BITS if bits is None else bits
        lowered = lower(flow, chosen, multiplier_bits=bits)
        check(lowered.model, lowered.operations)
    except ProofError as error:
        if error.code in ("MX1702", "MX1704") and is_large_resnet(graph):
            raise resnet_error(graph.name, error.message) from error
        raise
    assert flow.input_grid is not None
    return Network(
        graph.name,
        lowered.model,
        lowered.operations,
        flow.input_grid,
        flow.grid_of(len(flow.steps)),
        flow.output_shape,
        source_sha256,
        origin,
        lowered.inexact_steps,
        lowered.imprecise_operations,
    )
