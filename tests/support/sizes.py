"""The two sizes of a test that would otherwise take about an hour."""

import os

SIZE = os.environ.get("MAXWELL_TEST_SIZE") or "small"
if SIZE not in {"small", "large"}:
    raise ValueError(f"MAXWELL_TEST_SIZE must be `small` or `large`: {SIZE}")


def sized(*, small, large):
    """Returns the value for the selected size. The small one must fit into a shard."""
    return large if SIZE == "large" else small
