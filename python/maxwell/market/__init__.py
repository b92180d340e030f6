"""Credit accounting: the ledger, credit creation, fees and rewards for verified results.

When credits are scarce, rent is paid first, because a job that cannot pay it is killed, whereas a
job without CPU time only waits. A batch therefore starts no more jobs while rent takes over three
quarters of the income, unless the account has saved ten minutes of it. A refilled job that can
spend much at once, such as a VM or a job with GPUs, needs 20 J.

All predictions are scored against one baseline, because in a prediction market, scores would depend
on scheduling. Batches have a minimum weight, or a hard benchmark would starve, and an unlucky start
would never be corrected.

A credit is valid only on the node that issued it, because transferable credits could push a node
over its power cap.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.util.lazy import lazy_names

if TYPE_CHECKING:
    from maxwell.market.recompute_scores import recompute_bits

__getattr__, __dir__ = lazy_names(
    __name__, {"maxwell.market.recompute_scores": ("recompute_bits",)}
)

__all__ = ["recompute_bits"]
