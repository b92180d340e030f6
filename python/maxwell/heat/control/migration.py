"""Price-driven process migration and capacity reservation between nodes.

The source sends RESERVE for a process's watts. The target answers REFUSE, or GRANT with the ID of a
reservation (`deal`), on which the source decides to `Move`. A REFUSE with process 0 goes the other
way, and gives back a reservation or an offer that will not be used.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.heat.control.host_state import LOCKOUT_MS
from maxwell.heat.evacuation_planner import by_value
from maxwell.heat.events import Move, Thaw, TimerKind
from maxwell.heat.price import redecide_s
from maxwell.heat.wire import Kind

if TYPE_CHECKING:
    from random import Random

    from maxwell.heat.control.host_state import HostState
    from maxwell.heat.control.outbox import Outbox
    from maxwell.heat.control.target_selector import TargetSelector
    from maxwell.heat.counters import HeatCounters
    from maxwell.heat.events import Hosted
    from maxwell.heat.wire import ReservationMessage

RESERVE_TIMEOUT_MS: Final = 2_000
REBIDS_PER_TICK: Final = 4


class Migration:
    """Migrates processes to cheaper nodes and handles peers' reservation requests."""

    def __init__(
        self,
        host: HostState,
        outbox: Outbox,
        targets: TargetSelector,
        counters: HeatCounters,
        rng: Random,
    ) -> None:
        self._host = host
        self._settings = host.settings
        self._outbox = outbox
        self._targets = targets
        self._counters = counters
        self._rng = rng

    def schedule(self, now_ms: int, delay_s: float) -> None:
        """Schedules the next migration decision after an exponentially distributed delay.

        On average, there is one decision per unfrozen process every `redecide_s` seconds.
        """
        count = max(1, sum(not p.frozen for p in self._host.hosted.values()))
        mean_s = redecide_s(self._settings, self._host.load_w(), delay_s) / count
        wait_ms = int(self._rng.expovariate(1 / mean_s) * 1_000) + 1
        self._outbox.set_timer(now_ms + min(wait_ms, 120_000), TimerKind.DECIDE)

    def decide(self, now_ms: int) -> None:
        """Considers migrating one eligible process to a cheaper node."""
        if not self._host.is_healthy:
            return
        oldest_ms = now_ms - int(self._settings.residence_s * 1_000)
        free = [
            p for p in self._host.hosted.values() if not p.frozen and not p.moving and not p.pinned
        ]
        ready = [p for p in free if p.asked_ms <= now_ms and p.since_ms <= oldest_ms]
        if ready and (move := self._targets.voluntary_move(now_ms, ready)):
            self._request_reservation(now_ms, *move)

    def request_best_target(self, now_ms: int, process: Hosted) -> None:
        """Requests capacity for a process that cannot run here."""
        target = None if process.pinned else self._targets.forced_target(now_ms, process)
        if target is not None:
            self._request_reservation(now_ms, process, target)

    def _request_reservation(self, now_ms: int, process: Hosted, target: int) -> None:
        process.asked_ms = now_ms + RESERVE_TIMEOUT_MS
        self._counters.reserves += 1
        self._outbox.send_reservation(
            Kind.RESERVE, target, process.process, process.watts, process.ln_value, 0
        )

    def on_grant(self, now_ms: int, sender: int, deal: ReservationMessage) -> None:
        process = self._host.hosted.get(deal.process)
        if process is None or process.moving or process.asked_ms < now_ms - RESERVE_TIMEOUT_MS:
            self._outbox.send_reservation(Kind.REFUSE, sender, 0, deal.watts, 0.0, deal.deal)
            return
        process.moving = True
        process.asked_ms = 0
        forced = process.frozen or self._host.is_evacuating
        self._outbox.decide(Move(process.process, sender, deal.deal, forced=forced))

    def on_refuse(self, now_ms: int, sender: int, deal: ReservationMessage) -> None:
        if deal.process == 0:
            self._host.admission.release(sender, deal.deal, deal.watts)
            return
        process = self._host.hosted.get(deal.process)
        if process is not None and not process.moving:
            self._counters.refusals += 1
            process.asked_ms = now_ms + LOCKOUT_MS

    def rebid(self, now_ms: int) -> None:
        """Tries to resume or migrate frozen processes, highest value first."""
        frozen = [
            p
            for p in self._host.hosted.values()
            if p.frozen and not p.moving and p.asked_ms <= now_ms
        ]
        if not frozen:
            return
        here = self._host.is_healthy and not self._host.guard.braking  # It is not throttled.
        free_w = self._host.free_w()
        for process in by_value(frozen)[:REBIDS_PER_TICK]:
            affordable = self._targets.can_afford(process, self._host.ln_price + 0.1)
            if here and affordable and process.watts <= free_w:
                free_w -= process.watts
                process.frozen = False
                process.since_ms = now_ms
                process.unpaid_ms = 0
                self._outbox.decide(Thaw(process.process))
            else:
                self.request_best_target(now_ms, process)

    def on_reserve(self, now_ms: int, sender: int, deal: ReservationMessage) -> None:
        number = self._host.grant(now_ms, sender, deal.watts)
        kind = Kind.REFUSE if number is None else Kind.GRANT
        self._outbox.send_reservation(
            kind, sender, deal.process, deal.watts, self._host.ln_price, number or 0
        )
