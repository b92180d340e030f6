"""JSON and table output for `maxwell model inspect`."""

from __future__ import annotations

from math import log2
from typing import TYPE_CHECKING

import msgspec

from maxwell.cli.ui.console import labelled_grid
from maxwell.proofs.model import NAMES, op_macs
from maxwell.proofs.openings import format_proofs_left, proofs_left
from maxwell.proofs.profiles import profile_of
from maxwell.proofs.range_analysis import FIELD_BOUND

if TYPE_CHECKING:
    from rich.console import RenderableType

    from maxwell.proofs.importer import Network
    from maxwell.proofs.openings import Openings


class OperationView(msgspec.Struct, frozen=True):
    """Shape, cost and quantization bounds of one model operation."""

    node: str
    op: str
    output_shape: tuple[int, ...]
    weights: int
    macs: int
    accumulator_max: str
    """Largest absolute accumulator value over all inputs, as a decimal string."""
    product_bits: float
    """Bit width of the largest product of accumulator and multiplier; always below 62."""
    multiplier_count: int
    shift: int
    table: int  # The index of the lookup table that maps q to the operation's output.
    q_lo: int  # The bounds of q, which is the accumulator after multiplying and shifting.
    q_hi: int


class Inspection(msgspec.Struct, frozen=True):
    """A model summary in the `maxwell.model-inspection/1` JSON format."""

    schema: str
    name: str
    digest: str
    profile: str
    """Security profile of the commitment."""
    security: int
    """Proof security in bits."""
    openings: int | None
    """Maximum number of commitment openings, or None if weights are not hidden."""
    proofs_left: int | None
    """Proofs remaining before a refresh, or None if weights are not hidden."""
    input_shape: tuple[int, ...]
    input_range: tuple[int, int]
    input_scale: float
    output_shape: tuple[int, ...]
    output_scale: float
    macs: int
    weights: int
    tables: tuple[int, ...]
    """Length of each lookup table."""
    scales_from: str
    operations: tuple[OperationView, ...]


def inspection(
    network: Network, digest: str, header: bytes, openings: Openings | None
) -> Inspection:
    profile = profile_of(header)
    model = network.proof_model
    shapes, bounds = model.shapes(), network.bounds()
    operations: list[OperationView] = []
    for index, (op, bound) in enumerate(zip(model.ops, bounds, strict=True)):
        block = model.weights[index]
        operations.append(
            OperationView(
                network.operations[index],
                NAMES[type(op)],
                shapes[index + 1],
                0 if block is None else block.size,
                op_macs(model, index),
                str(bound.accumulator_max),
                round(log2(bound.product_max), 2),
                len(op.requant.multipliers),
                op.requant.shift,
                op.requant.table,
                bound.q_lo,
                bound.q_hi,
            )
        )
    return Inspection(
        "maxwell.model-inspection/1",
        network.name,
        digest,
        str(profile),
        profile.security,
        None if openings is None else openings.total,
        None if openings is None else proofs_left(openings),
        model.input_shape,
        model.input_range,
        network.input_grid.scale,
        network.output_shape,
        network.output_grid.scale,
        model.macs(),
        sum(view.weights for view in operations),
        tuple(len(table.values) for table in model.tables),
        network.calibration,
        tuple(operations),
    )


def inspection_view(data: Inspection) -> RenderableType:
    from rich.console import Group
    from rich.table import Table

    about = labelled_grid()
    about.add_column()
    lo, hi = data.input_range
    rows = {
        "model": data.name,
        "digest": data.digest,
        "profile": _profile(data),
        "input": f"{_shape(data.input_shape)}, integers {lo} to {hi}, scale {data.input_scale:.6g}",
        "output": f"{_shape(data.output_shape)}, scale {data.output_scale:.6g}",
        "multiplications": f"{data.macs:,} per inference",
        "weights": f"{data.weights:,}",
        "tables": ", ".join(f"{length:,}" for length in data.tables) + " values",
        "scales from": data.scales_from,
    }
    for key, value in rows.items():
        about.add_row(key, value)
    table = Table(box=None, padding=(0, 2, 0, 0), pad_edge=False)
    for title in ("node", "op", "output", "weights", "MACs", "|acc| ≤", "bits of 62", "shift", "q"):
        table.add_column(
            title, justify="left" if title in {"node", "op"} else "right", no_wrap=True
        )
    for op in data.operations:
        table.add_row(
            op.node, op.op, _shape(op.output_shape), f"{op.weights:,}", f"{op.macs:,}",
            f"{int(op.accumulator_max):,}", f"{op.product_bits:.1f}", str(op.shift),
            f"{op.q_lo:,} … {op.q_hi:,}",
        )  # fmt: skip
    assert all(op.product_bits < log2(FIELD_BOUND) + 0.01 for op in data.operations)
    return Group(about, "", table)


def _profile(data: Inspection) -> str:
    if data.openings is None:
        return data.profile
    left = format_proofs_left(data.proofs_left or 0)
    return f"{data.profile}; {left}, {data.openings} openings in total"


def _shape(shape: tuple[int, ...]) -> str:
    return "×".join(map(str, shape))
