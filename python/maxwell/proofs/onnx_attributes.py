"""Typed accessors for ONNX node attributes, and convolution and pooling window geometry."""

from __future__ import annotations

from math import isfinite, isnan, prod
from typing import TYPE_CHECKING, cast

import numpy as np

from maxwell.proofs.ir import node_error
from maxwell.proofs.model import KERNEL_MAX, WEIGHTS_MAX, windows

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from maxwell.proofs.model import Pair, Quad, Shape
    from maxwell.proofs.onnx_file import Node


def int_attribute(node: Node, key: str, default: int) -> int:
    value = node.attributes.get(key, default)
    if not isinstance(value, int):
        raise node_error(node.label, f"the attribute {key!r} must be an integer", code="MX1703")
    return value


def float_attribute(node: Node, key: str, default: float) -> float:
    """Returns a float attribute or its default. Rejects infinity if the default is finite."""
    value = node.attributes.get(key, default)
    if not isinstance(value, int | float):
        raise node_error(node.label, f"the attribute {key!r} must be a number", code="MX1703")
    if isnan(value) or (isfinite(default) and not isfinite(value)):
        raise node_error(node.label, f"invalid attribute {key} = {value}", code="MX1703")
    return float(value)


def string_attribute(node: Node, key: str, default: str) -> str:
    value = node.attributes.get(key, default)
    if not isinstance(value, str):
        raise node_error(node.label, f"the attribute {key!r} must be a string", code="MX1703")
    return value


def ints_attribute(node: Node, key: str, default: tuple[int, ...]) -> tuple[int, ...]:
    """Returns an integer-list attribute, which must be the same length as the default."""
    value = node.attributes.get(key, default)
    if not isinstance(value, tuple) or len(cast("tuple[object, ...]", value)) != len(default):
        raise node_error(node.label, f"{key} must be {len(default)} integers", code="MX1703")
    return cast("tuple[int, ...]", value)


def strides_and_pads(node: Node, image: Shape, kernel: Pair) -> tuple[Pair, Quad]:
    """Returns strides (default 1) and pads (default 0), resolving `auto_pad`."""
    if ints_attribute(node, "dilations", (1, 1)) != (1, 1):
        raise node_error(
            node.label,
            f"dilations = {node.attributes['dilations']} is not supported",
            "use a dilation of 1",
        )
    strides = cast("Pair", ints_attribute(node, "strides", (1, 1)))
    if min(strides) < 1:
        raise node_error(node.label, f"invalid attribute strides = {strides}", code="MX1703")
    mode = string_attribute(node, "auto_pad", "NOTSET")
    if mode == "NOTSET":
        return strides, cast("Quad", ints_attribute(node, "pads", (0, 0, 0, 0)))
    if mode == "VALID":
        return strides, (0, 0, 0, 0)
    if mode not in ("SAME_UPPER", "SAME_LOWER"):
        raise node_error(node.label, f"invalid attribute auto_pad = {mode!r}", code="MX1703")
    before: list[int] = []
    after: list[int] = []
    for size, k, stride in zip(image[1:], kernel, strides, strict=True):
        # SAME pads so that ceil(size / stride) windows fit. UPPER puts an odd element at the end.
        missing = max(0, (-(-size // stride) - 1) * stride + k - size)
        low = missing // 2 if mode == "SAME_UPPER" else -(-missing // 2)
        before.append(low)
        after.append(missing - low)
    return strides, (before[0], before[1], after[0], after[1])


def pad_kernel(
    node: Node, values: NDArray[np.generic], pads: Quad
) -> tuple[NDArray[np.generic], Quad]:
    """Enlarges a `[O, C, KH, KW]` kernel with zeros until it exceeds the convolution's padding.

    ONNX allows any padding, but the proof model requires pads smaller than the kernel. The returned
    kernel and adjusted pads compute the same convolution.
    """
    (kh, kw), (top, left, bottom, right) = values.shape[2:], pads
    above, below = max(0, bottom - kh + 1), max(0, top - kh + 1)
    before, after = max(0, right - kw + 1), max(0, left - kw + 1)
    if not any((above, below, before, after)):
        return values, pads
    size = kh + above + below, kw + before + after
    if max(size) > KERNEL_MAX or prod(values.shape[:2]) * prod(size) > WEIGHTS_MAX:
        raise node_error(
            node.label, f"pads {pads} require a {size[0]}×{size[1]} kernel, which is too large"
        )
    wide = np.pad(values, ((0, 0), (0, 0), (above, below), (before, after)))
    return wide, (top + above, left + before, bottom + below, right + after)


def window_count(node: Node, image: Shape, kernel: Pair, strides: Pair, pads: Quad) -> Pair:
    """Returns the output height and width; raises MX1703 if no window fits."""
    try:
        return windows(image, kernel, strides, pads)
    except ValueError as error:
        raise node_error(node.label, str(error), code="MX1703") from error
