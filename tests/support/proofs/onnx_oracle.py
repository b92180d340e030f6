"""A CPU-independent ONNX oracle based on the numpy reference evaluator in `onnx`.

onnxruntime is unsuitable because, without VNNI, it saturates uint8 × int8 sums at 16 bits. The
reference evaluator deviates from the specification in one respect: QLinearMatMul and QLinearConv
add the zero point before rounding, so ties round to odd when the zero point is odd. This module
overrides both operators with the specified formula, in exact arithmetic:

    y = saturate(round_half_even(sum · x_scale · w_scale / y_scale) + y_zero_point)
"""

from __future__ import annotations

from fractions import Fraction

import numpy as np
from onnx.reference import ReferenceEvaluator
from onnx.reference.op_run import OpRun
from onnx.reference.ops.op_conv import Conv
from onnx.version_converter import convert_version


def requantised(sums, x_scale, w_scales, y_scale, y_zero):
    """Requantises exact accumulators whose last axis is the output channel."""
    limits = np.iinfo(y_zero.dtype)
    scales = np.broadcast_to(w_scales, sums.shape[-1:])
    y = np.empty(sums.shape, y_zero.dtype)
    for channel, scale in enumerate(scales):
        ratio = Fraction(float(x_scale)) * Fraction(float(scale)) / Fraction(float(y_scale))
        values, where = np.unique(sums[..., channel], return_inverse=True)
        rounded = [round(int(value) * ratio) + int(y_zero) for value in values]
        y[..., channel] = np.clip(rounded, limits.min, limits.max)[where]
    return y


class QLinearMatMul(OpRun):
    """Exact QLinearMatMul. The scale and zero point of `b` may be scalar or per column."""

    def _run(self, a, a_scale, a_zero, b, b_scale, b_zero, y_scale, y_zero):
        sums = (a.astype(np.int64) - a_zero) @ (b.astype(np.int64) - b_zero)
        return (requantised(sums, a_scale, b_scale, y_scale, y_zero),)


class QLinearConv(OpRun):
    """Exact QLinearConv using the evaluator's Conv on integers. Weight zero points must be 0."""

    def _run(self, x, x_scale, x_zero, w, w_scale, w_zero, y_scale, y_zero, b, **attributes):
        assert not np.any(w_zero)
        wide = x.astype(np.int64) - x_zero, w.astype(np.int64), b.astype(np.int64)
        sums = np.moveaxis(Conv.eval(*wide, **attributes), 1, -1)
        return (np.moveaxis(requantised(sums, x_scale, w_scale, y_scale, y_zero), -1, 1),)


def evaluate(model, x):
    """Returns the model's first output. Opsets before 19 are upgraded to equivalent opset 21."""
    if model.opset_import[0].version < 19:
        model = convert_version(model, 21)
    evaluator = ReferenceEvaluator(model, new_ops=[QLinearMatMul, QLinearConv])
    return evaluator.run(None, {evaluator.input_names[0]: x})[0]
