"""The target for the spread of an alarm."""

from itertools import pairwise
from math import ceil, log10


def rounds_limit(nodes: int, *, lossy: bool) -> int:
    """Returns the maximum rounds allowed for an alarm to reach 99 % of nodes.

    The limits for 10, 1,000 and 10,000 nodes are 4, 8 and 10, or 6, 11 and 13 with 30 % loss and 10
    % dead relays. Other sizes are interpolated logarithmically and rounded up.
    """
    points = ((1.0, 4, 6), (3.0, 8, 11), (4.0, 10, 13))
    x = max(1.0, log10(nodes))
    for (x0, a0, b0), (x1, a1, b1) in pairwise(points):
        if x <= x1 or x1 == 4.0:
            low, high = (b0, b1) if lossy else (a0, a1)
            return ceil(low + (high - low) * (x - x0) / (x1 - x0) - 1e-9)
    raise AssertionError("unreachable: the last segment covers all larger clusters")
