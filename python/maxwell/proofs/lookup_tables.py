"""Builds a proof model's lookup tables from chains of elementwise functions.

Table `i` covers the inputs `q[i]` and has outputs in the range `spans[i]`. Operations that only
clamp to the same range share one table, which `clamps` finds by that range. Its `values[i]` is None
until `build`, because each further operation can widen its inputs.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import numpy as np

from maxwell.proofs.ir import node_error
from maxwell.proofs.model import TABLE_LEN_MAX, Table
from maxwell.proofs.quantise import SATURATED, FakeQuantise, table_values

if TYPE_CHECKING:
    from collections.abc import Sequence

    from numpy.typing import NDArray

    from maxwell.proofs.model import Pair
    from maxwell.proofs.quantise import ElementwiseFn


@dataclass(slots=True)
class TableBuilder:
    """Builds lookup tables. Operations that clamp to the same range share one growing table."""

    narrow_ranges: bool = False
    """Whether an operation that cannot fill its output range gets its own, narrower table."""
    q: list[Pair] = field(default_factory=list["Pair"])
    values: list[NDArray[np.int16] | None] = field(default_factory=list["NDArray[np.int16] | None"])
    clamps: dict[Pair, int] = field(default_factory=dict["Pair", int])
    spans: list[Pair] = field(default_factory=list["Pair"])

    def get_or_add(self, fns: Sequence[ElementwiseFn], step: float, reach: Pair, where: str) -> int:
        """Returns the index of a lookup table for the function chain `fns`, adding it if needed.

        The table maps each integer q in the inclusive range `reach` to the result for `q · step`.
        """
        last = fns[-1]
        assert isinstance(last, FakeQuantise)
        lo, hi = last.grid.range
        reach = min(reach[0], 0), max(reach[1], 0)
        if reach[1] - reach[0] >= TABLE_LEN_MAX:
            raise node_error(
                where,
                f"rescaled values can reach {reach[0]:,} to {reach[1]:,}, but a lookup table holds "
                f"at most {TABLE_LEN_MAX:,} values",
                code="MX1704",
            )
        q = np.arange(reach[0], reach[1] + 1, dtype=np.int64)
        values = table_values(fns, step, q)
        # Evaluate extreme inputs to find the values at which the chain saturates.
        ends = table_values(fns, step, np.asarray([-SATURATED, SATURATED], np.int64))
        low, high = max(lo, int(ends[0])), min(hi, int(ends[1]))
        narrow = self.narrow_ranges and (reach[0] > low or reach[1] < high)
        if not narrow and low <= high and np.array_equal(values, np.clip(q, low, high)):
            return self._clamp((low, high), reach, where)
        for index, (have, known) in enumerate(zip(self.q, self.values, strict=True)):
            if have == reach and known is not None and np.array_equal(known, values):
                return index
        self.q.append(reach)
        self.values.append(values)
        self.spans.append((int(values.min()), int(values.max())))
        return len(self.q) - 1

    def _clamp(self, span: Pair, reach: Pair, where: str) -> int:
        """Returns the shared table that clamps to `span`, extending it to cover `reach`."""
        number = self.clamps.setdefault(span, len(self.q))
        if number == len(self.q):
            self.q.append(span)
            self.values.append(None)
            self.spans.append(span)
        # Covering the whole span keeps the range of its values the same as the table grows.
        have = self.q[number]
        self.q[number] = min(have[0], reach[0]), max(have[1], reach[1])
        if self.q[number][1] - self.q[number][0] >= TABLE_LEN_MAX:
            raise node_error(
                where,
                f"rescaled values can reach {reach[0]:,} to {reach[1]:,}, which makes the shared "
                "lookup table too large",
                code="MX1704",
            )
        return number

    def build(self) -> tuple[Table, ...]:
        """Returns the final tables for the proof model."""
        tables: list[Table] = []
        for index, (lo, hi) in enumerate(self.q):
            values = self.values[index]
            if values is None:
                values = np.clip(np.arange(lo, hi + 1), *self.spans[index]).astype(np.int16)
            tables.append(Table(lo, tuple(values.tolist())))
        return tuple(tables)
