"""Verifies that a node minted no more credits than its power cap and operator allowed.

On each start, the daemon logs its power cap and the total of all one-time funding so far (initial
balances and `--budget`). The credits minted between two ledger snapshots must not exceed the
increase in that total, plus the power cap multiplied by the elapsed time, plus the balances that
the node logged as `adopted` from other nodes. A default power cap also allows the credits that the
snapshots declare for GPUs.

Each segment is checked from the previous segment's last snapshot (`start`) to its own (`last`).
A boot begins a segment, so the limits `before` apply until the restart, and `allowed` after it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.errors import BadReceipt

if TYPE_CHECKING:
    from maxwell.records.events import Event

EVENT: Final = "allowed"
CODE: Final = "MX1612"
_PJ_PER_UJ: Final = 1_000_000
_SLACK_NS: Final = 1_000_000_000
"""Timing tolerance for ledger snapshots, which are taken between minting epochs."""
_SLACK_DIVISOR: Final = 100
"""Allows 1% drift between the wall clock and the clock used for minting."""


class MintLimits(msgspec.Struct, frozen=True):
    """The minting limits that a daemon logs at startup."""

    credits: int
    """Total initial funds and budgets that the operator has authorized so far."""
    power_mw: int
    """The power cap; 0 if there is none."""
    t_ns: int
    covers_gpus: bool = False
    """Whether the cap is the default one, which does not limit GPUs."""


class MintSnapshot(msgspec.Struct, frozen=True):
    """The total credits minted as of a timestamp."""

    minted: int
    t_ns: int
    gpu_minted: int = 0


def read_mint_limits(event: Event) -> MintLimits:
    credits = event.integer("opening_credits") + event.integer("budget_credits")
    covers_gpus = event.fields.get("covers_gpus") is True
    return MintLimits(credits, event.integer("power_mw"), event.t_ns, covers_gpus)


class SupplyAuditor:
    """Checks the minted total against the operator's limits across a node's segments."""

    def __init__(self) -> None:
        self._allowed: MintLimits | None = None
        self._last: MintSnapshot | None = None
        self._adopted_credits = 0
        """Adopted credits that no snapshot has needed yet."""
        self._unminted_credits = 0
        """Income that was due at the last snapshot. An idle node mints it just afterwards."""
        self._covers_gpus = False
        """Whether any boot since the last snapshot had a default power cap."""

    def adopt(self, credits: int) -> None:
        """Allows the minting of credits that were taken over from another node."""
        self._adopted_credits += credits

    def add_segment(
        self,
        allowed: MintLimits | None,
        first: MintSnapshot | None,
        last: MintSnapshot | None,
        *,
        is_first: bool,
        what: str,
    ) -> None:
        """Checks the credits minted up to the end of one segment.

        Args:
            allowed: the new limits, if the daemon started in this segment.
            first: the segment's first ledger snapshot.
            last: the segment's last ledger snapshot.
            is_first: whether this is the node's first segment, so nothing was minted before it.
            what: names the segment in error messages.

        Raises:
            BadReceipt: MX1612 if too many credits were minted.
        """
        if is_first and allowed is not None:
            self._allowed = MintLimits(0, 0, allowed.t_ns)
            self._last = MintSnapshot(0, allowed.t_ns)
        before = self._allowed
        if before is None:
            self._last = None  # Unknown limits applied after that snapshot.
        self._allowed = allowed = allowed or before
        # A boot whose limits are in a deleted segment may have had the default cap.
        is_default = allowed is None or allowed.covers_gpus
        self._covers_gpus |= is_default
        # Without a snapshot, nothing is checked. The baseline rises by what was allowed meanwhile.
        if first is None or last is None:
            if self._last is not None and allowed is not None and before is not None:
                # The next snapshot includes the credits that this boot authorized.
                minted = self._last.minted + allowed.credits - before.credits
                t_ns = max(self._last.t_ns, allowed.t_ns)
                if allowed is not before:
                    minted += _income_credits(before, t_ns - self._last.t_ns)
                self._last = msgspec.structs.replace(self._last, minted=minted, t_ns=t_ns)
            return
        start, self._last = self._last, last
        covers_gpus, self._covers_gpus = self._covers_gpus, is_default
        if allowed is None:
            return  # the limits are in a deleted segment, or that version did not log them
        before = before or allowed
        start = start or msgspec.structs.replace(first, t_ns=min(first.t_ns, allowed.t_ns))
        # No snapshot covers the previous boot's last minute, and its power cap may have differed.
        restart_ns = min(max(start.t_ns, allowed.t_ns), last.t_ns)
        income = _income_credits(before, restart_ns - start.t_ns)
        income += _income_credits(allowed, last.t_ns - restart_ns)
        minted_max = start.minted + allowed.credits - before.credits
        minted_max += income + self._unminted_credits
        if covers_gpus:
            minted_max += last.gpu_minted - start.gpu_minted
        adopted = min(self._adopted_credits, max(0, last.minted - minted_max))
        self._adopted_credits -= adopted
        minted_max += adopted
        if last.minted > minted_max:
            raise BadReceipt(
                f"{what}: {last.minted} credits were minted, but the limit is {minted_max}",
                code=CODE,
            )
        self._unminted_credits = min(income, minted_max - last.minted)


def _income_credits(limits: MintLimits, elapsed_ns: int) -> int:
    """Returns the most that a power cap mints, with a margin for clock drift and epoch timing."""
    return limits.power_mw * (elapsed_ns + elapsed_ns // _SLACK_DIVISOR + _SLACK_NS) // _PJ_PER_UJ
