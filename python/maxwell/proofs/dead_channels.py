"""Converts dead (near-zero) output channels of dense layers and convolutions.

Weight decay, pruning and folded batch normalisation leave channels whose weights are many orders of
magnitude smaller than their bias. At the scale of such weights the bias exceeds 2^53 and the
multiplier rounds to zero. A dead channel is therefore stored at a scale that its multiplier
represents exactly. A channel is dead if its output is constant, or if no valid input moves its
requantised value by a whole unit from the bias.

A channel with a constant output, even through saturation, gets zero weights and a matching bias.
The layer *requantises* each integer sum (accumulator) to q with the channel's multiplier and a
shared shift, and then applies `fns` to q.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import numpy as np

from maxwell.proofs.quantise import SATURATED, FakeQuantise, leading_scale, table_values

if TYPE_CHECKING:
    from collections.abc import Sequence

    from numpy.typing import NDArray

    from maxwell.proofs.model import Requant
    from maxwell.proofs.quantise import ElementwiseFn, Floats

RESOLUTION_BITS: Final = 32
"""A dead channel's accumulator has at most 32 fractional bits, so its bias stays below 2^48."""

RATIO_MAX: Final = 2.0**-9
"""Larger scale ratios need no rescaling, and could overflow a multiplier at the largest shift."""


@dataclass(frozen=True, slots=True, eq=False)
class Channels:
    """The output channels of a layer, in units of the requantised value q.

    Attributes:
        fns: Elementwise functions that follow the layer.
        unit: Real value of one unit of q.
        ratios: Value of one unit of each channel's accumulator.
        biases: Each channel's bias.
        swings: Largest distance from the bias that a valid input can cause in each channel.
    """

    fns: Sequence[ElementwiseFn]
    unit: float
    ratios: Floats
    biases: Floats
    swings: Floats

    def constant(self) -> NDArray[np.bool_]:
        """Returns which channels have the same output for every input."""
        # The margin covers the float32 rounding of ONNX's integer operators.
        reach = np.where(self.swings > 0, self.swings + np.abs(self.biases) * 2.0**-22, 0.0)
        return np.equal(self._saturate(self.biases - reach), self._saturate(self.biases + reach))

    def dead(self) -> NDArray[np.bool_]:
        """Returns which channels are constant or nearly constant."""
        return self.constant() | ((self.swings < 1) & (self.ratios < RATIO_MAX))

    def rescale(
        self, weights: NDArray[np.int16], axis: int, shift: int
    ) -> tuple[NDArray[np.int16], NDArray[np.int64], NDArray[np.int64]]:
        """Returns the weights with dead channels rescaled, and their biases and multipliers.

        The biases and multipliers have one entry per dead channel.
        """
        dead = self.dead()
        constant = self.constant()[dead]
        ratios = np.where(constant, 0.0, self.ratios[dead]) * 2.0**shift
        # Rounding the multiplier up means that no weight grows.
        multipliers = np.maximum(np.ceil(ratios), 2.0 ** max(0, shift - RESOLUTION_BITS))
        biases = np.where(constant, self._saturate(self.biases)[dead], self.biases[dead])
        rescaled = weights.copy()
        channels_last = np.moveaxis(rescaled, axis, -1)
        channels_last[..., dead] = np.rint(channels_last[..., dead] * (ratios / multipliers))
        return (
            rescaled,
            np.rint(biases * 2.0**shift / multipliers).astype(np.int64),
            multipliers.astype(np.int64),
        )

    def is_imprecise(self, biases: Sequence[int], requant: Requant) -> bool:
        """Returns whether these integers put a near-zero channel more than one output unit off."""
        scaled = np.asarray(biases, np.float64) * requant.multipliers / 2.0**requant.shift
        have, want = (
            table_values(self.fns, self.unit, _round(values[self.swings < 1])).astype(np.int64)
            for values in (scaled, self.biases)
        )
        return bool((np.abs(have - want) > 1).any())

    def _saturate(self, values: Floats) -> NDArray[np.int64]:
        """Rounds values and applies the clamps that precede any smooth activation."""
        if leading_scale(self.fns) is None:
            return _round(values)
        first = next(at for at, fn in enumerate(self.fns) if isinstance(fn, FakeQuantise))
        return table_values(self.fns[: first + 1], self.unit, _round(values)).astype(np.int64)


def _round(values: Floats) -> NDArray[np.int64]:
    return np.rint(np.clip(values, -SATURATED, SATURATED)).astype(np.int64)
