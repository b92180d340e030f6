"""Computes the prover's memory limit and estimates its usage from a model's shapes.

The estimates are upper bounds with about one third headroom. They were fitted to peak usage
measured on dense layers of 64² to 2048² weights and convolutions of up to 2^21 outputs, with and
without hiding, at 16 to 256 openings. If an estimate is too low, the prover process hits its own
limit and fails without affecting the node.
"""

from __future__ import annotations

import os
from math import isqrt, prod
from typing import TYPE_CHECKING, Final

from maxwell.energy.cgroup_limits import group_limits
from maxwell.proofs.model import Conv2d, Dense
from maxwell.proofs.profiles import SECURITY_DEFAULT

if TYPE_CHECKING:
    from collections.abc import Iterable

    from maxwell.energy import HostPaths
    from maxwell.proofs.model import ProofModel

MEMORY_BYTES_MAX: Final = 8 << 30
BASE_BYTES: Final = 256 << 20
"""Baseline memory of a Python interpreter with numpy and its threads."""

_PLAIN_WEIGHT: Final = 64
_HIDING_WEIGHT: Final = 96
_OPENING_FIXED: Final = 256 << 10
_OPENING_ROW: Final = 2 << 10
"""Bytes per allowed use of a weight commitment, multiplied by the weight count's square root."""
_FRACTION: Final = {False: 128, True: 224}
"""Bytes of prover memory per padded table lookup, keyed by whether the weights are hidden."""
_COLUMN: Final = {False: 64, True: 128}
"""Bytes per committed element, covering its value, codeword and hashes."""
_ELEMENT_BYTES: Final = 32
"""Bytes per tensor element, covering the copies used for execution and for binding."""
_JOB_FIXED: Final = 32 << 20
_MODEL_FIXED: Final = 8 << 20


def memory_bytes_max(host: HostPaths | None = None) -> int:
    """Returns the prover's limit: half the host or cgroup memory, up to `MEMORY_BYTES_MAX`."""
    physical_bytes = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    limit = group_limits(host).memory_bytes
    return min(
        MEMORY_BYTES_MAX, (physical_bytes if limit is None else min(physical_bytes, limit)) // 2
    )


def registered_bytes(model: ProofModel, *, openings: int, security: int = 100) -> int:
    """Estimates the memory held by a registered model.

    `openings` is the number of allowed uses of a commitment to secret weights, or 0 for public
    weights. A model with secret weights counts twice, because replacing its commitment keeps the
    old and new commitments in memory at once. A higher `security` level (in bits) needs more
    queries, each with its own random values.
    """
    weights = _padded_weights(model)
    if not openings:
        return _PLAIN_WEIGHT * weights + _MODEL_FIXED
    codeword_bytes = openings * (_OPENING_FIXED + _OPENING_ROW * isqrt(weights))
    return _MODEL_FIXED + 2 * (
        _HIDING_WEIGHT * weights + _scale_for_security(codeword_bytes, security)
    )


def job_bytes(model: ProofModel, batch: int, *, openings: int, security: int = 100) -> int:
    """Estimates peak memory for proving a batch. All other job types use less.

    `openings` is 0 if the model's weights are public. `security` (in bits) determines the challenge
    size.
    """
    shapes = model.shapes()
    lookups = sum(_next_power_of_two(len(table.values)) for table in model.tables) + 256
    columns = lookups
    for op, shape in zip(model.ops, shapes[1:], strict=True):
        # Rescaling drops `shift` bits, which the proof checks in *limbs* of a byte, by lookups.
        elements, limbs = _padded(shape, batch), op.requant.shift // 8
        lookups += (1 + limbs) * elements
        columns += (2 + limbs) * elements
    hides = openings > 0
    tensors = _ELEMENT_BYTES * sum(_padded(shape, batch) for shape in shapes)
    variable_bytes = openings * _OPENING_FIXED + _FRACTION[hides] * _next_power_of_two(lookups)
    return (
        _JOB_FIXED
        + _scale_for_security(variable_bytes + _COLUMN[hides] * columns, security)
        + tensors
    )


def _scale_for_security(count: int, security: int) -> int:
    """Scales a memory estimate from 100-bit security to the given security level.

    128-bit security needs more memory because its challenges use a cubic extension field.
    """
    return count * 3 // 2 if security > SECURITY_DEFAULT else count


def _padded_weights(model: ProofModel) -> int:
    """Returns the weight count after padding each reduction axis to a power of two."""
    shapes, total = model.shapes(), 0
    for op in model.ops:
        shape = shapes[op.input]
        if isinstance(op, Dense):
            total += op.n * _padded_product(shape[op.row_axes :])
        elif isinstance(op, Conv2d):
            total += op.o * _padded_product((shape[0], *op.kernel))
    return total


def _padded(shape: Iterable[int], batch: int) -> int:
    return _padded_product((batch, *shape))


def _padded_product(sizes: Iterable[int]) -> int:
    return prod(_next_power_of_two(size) for size in sizes)


def _next_power_of_two(size: int) -> int:
    return 1 << max(0, size - 1).bit_length()
